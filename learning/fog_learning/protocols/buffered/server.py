"""The server of buffered asynchronous federated learning (FedBuff, Nguyen et al. 2022).

`descriptor.py` describes the protocol and its ops.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Finish,
    Joined,
    Left,
    Metrics,
    OpCompleted,
    OpFailed,
    OpParams,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
    Started,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_common.wire.text import printable
from fog_learning.compression.channel import SERVER_OP_DESCRIPTIONS
from fog_learning.core.evaluation.evaluation_sums import round_evaluation
from fog_learning.core.round_log import RoundLog
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import Asynchrony
from fog_learning.protocols.buffered.channel import ServerWithChannel
from fog_learning.protocols.buffered.evaluation import ServerEvaluations
from fog_learning.protocols.buffered.messages import (
    MAX_BASES,
    EvaluationAnswer,
    EvaluationCall,
    FullModelRequest,
    LocalRoundFailed,
    LocalRoundUpdate,
    ModelVersion,
)
from fog_learning.protocols.buffered.sampling import ConcurrencySampler
from fog_learning.protocols.evaluator.remote import RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest, asks_first_weights
from fog_learning.protocols.rounds.op_inputs import evaluation_op
from fog_learning.protocols.rounds.quorum_and_deadline import stale_weight
from fog_learning.protocols.rounds.reports import BAD_UPDATE, LATE_UPDATE, TROUBLED_UPDATE, join_notes
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.rounds.timers import timer_commands
from fog_learning.protocols.rounds.train_metrics import mean_metrics, report_loss
from fog_learning.protocols.star.messages import next_branch
from fog_learning.strategies.commands import ServerStrategy, too_few_updates_note


class LocalRound(Struct, array_like=True):
    """The local round whose update a slot owes next. All its earlier updates were counted or refused."""

    task: str
    number: int = 1
    bases: tuple[ModelVersion, ...] = ()
    """The models that the trainer was sent for this local round. It is empty until the trainer is invited."""


class LocalRoundTable(Struct):
    """Tracks each trainer's open local round, and whether the trainer is live, is training or has failed."""

    by_slot: dict[int, LocalRound] = field(default_factory=dict, name="of")
    """The open local round of every trainer seen so far."""
    slot_by_task: dict[str, int] = field(default_factory=dict, name="slots")
    live: dict[int, bool] = field(default_factory=dict)
    """The slots of live trainers whose nodes are not excluded from the job."""
    training: dict[int, bool] = field(default_factory=dict)
    """Live slots that are invited and have not answered."""
    errors_by_slot: dict[int, str] = field(default_factory=dict, name="troubled")
    """Why the training of each of these live slots failed. They are invited again when a round closes."""

    def admit(self, peer: Peer) -> None:
        self.by_slot.setdefault(peer.slot, LocalRound(peer.task))
        self.slot_by_task[peer.task] = peer.slot
        self.live[peer.slot] = True

    def remove(self, slot: int) -> None:
        """Remove a trainer that has left or is excluded.

        Its local round stays open, since its update may be in transit.
        """
        for group in (self.live, self.training, self.errors_by_slot):
            group.pop(slot, None)

    def invite(self, slot: int, base: ModelVersion) -> LocalRound:
        """Record that a live trainer is asked to train from `base`.

        It may already be training from an earlier base, so the oldest ones stay valid beside the newest.
        """
        local_round = self.by_slot[slot]
        if base not in local_round.bases:
            local_round.bases = (*local_round.bases[: MAX_BASES - 1], base)
        self.training[slot] = True
        self.errors_by_slot.pop(slot, None)
        return local_round

    def expects(self, slot: int, update: LocalRoundUpdate) -> bool:
        local_round = self.by_slot[slot]
        return update.local_round == local_round.number and update.base in local_round.bases

    def finish(self, slot: int) -> None:
        """End the slot's local round, because its update has arrived."""
        local_round = self.by_slot[slot]
        local_round.number += 1
        local_round.bases = ()
        self.training.pop(slot, None)
        self.errors_by_slot.pop(slot, None)

    def record_failure(self, slot: int, local_round: int, reason: str) -> bool:
        """Record that a training has failed, and return whether the server was waiting for it."""
        if local_round != self.by_slot[slot].number or self.training.pop(slot, None) is None:
            return False
        self.errors_by_slot[slot] = reason
        return True

    def live_tasks(self, slots: Iterable[int]) -> dict[int, str]:
        """Return the task of each of these slots that is live."""
        return {slot: self.by_slot[slot].task for slot in sorted(slots) if slot in self.live}

    def slots_on_time(self, oldest_version: int) -> list[int]:
        """Return the slots whose running training may still count, because its base is `oldest_version` or newer."""
        return [slot for slot in self.training if self.by_slot[slot].bases[-1].version >= oldest_version]


