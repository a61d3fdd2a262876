"""The state machines of the server and the trainers in federated multi-task learning (MOCHA, Smith et al. 2017).

Each trainer keeps a dual variable for every example, and sends only their feature-weighted sum. The server keeps each
node's newest sum instead of averaging them, and calls each node with a personalised model.

`method.py` lists the ops.
"""

from __future__ import annotations

from typing import Final

from msgspec import field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Command,
    Finish,
    Metrics,
    OpCompleted,
    OpParams,
    Peer,
    Ref,
    RoundRecord,
    RunOp,
    RunOpWithArgument,
    SaveCheckpoint,
    Started,
)
from fog_common.wire.control.pair_matrix import MAX_PAIRED_SLOTS
from fog_learning.core.evaluation.evaluation_sums import weighted_mean
from fog_learning.methods.fmtl.plan import MultiTaskPlan
from fog_learning.protocols.rounds.reports import join_notes
from fog_learning.protocols.star.messages import RoundCall, Update
from fog_learning.protocols.star.participants import TrainerPool
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.server_channel import Channel, ServerEvent
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.protocols.star.trainer_channel import ReceivedCall, TrainerEvent


class SubproblemSolver(Trainer, kw_only=True):
    """A trainer whose state is its dual variables, and which takes as many steps as fit into `work_s` seconds."""

    max_steps: int = field(name="most_steps")
    work_s: float | None = None
    latest_call_weights: Ref | None = field(default=None, name="call")
    """The weights of the newest call, which hold this node's model."""

    def personalised_model(self, shared: Ref | None) -> RunOp | None:
        """Return the op that builds this node's full model from the newest call, or None before the first call.

        `shared`, the global model of other methods, is not needed.
        """
        if self.latest_call_weights is None:
            return None
        return RunOp("called_model", {"weights": self.latest_call_weights}, ())

    def _handle_event(self, event: TrainerEvent, now: float) -> list[Command]:
        if (
            self.work_s is not None
            and isinstance(event, OpCompleted)
            and event.tag[0] == "trained"
            and event.seconds > 0
        ):
            # A training op has ended. `self.plan` holds the settings for the next one.
            affordable_steps = int(event.numbers["steps"] * self.work_s / event.seconds)
            self.plan = replace(self.plan, local_steps=max(1, min(self.max_steps, affordable_steps)))
        return super()._handle_event(event, now)

    def _start_ops(self, call: ReceivedCall, model: Ref) -> list[Command]:
        self.latest_call_weights = model
        return super()._start_ops(call, model)

    def _on_evaluated(self, metrics: Metrics, now: float) -> list[Command]:
        """Send the evaluation. The final model is checkpointed first, so that it is durable by then."""
        assert self.current_call is not None
        call = self.current_call.message
        checkpoints = [] if call.train else [SaveCheckpoint(call.round_number)]
        return [*checkpoints, *super()._on_evaluated(metrics, now)]


REPORTED_UPDATE_BITS: Final = 3
"""The correlations after the n-th update of Ω are reported only if n has at most this many significant bits.

That means updates 1 to 8, and then four in each doubling, which keeps a long history small.
"""
TOO_MANY_NODES_ERROR: Final = (
    f"only {MAX_PAIRED_SLOTS} nodes can take part; choose them with nodes.select or nodes.count"
)


class PersonalisedTrainerPool(TrainerPool):
    """A pool of trainers that calls each one with different weights."""

    weights_by_slot: dict[int, Ref] = field(default_factory=dict, name="calls")
    """The weights for each slot in the open round. A slot that has joined since gets the round's default weights."""

    def call_for(self, slot: int, call: RoundCall) -> RoundCall:
        return replace(call, weights=self.weights_by_slot.get(slot, call.weights))

    def _call_all(self, call: RoundCall, channel: Channel) -> list[Command]:
        return [channel.call(task, slot, self.call_for(slot, call)) for task, slot in self.live.items()]