STALENESS_EXPONENT: Final = 0.5
"""An update that is s rounds stale is scaled by (1 + s) ** -STALENESS_EXPONENT (Nguyen et al. 2022, section 5)."""


class SlotUpdate(Struct, frozen=True, array_like=True):
    """An update that the server has taken, and its slot."""

    slot: int
    update: LocalRoundUpdate

    def staleness(self, version: int) -> int:
        """Return the number of rounds by which the update's base is older than `version`."""
        return version - self.update.base.version


def advance_op(
    aggregation: Aggregation,
    server_lr: float,
    version: int,
    weights: Ref,
    arrivals: Sequence[SlotUpdate],
    scheme: str | None = None,
) -> RunOp:
    """Return the op that computes the next model, tagged ("advanced", version + 1).

    The order of `arrivals` has no effect. `scheme` is their compression scheme, if they have one. For update i, the op
    takes the change of the weights as `add{i}`, the example count as `n{i}`, and its scale as `factor{i}`.
    """
    refs: dict[str, Ref] = {"weights": weights}
    params: OpParams = {
        "rule": aggregation.rule,
        "byzantine": aggregation.byzantine or 0,
        "clip": aggregation.clip or 0.0,
        "updates": len(arrivals),
    }
    if scheme:
        params["allowed"] = scheme
    for index, arrival in enumerate(sorted(arrivals, key=lambda arrival: arrival.slot)):
        refs[f"add{index}"] = arrival.update.change
        params[f"n{index}"] = arrival.update.examples
        params[f"factor{index}"] = stale_weight(server_lr, arrival.staleness(version), STALENESS_EXPONENT)
    return RunOp("advance", refs, ("advanced", version + 1), params)


def strategy_op(
    strategy: ServerStrategy,
    version: int,
    weights: Ref,
    advance_outputs: Mapping[str, Ref],
    arrivals: Sequence[SlotUpdate],
) -> RunOp:
    """Return the strategy's op, tagged ("stepped", version + 1).

    It follows `advance_op`, and takes that op's outputs as the round's mean and its updates.
    """
    ordered = sorted(arrivals, key=lambda arrival: arrival.slot)
    client_models = [
        (advance_outputs[f"add{i}"], float(arrival.update.examples))
        for i, arrival in enumerate(ordered)
        if f"add{i}" in advance_outputs
    ]
    examples = sum(arrival.update.examples for arrival in arrivals)
    round_number = version + 1
    run = strategy.step_op(
        weights,
        advance_outputs["weights"],
        ("stepped", round_number),
        round_number,
        len(arrivals),
        examples,
        client_models,
    )
    slot_params = {f"slot{i}": ordered[i].slot for i in range(len(client_models))}
    return replace(run, numbers={**run.numbers, **slot_params})


def round_record(
    version: int, arrivals: Sequence[SlotUpdate], pending_slots: Slots, now: float, loss_is_optional: bool = False
) -> RoundRecord:
    """Return the record of the round that follows `version`.

    Args:
        pending_slots: The slots whose updates are left for later rounds.
        loss_is_optional: Whether to record whichever training metrics were reported, rather than always a loss.
    """
    stalenesses = [arrival.staleness(version) for arrival in arrivals]
    means = mean_metrics((arrival.update.examples, arrival.update.all_metrics) for arrival in arrivals)
    training_metrics = means if loss_is_optional else {"loss": means.get("loss", 0.0)}
    return RoundRecord(
        version + 1,
        now,
        len(arrivals),
        sum(arrival.update.examples for arrival in arrivals),
        {
            **training_metrics,
            "mean_staleness": sum(stalenesses) / len(stalenesses),
            "most_staleness": float(max(stalenesses)),
        },
        Slots.of(*(arrival.slot for arrival in arrivals)).bits(),
        pending_slots.bits(),
        order=tuple((arrival.slot, arrival.update.local_round, arrival.update.base.version) for arrival in arrivals),
    )