class MultiTaskServer(Server, kw_only=True):
    """A server that keeps each node's sum of duals and the relation Ω, and derives the nodes' models from them.

    The inherited `weights` is the default for a node that has no sum yet. A checkpoint holds `dual_sums` and `relation`
    but not the nodes' models, which the op `own_calls` (personalised calls) derives at the start of each round.
    """

    trainers: PersonalisedTrainerPool
    settings: MultiTaskPlan
    clips_updates: bool = field(default=False, name="clips")
    dual_sums: Ref | None = field(default=None, name="sums")
    relation: Ref | None = None
    slot_count: int = field(default=1, name="slots")
    """The highest slot so far, plus one."""
    pair_correlations: bytes = field(default=b"", name="pairs")
    """The packed correlations between the nodes, for the round that is closing."""
    has_too_many_slots: bool = field(default=False, name="surplus")
    """Whether the job has more slots than the server accepts."""

    @property
    def model(self) -> Ref:
        """The relation, which is the job's result beside the nodes' personalised models."""
        assert self.relation is not None
        return self.relation

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        if self.relation is None:
            return super().stop(reason, roster, now)
        return [Finish({"weights": self.model}, self.latest_metrics())]

    def status_note(self) -> str:
        return join_notes(super().status_note(), TOO_MANY_NODES_ERROR if self.has_too_many_slots else "")

    def _handle_event(self, event: ServerEvent, now: float) -> list[Command]:
        match event:
            case Started(roster):  # the roster lists the job's tasks
                self._set_roster(roster)
                self.waiting_since = now
                if self.has_too_many_slots:
                    return self.round_log.fail(TOO_MANY_NODES_ERROR)
                return [RunOp("first_relation", {}, ("init",), self._op_params())]
            case OpCompleted(("init",), refs):
                self.dual_sums = refs["sums"]
                self.relation = refs["relation"]
            case OpCompleted(("weights", self.round), result=pair_correlations) if self.phase == "averaging":
                self.pair_correlations = pair_correlations
            case OpCompleted(("calls", _), refs) if self.phase == "starting":
                self.trainers.weights_by_slot = {int(slot): ref for slot, ref in refs.items()}
                return super()._open_round(now)
        return super()._handle_event(event, now)

    def _admit_trainer(self, peer: Peer) -> bool:
        if peer.slot >= MAX_PAIRED_SLOTS:
            self.has_too_many_slots = True
            return False
        self.slot_count = max(self.slot_count, peer.slot + 1)
        return super()._admit_trainer(peer)

    def _open_round(self, now: float) -> list[Command]:
        self.phase = "starting"
        self.trainers.weights_by_slot = {}
        return [RunOp("own_calls", self._state_refs(), ("calls", self.round + 1), self._op_params())]

    def _add_update_op(self, update: Update, weight: float, index: int) -> RunOp:
        """Keep the update for the end of the round, and return an op that only checks it against the shape `like`.

        `index` is the update's position in `tally`, the record of this round's updates, or negative if it is late.
        """
        assert self.weights is not None
        assert update.weights is not None
        if index >= 0:
            self.tally.updates[index].weights = update.weights
        return RunOp(
            "vet_sum",
            {"add": update.weights, "like": self.weights},
            ("added", self.round, index, update.slots.members[0]),  # a trainer's update has only its own slot
            {"n": weight},
        )

    def _aggregation_ops(self) -> list[Command]:
        """Return the op that stores the new sums, and updates Ω if the param `relate` is 1.

        The input `add{slot}` is a node's sum, and the param `n{slot}` its number of examples. The op's `result` is the
        packed correlations.
        """
        assert self.weights is not None
        refs = {"like": self.weights, **self._state_refs()}
        params = {**self._op_params(), "relate": int(self._should_update_relation)}
        slots = []
        for received in self.tally.accepted_updates():
            assert received.weights is not None
            slots.append(received.slot)
            refs[f"add{received.slot}"] = received.weights
            params[f"n{received.slot}"] = received.examples
        if self.clips_updates:
            params["clip"] = self.aggregation.clip or 0.0
        return [RunOpWithArgument("take_sums", refs, ("weights", self.round), params, argument=tuple(slots))]

    def _on_aggregated(self, refs: dict[str, Ref], now: float) -> list[Command]:
        self.dual_sums = refs["sums"]
        self.relation = refs["relation"]
        return self._close_round(now)

    def _extend_record(self, record: RoundRecord) -> RoundRecord:
        """Add the mean duality gap to a round's record and, when they are due, the correlations between the nodes."""
        pair_correlations, self.pair_correlations = self.pair_correlations, b""
        relation_update_number = self.round // self.settings.relate_every
        report_interval = 1 << max(0, relation_update_number.bit_length() - REPORTED_UPDATE_BITS)
        should_report_pairs = self.round_log.is_last_round or (
            self._should_update_relation and relation_update_number % report_interval == 0
        )
        duality_gap = weighted_mean(
            (received.examples, received.metrics.get("gap")) for received in self.tally.accepted_updates()
        )
        return replace(
            record,
            numbers={**record.numbers, "gap": duality_gap},
            pairs=pair_correlations if should_report_pairs else b"",
        )

    @property
    def _should_update_relation(self) -> bool:
        """Whether Ω is updated after the open round. The last update leaves the duals a full period to adapt."""
        return (
            self.round % self.settings.relate_every == 0
            and self.round + self.settings.relate_every <= self.round_log.rounds
        )

    def _state_refs(self) -> dict[str, Ref]:
        assert self.dual_sums is not None
        assert self.relation is not None
        return {"sums": self.dual_sums, "relation": self.relation}

    def _op_params(self) -> OpParams:
        # `coupling` weights the term tr(W Ω Wᵀ), which ties the nodes' models W together, and `ridge` the L2 penalty.
        return {"slots": self.slot_count, "coupling": self.settings.coupling, "ridge": self.settings.ridge}