NAME_STRAGGLERS_AFTER_S: Final = 30.0
"""If a round needs only some of the trainers, the job's status names those that are training after this long."""
_OP_DESCRIPTIONS: Final = {
    "init": "creating the initial weights",
    "advanced": "averaging",
    "stepped": "the server's step",
    "rated": "the evaluation",
    **SERVER_OP_DESCRIPTIONS,
}
"""How an error message names a failed op, by the first item of the op's tag."""


class BufferServer(ServerWithChannel):
    """Runs asynchronous rounds: it checks each update on arrival, and computes a new model whenever it has enough.

    Its `channel` decides whether models and updates travel in full or compressed. The server has no phase field. Its
    phases follow from its state:

    - Starting: `weights` is None. Once the initial weights exist, the server saves checkpoint 0 and calls the trainers.
    - Collecting: each update passes through `unchecked` into `buffer`. This ends when the buffer is full, when the
      deadline has passed and there is an update, or when no more updates can come. If all trainers have failed and the
      buffer is empty, the job fails.
    - Aggregating: `aggregating_count` is above 0, and further updates queue up for later rounds. When the model is
      ready, the server saves a checkpoint, opens the next round, and calls the trainers whose updates it used.
    - Finishing: the last round has closed, and the job ends when its evaluation does.

    Invariants:

    - A slot has at most one update in `unchecked` and `buffer`. It is called again only after that update was counted
      or refused, so no round holds two updates from one slot.
    - An update counts only once, and only if the server sent its base for that local round.
    - No update counts that is staler than `rounds.max_staleness`.

    After a crash the server resumes from a checkpoint, checks the `unchecked` updates again, and repeats its calls,
    since later messages may be lost. With compression a replica holds no weights, and the channel first rebuilds them.
    """

    settings: Asynchrony
    """The job's `rounds` section, in which `buffer` is the number of updates that close a round."""
    round_log: RoundLog = field(name="ledger")
    """Tracks the open round, and the closed rounds that await their evaluation."""
    aggregation: Aggregation = field(name="rules")
    strikes: StrikeCounter = field(name="conduct")
    """Counts each node's refused updates, and excludes a node that has too many."""
    deadline_s: float | None = None
    remote_evaluation: RemoteEvaluation | None = field(default=None, name="remote")
    """Set if a node with data evaluates the model in place of the server."""
    local_rounds: LocalRoundTable = field(default_factory=LocalRoundTable, name="turns")
    weights: Ref | None = None
    base: ModelVersion = ModelVersion(0, "")
    """The version of `weights`."""
    unchecked: dict[int, SlotUpdate] = field(default_factory=dict)
    """The updates that are being validated, by slot."""
    buffer: dict[int, SlotUpdate] = field(default_factory=dict)
    """Checked updates, by slot, in the order of their arrival."""
    aggregating_count: int = field(default=0, name="taken")
    """How many updates at the front of the buffer are being aggregated."""
    opened_at: float = 0.0
    too_stale_count: int = field(default=0, name="too_stale")
    """The number of updates that were refused as too stale."""
    last_underfilled_round: int = field(default=0, name="few")
    """The last round that had too few updates for the job's aggregation rule."""
    stopping: bool = False
    loss_is_optional: bool | UnsetType = field(default=UNSET, name="learner")
    """Whether updates may lack a loss, as with a user's own training code or with differential privacy."""
    first_weights: FirstWeightsRequest | UnsetType = UNSET
    """Set while the server has to get the initial weights from a trainer, because a user's code creates them."""
    sampler: ConcurrencySampler | UnsetType = UNSET
    evaluations: ServerEvaluations | UnsetType = UNSET
    """Set if the trainers evaluate the model on their own data."""
    strategy: ServerStrategy | UnsetType = UNSET
    """A server optimiser or a custom strategy, which computes the next model from the round's mean."""
    layers: str | UnsetType = UNSET
    """The comma-separated names of the layers that are averaged. UNSET means all of them."""

    @asks_first_weights
    @evaluated_remotely
    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:
            return []
        commands = [
            *self._handle_event(event, now),
            *self._drop_stale_updates(now),
            *self._sample_idle_slots(now),
            *self._advance_if_ready(now),
            *self._collect_evaluations(now),
        ]
        return self.channel.order_commands(commands)

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._set_roster(roster)
                return [self.channel.first_model_op(("init",), self.layers or "")]
            case Restored(label, roster):  # invitations and updates since the checkpoint may be lost
                self._set_roster(roster)
                return [
                    *self._ops_after_restore(label),
                    *map(self._check_update_op, self.unchecked.values()),
                    *self._invite_slots(self.local_rounds.live),
                    *self._repeat_evaluation_calls(self.local_rounds.live),
                ]
            case Joined(peer) if peer.role == "trainer":
                self._admit_trainer(peer)
                return [*self._invite_slots([peer.slot]), *self._repeat_evaluation_calls([peer.slot])]
            # The flag is True if the trainer has already restarted. Joined then follows, so the trainer is kept.
            case Left(peer, False) if peer.role == "trainer":
                self.local_rounds.remove(peer.slot)
            case Delivered(sender, LocalRoundUpdate() | LocalRoundFailed() | FullModelRequest() | EvaluationAnswer()):
                return self._receive_message(sender, event.message, now)
            case OpCompleted(("init",), refs, metrics):
                self.weights = self.channel.on_first_model(refs, metrics)
                return [SaveCheckpoint(0), *self._open_round(self.local_rounds.live, now)]
            case OpCompleted(("checked", int(slot), local_round)) if self._is_being_checked(slot, local_round):
                self.buffer[slot] = self.unchecked.pop(slot)
            case OpFailed(("checked", int(slot), local_round), reason) if self._is_being_checked(slot, local_round):
                del self.unchecked[slot]
                return self._refuse_update(slot, reason)
            case OpCompleted(("advanced", self.round_log.round), refs, metrics) if self.aggregating_count:
                if metrics.get("median"):  # too few updates for the job's rule, so the op took the median
                    self.last_underfilled_round = self.round_log.round
                if self.strategy and self.weights is not None:
                    return [
                        strategy_op(self.strategy, self.base.version, self.weights, refs, self._aggregating_updates)
                    ]
                return self._publish_weights(refs["weights"], now)
            case OpCompleted(("stepped", self.round_log.round), refs) if self.strategy and self.aggregating_count:
                return self._publish_weights(self.strategy.apply_step_outputs(refs), now)
            case OpCompleted((op_kind, *_)) if op_kind in SERVER_OP_DESCRIPTIONS:
                if (weights := self.channel.on_op_completed(event)) is not None:
                    return self._close_round(weights, now)
                if op_kind == "rebuilt":
                    if self.stopping:
                        return self.round_log.finish(self._model)
                    return self._invite_slots(self.local_rounds.live)
            case OpCompleted(("rated", round_number), _, metrics):
                return self._on_evaluated(int(round_number), round_evaluation(metrics))
            case OpFailed((str(op_kind), *_), reason) if op_kind in _OP_DESCRIPTIONS:
                return self.round_log.fail(
                    f"{_OP_DESCRIPTIONS[op_kind]} failed in round {self.round_log.round}: {reason}"
                )
        return []

    def _receive_message(self, sender: str, message: object, now: float) -> list[Command]:
        slot = self.local_rounds.slot_by_task.get(sender)
        if slot is None or self.strikes.is_excluded(sender):
            return [BAD_UPDATE]
        match message:
            case EvaluationAnswer() if self.evaluations:
                return self.evaluations.receive_answer(slot, sender, message)
            case LocalRoundUpdate() if self._is_open:
                return self._receive_update(SlotUpdate(slot, message), now)
            case LocalRoundFailed(local_round, reason):
                if self.local_rounds.record_failure(slot, local_round, printable(reason, 300)):
                    return [TROUBLED_UPDATE]
            case FullModelRequest() if self.channel.request_full_model(slot):
                return self._invite_slots([slot])
        return []

    def waiting(self, now: float) -> Waiting | None:
        """Describe what the server is waiting for, for the job's status."""
        if self.first_weights:
            return self.first_weights.waiting()
        if not self._is_open or self.aggregating_count:
            if self.evaluations:
                return self.evaluations.waiting(self.round_log, self._evaluators)
            return None if self.remote_evaluation is None else self.remote_evaluation.waiting(self.round_log)
        received_count = len(self.buffer) + len(self.unchecked)
        training = self.local_rounds.training
        if not received_count and not training:
            what = "trainers that are not held out" if self._held_out_count else "trainers"
            return Waiting(what, have=0, need=1, since=self.opened_at)
        possible_count = received_count + len(training) + len(self._idle_slots)
        needed_count = min(self.settings.buffer, possible_count)
        should_name_tasks = possible_count == needed_count or now >= self.opened_at + NAME_STRAGGLERS_AFTER_S
        awaited_tasks = (
            tuple(self.local_rounds.by_slot[slot].task for slot in sorted(training)) if should_name_tasks else ()
        )
        return Waiting(
            "updates",
            have=min(received_count, needed_count),
            need=needed_count,
            who=awaited_tasks,
            since=self.opened_at,
            until=None if self._is_overdue(now) else self._deadline_at,
        )

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """Finish the job early.

        Rounds that await evaluation close without it, so that the history lists every update in the result, in order.
        """
        self.stopping = True
        if rebuild_ops := self._rebuild_weights():  # the job finishes when they complete
            finish = rebuild_ops
        elif self.weights is None:
            finish = super().stop(reason, roster, now)
        else:
            finish = [Finish({"weights": self._model}, self.latest_metrics())]
        return [*self.round_log.skip_evaluations(), *finish]

    def state_for_replica(self) -> Self | None:
        """Return the state without the models that the channel can rebuild, or None to replicate all of it.

        The job's final weights are always kept.
        """
        if not self._is_open or (replica := super().state_for_replica()) is None:
            return None
        # The open evaluations hold models, so only the settings (the job's section `adaptation`) are kept.
        evaluations = ServerEvaluations(adaptation=self.evaluations.adaptation) if self.evaluations else UNSET
        strategy = self.strategy.for_small_replica() if self.strategy else UNSET
        return replace(replica, weights=None, evaluations=evaluations, strategy=strategy)

    def _rebuild_weights(self) -> list[Command]:
        """Return the op that rebuilds the weights which a replica lacks. Any other checkpoint needs none."""
        self.weights, ops = self.channel.rebuild(self.weights, self.layers or "")
        return ops

    def _ops_after_restore(self, label: int) -> list[Command]:
        """Return the ops that were issued before the checkpoint of round `label`, which the runtime does not repeat."""
        if not self.channel.rebuilds_models:
            return []
        self.aggregating_count = 0
        rebuild_ops = self._rebuild_weights()
        if self.evaluations and rebuild_ops:  # a replica lacks the models of the open evaluations
            return [*rebuild_ops, *self.round_log.skip_evaluations()]
        if self.remote_evaluation or self.evaluations:
            return rebuild_ops
        return [*rebuild_ops, *self._start_evaluation(label, self.opened_at)]

    def status_note(self) -> str:
        live_count = len(self._trainer_slots)
        buffer_size = self.settings.buffer
        notes = [self.strikes.status_note()]
        if 0 < live_count < buffer_size:
            notes.append(f"rounds close with {live_count} of {buffer_size} updates, since no more nodes take part")
        if self.too_stale_count:
            notes.append(
                f"updates refused as too stale (rounds.max_staleness: {self.settings.max_staleness}): "
                f"{self.too_stale_count}"
            )
        return join_notes(
            *notes,
            too_few_updates_note(self.aggregation, self.last_underfilled_round),
            self.channel.status_note(),
            self.remote_evaluation.status_note if self.remote_evaluation else "",
            self.evaluations.status_note if self.evaluations else "",
        )

    def progress(self) -> int:
        return self.round_log.displayed_round

    # -- trainers --------------------------------------------------------------------------

    def _set_roster(self, roster: tuple[Peer, ...]) -> None:
        """Replace the live trainers with those in `roster`, the list of the job's live tasks."""
        training = list(self.local_rounds.training)
        for slot in list(self.local_rounds.live):
            self.local_rounds.remove(slot)
        for peer in roster:
            if peer.role == "trainer":
                self._admit_trainer(peer)
        self.local_rounds.training = {slot: True for slot in training if slot in self.local_rounds.live}

    def _admit_trainer(self, peer: Peer) -> None:
        """Let a trainer take part, unless its node is excluded from the job."""
        self.local_rounds.admit(peer)
        if not self.strikes.add_peer(peer):
            self.local_rounds.remove(peer.slot)

    def _describe_slot(self, slot: int) -> str:
        return f"slot {slot}"

    def _invite_slots(self, slots: Iterable[int]) -> list[Command]:
        """Call those of these slots that have no update waiting here.

        With sampling, only slots that were already drawn are called. The others become eligible for the next draw.
        """
        free_slots = [
            slot
            for slot in slots
            if slot >= self._held_out_count
            and slot in self.local_rounds.live
            and slot not in self.buffer
            and slot not in self.unchecked
        ]
        if not self.sampler:
            return self._call_slots(free_slots)
        for slot in free_slots:
            self.local_rounds.errors_by_slot.pop(slot, None)
        return self._call_slots(slot for slot in free_slots if slot in self.local_rounds.training)

    def _sample_idle_slots(self, now: float) -> list[Command]:
        """Call idle slots to fill the vacancies.

        Once the round has enough updates, they wait for its new model instead.
        """
        if not self.sampler or not self._can_call:
            return []
        if self.aggregating_count or len(self.buffer) + len(self.unchecked) >= self.settings.buffer:
            return []
        return self._call_slots(
            self.sampler.draw(self._idle_slots, len(self.local_rounds.training), len(self._trainer_slots), now)
        )

    @property
    def _held_out_count(self) -> int:
        """The number of slots, counted from 0, that never train and only take part in the last evaluation."""
        return self.evaluations.held_out if self.evaluations else 0

    @property
    def _trainer_slots(self) -> set[int]:
        return {slot for slot in self.local_rounds.live if slot >= self._held_out_count}

    @property
    def _idle_slots(self) -> list[int]:
        """Live slots that wait to be drawn."""
        busy = (self.local_rounds.training, self.local_rounds.errors_by_slot, self.buffer, self.unchecked)
        return list(self._trainer_slots.difference(*busy)) if self.sampler else []

    @property
    def _can_call(self) -> bool:
        return self._is_open and not self.round_log.over and not self.channel.rebuilding

    def _call_slots(self, slots: Iterable[int]) -> list[Command]:
        if self.weights is None or not self._can_call:
            return []
        local_rounds = {slot: self.local_rounds.invite(slot, self.base) for slot in sorted(slots)}
        return [
            Send(
                local_round.task,
                self.channel.call(slot, local_round.number, local_round.bases, self.weights),
                latest=True,  # a newer call to this trainer makes this one obsolete
            )
            for slot, local_round in local_rounds.items()
        ]

    # -- updates ---------------------------------------------------------------------------

    def _receive_update(self, arrival: SlotUpdate, now: float) -> list[Command]:
        slot, update = arrival.slot, arrival.update
        if not self.local_rounds.expects(slot, update):
            is_repeated = update.local_round < self.local_rounds.by_slot[slot].number
            return [ReportMetric("updates", 1, "repeated" if is_repeated else "late")]
        self.local_rounds.finish(slot)
        if self.sampler:
            self.sampler.record_answer(slot, now)
        self.channel.record_answer(slot, update)
        if reason := self.strikes.example_count_error(self.local_rounds.by_slot[slot].task, update.examples):
            return self._refuse_update(slot, reason)
        if update.base.version < self._oldest_allowed_version:
            return self._drop_stale_update(slot)
        self.unchecked[slot] = arrival
        return [self._check_update_op(arrival)]

    def _check_update_op(self, arrival: SlotUpdate) -> RunOp:
        assert self.weights is not None
        return self.channel.check_update_op(
            arrival.update, self.weights, ("checked", arrival.slot, arrival.update.local_round)
        )

    def _is_being_checked(self, slot: int, local_round: int | str) -> bool:
        return slot in self.unchecked and self.unchecked[slot].update.local_round == local_round

    def _refuse_update(self, slot: int, reason: str) -> list[Command]:
        """Record a bad update. Its trainer tries again until its node is excluded from the job."""
        if self.strikes.record_refusal(self.local_rounds.by_slot[slot].task, reason):
            self.local_rounds.remove(slot)
        return [BAD_UPDATE, *self._invite_slots([slot])]

    @property
    def _oldest_allowed_version(self) -> int:
        """The oldest base from which an update counts in the open round."""
        return 0 if self.settings.max_staleness is None else self.base.version - self.settings.max_staleness

    def _drop_stale_update(self, slot: int) -> list[Command]:
        self.too_stale_count += 1
        self.buffer.pop(slot, None)
        return [LATE_UPDATE, *self._invite_slots([slot])]

    # -- rounds ----------------------------------------------------------------------------

    @property
    def _is_open(self) -> bool:
        """Whether a round is open: the first weights are made, and the last ones are not."""
        return self.round_log.round > self.base.version and not self.stopping

    @property
    def _deadline_at(self) -> float | None:
        return None if self.deadline_s is None else self.opened_at + self.deadline_s

    def _is_overdue(self, now: float) -> bool:
        return self._deadline_at is not None and now >= self._deadline_at - 1e-9

    def _open_round(self, slots: Iterable[int], now: float) -> list[Command]:
        """Open the next round, and give its model to these slots."""
        self.round_log.open()
        self.opened_at = now
        return [*self._invite_slots(slots), *timer_commands(self._deadline_at)]

    def _drop_stale_updates(self, now: float) -> list[Command]:
        """Refuse the updates that became too stale in the buffer, before a round takes them."""
        if not self._is_ready_to_aggregate(now):
            return []
        stale = [
            slot for slot, arrival in self.buffer.items() if arrival.update.base.version < self._oldest_allowed_version
        ]
        return [command for slot in stale for command in self._drop_stale_update(slot)]

    def _advance_if_ready(self, now: float) -> list[Command]:
        if not self._is_ready_to_aggregate(now):
            return []
        if not self.buffer:
            slot = min(self.local_rounds.errors_by_slot)
            return self.round_log.fail(
                f"no trainer can continue in round {self.round_log.round}: {self._describe_slot(slot)}: "
                f"{self.local_rounds.errors_by_slot[slot]}"
            )
        assert self.weights is not None
        self.aggregating_count = min(len(self.buffer), self.settings.buffer)
        return [
            advance_op(
                self.aggregation,
                self.settings.server_lr,
                self.base.version,
                self.weights,
                self._aggregating_updates,
                self.channel.up_scheme_name,
            )
        ]

    def _is_ready_to_aggregate(self, now: float) -> bool:
        """Whether the open round waits for no further update, and its op has not begun."""
        if self.round_log.over or self.aggregating_count or not self._is_open:
            return False
        if self.buffer and (len(self.buffer) >= self.settings.buffer or self._is_overdue(now)):
            return True
        if not (self.buffer or self.local_rounds.errors_by_slot):
            return False
        more_may_come = self.local_rounds.training or self.unchecked or self._idle_slots
        return not more_may_come

    @property
    def _aggregating_updates(self) -> list[SlotUpdate]:
        return list(self.buffer.values())[: self.aggregating_count]

    def _round_record(self, arrivals: list[SlotUpdate], now: float) -> RoundRecord:
        pending_slots = Slots.of(
            *self.local_rounds.slots_on_time(self._oldest_allowed_version),
            *list(self.buffer)[self.aggregating_count :],
            *self.unchecked,
            *self._idle_slots,
            *range(self._held_out_count),
        )
        record = round_record(self.base.version, arrivals, pending_slots, now, bool(self.loss_is_optional))
        return replace(record, numbers=record.numbers | self.channel.round_metrics)

    def _publish_weights(self, weights: Ref, now: float) -> list[Command]:
        """Close the round with its new model, unless the channel first has to compress that model's change."""
        return self.channel.publish(weights, self.round_log.round) or self._close_round(weights, now)

    def _close_round(self, weights: Ref, now: float) -> list[Command]:
        """Close the round whose model is ready, save a checkpoint, and open the next round or finish the job."""
        arrivals = self._aggregating_updates
        round_log = self.round_log
        record = self._round_record(arrivals, now)
        for arrival in arrivals:
            self.channel.count_update(arrival.slot, self.buffer.pop(arrival.slot).update)
        # A model's `branch` is a hash of the updates in it. It tells apart two models of one round after a rollback.
        update_keys = [
            (arrival.update.local_round, (arrival.slot,), arrival.update.base.branch) for arrival in arrivals
        ]
        round_number = record.round
        self.weights = weights
        self.base = ModelVersion(round_number, next_branch(self.base.branch, update_keys))
        self.aggregating_count = 0
        commands: list[Command] = [
            # With `rate`, the round enters the history only once it has been evaluated.
            *round_log.close(record, rate=round_log.is_evaluated(round_number), weights=self._model),
            SaveCheckpoint(round_number),
            *report_loss(record.numbers),
            ReportMetric("staleness_rounds", record.numbers["most_staleness"]),
        ]
        evaluation_commands = self._start_evaluation(round_number, now)
        if not round_log.is_last_round:
            slots = [*(arrival.slot for arrival in arrivals), *self.local_rounds.errors_by_slot]
            return [*commands, *self._open_round(slots, now), *evaluation_commands]
        self.buffer, self.unchecked = {}, {}
        return commands + (
            evaluation_commands if round_log.awaits_evaluation(round_number) else round_log.finish(weights)
        )

    # -- evaluation ------------------------------------------------------------------------

    @property
    def _model(self) -> Ref:
        """The weights that are evaluated and become the result.

        With compression, trainers can only evaluate the model as they received it.
        """
        assert self.weights is not None
        return self.channel.as_received(self.weights) if self.evaluations else self.weights

    @property
    def _evaluators(self) -> dict[int, str]:
        """The tasks of the trainers for which a federated evaluation waits, by slot."""
        return self.local_rounds.live_tasks(self.local_rounds.live)

    def _start_evaluation(self, round_number: int, now: float) -> list[Command]:
        if not self.round_log.awaits_evaluation(round_number):
            return []
        if not self.evaluations:
            return [evaluation_op(round_number, self._model)]
        # `digest` identifies the model of the previous evaluation, so that only the changes since then need be sent.
        model = self.channel.evaluation_model(self._model, self.evaluations.digest)
        return self.evaluations.begin(
            EvaluationCall(self.base, model), self._model, self._evaluators, now, round_number >= self.round_log.rounds
        )

    def _repeat_evaluation_calls(self, slots: Iterable[int]) -> list[Command]:
        return self.evaluations.ask_again(self.local_rounds.live_tasks(slots)) if self.evaluations else []

    def _collect_evaluations(self, now: float) -> list[Command]:
        """Record the federated evaluations that have ended. After the last round, set the timer for their timeout."""
        if not self.evaluations or self.round_log.over or self.stopping:
            return []
        finished = self.evaluations.pop_finished(self.round_log, self._evaluators, now)
        commands = [
            command for round_number, metrics in finished for command in self._on_evaluated(round_number, metrics)
        ]
        waiting = self.evaluations.waiting(self.round_log, {})
        return [*commands, SetTimer(waiting.until)] if waiting and waiting.until else commands

    def _on_evaluated(self, round_number: int, metrics: Metrics) -> list[Command]:
        commands = self.round_log.record_evaluation(round_number, metrics)
        if not commands or round_number < self.round_log.rounds:
            return commands
        return [*commands, *self.round_log.finish(self._model)]
