"""A member of a cluster passes weights on, gives its input up or sideways, and averages with its neighbours (fog_learning.protocols.tree.messages)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Blob, Command, Metrics, OpCompleted, OpFailed, Peer, Ref, RunOp, Send, Waiting
from fog_common.wire.control.slots import Slots
from fog_learning.compression.messages import UpdateId
from fog_learning.protocols.offload.movement.messages import RowPortions
from fog_learning.protocols.rounds.sampling import SlotObservations
from fog_learning.protocols.rounds.slow_members import queue_length
from fog_learning.protocols.secure.channel import SecureClientChannel
from fog_learning.protocols.tree.consensus_member import ConsensusShare, ConsensusState, Epoch, sketch_seed
from fog_learning.protocols.tree.evaluation import EvaluationSums
from fog_learning.protocols.tree.messages import (
    Call,
    Consensus,
    ConsensusDone,
    ConsensusStalled,
    ExtendConsensus,
    Lineage,
    MemberUpdate,
    NoUpdate,
    Ready,
    RelayedWeights,
    RelayMissed,
    RelayRequest,
    ResultRequest,
    StartConsensus,
)

MemberBoundMessage = RelayedWeights | RelayRequest | StartConsensus | ExtendConsensus | ResultRequest | ConsensusShare
MAX_RELAYED_MODELS: Final = 4
"""Neighbours whose weights are kept until the head's Call comes: more than one, so that a hostile neighbour displaces none."""


class ClusterMember(Struct):
    """State of one member, from its own side. The owner follows or drops calls by `classify_call`, and computes the input of a round."""

    seed: int
    consensus_settings: Consensus = field(name="consensus")
    head: str = ""
    parent_task: str = field(default="", name="above")
    """The task above this one by the table, whose word alone counts; '': any."""
    call: Call | None = None
    """The newest call, whose weights are passed on."""
    pending_relays: list[RelayRequest] = field(default_factory=list, name="passes")
    """Requests to pass on weights that have not come yet."""
    relayed_weights: dict[str, Ref] = field(default_factory=dict, name="brought")
    """Neighbour -> weights that it brought and no call has named yet."""
    round_number: int = field(default=-1, name="number")
    """Round of the input below."""
    lineage: Lineage = field(default=(), name="line")
    """The latest line heard."""
    root_round: int = field(default=-1, name="root")
    """The root's round in which the input counts."""
    input_sent_to: str = field(default="", name="given_to")
    """The head that has the input."""
    base_digest: str = field(default="", name="base")
    """Digest of the weights from which the input was made."""
    weights: Ref | None = None
    examples: int = 0
    slots: Slots = Slots()
    metrics: Metrics = field(default_factory=dict, name="numbers")
    examples_per_slot: tuple[int, ...] = field(default=(), name="counts")
    generation: int = field(default=0, name="era")
    borrowed_rows: RowPortions = field(default=(), name="used")
    observations: SlotObservations | UnsetType = field(default=UNSET, name="showings")
    """Of the input, as in Contribution; the owner sets them."""
    update_ids: dict[str, UpdateId] | UnsetType = field(default=UNSET, name="stamps")
    """Likewise."""
    consensus: ConsensusState = field(default_factory=ConsensusState, name="mixing")
    sketched_iteration: tuple[Epoch, int] = field(default=((), 0), name="reported")
    """(epoch, turn) whose sketch was begun."""
    stall_deadline_at: float | None = field(default=None, name="stuck_at")
    """Job time at which silent neighbours are reported."""
    timed_iteration: tuple[Epoch, int] = field(default=((), 0), name="patience")
    """(epoch, turn) of `stall_deadline_at`."""
    evaluation: EvaluationSums | UnsetType = UNSET
    """Of the weights from which the input was made; the owner sets it."""
    contacts: dict[str, float] | UnsetType = UNSET
    """As in Ready; the owner sets them."""
    tree_number: int | UnsetType = field(default=UNSET, name="tree")
    """As in Regrouped. The root collects its round anew over each tree, so the input may then go to a second head."""
    previous_round: int = field(default=0, name="before")
    """Round of the previous input."""
    secure_sum: SecureClientChannel | UnsetType = field(default=UNSET, name="secure")
    """The state of a trainer's SecureMemberChannel."""

    def on_tree_changed(self, tree_number: int, own_peers: Iterable[Peer]) -> bool:
        """Take the event Regrouped; returns whether the tree is a new one."""
        self.update_parent(own_peers)
        is_new_tree, self.tree_number = tree_number != self.tree_number, tree_number
        if is_new_tree:
            self.consensus.stop()
            self.stall_deadline_at = None
        return is_new_tree

    def update_parent(self, own_peers: Iterable[Peer]) -> None:
        """own: this task, if the table has it."""
        for peer in own_peers:
            self.parent_task = peer.parent

    def accepts_from(self, sender: str, message: object) -> bool:
        """Whether the message may come from that task."""
        if isinstance(message, ConsensusShare | RelayedWeights) or not self.parent_task:
            return True
        return sender == self.parent_task and (not isinstance(message, Call) or message.head == sender)

    def relay_call(self, call: Call) -> list[Command]:
        """Pass the weights on to the members that the call, or a RelayRequest, names; tell the head if no neighbour brought them."""
        if call.head != self.head:  # the member is in another cluster now, and lines of two heads cannot be compared
            self.head, self.lineage, self.call, self.pending_relays = call.head, (), None, []
        if call.lineage < self.lineage:
            return []
        already_has_weights = call.weights in self.relayed_weights.values() or (
            self.call is not None and self.call.weights == call.weights
        )
        self.relayed_weights = {
            name: weights for name, weights in self.relayed_weights.items() if weights != call.weights
        }
        if self.call is None or (call.lineage, call.round_number) >= (self.call.lineage, self.call.round_number):
            self.call, self.head = replace(call, relay_to=(), base=None), call.head
        due_relays = [
            request
            for request in self.pending_relays
            if (request.round_number, request.lineage) == (call.round_number, call.lineage)
        ]
        self.pending_relays = [request for request in self.pending_relays if request not in due_relays]
        relay_targets = [*call.relay_to, *(name for request in due_relays for name in request.relay_to)]
        missed_notice = (
            [Send(call.head, RelayMissed(call.round_number, call.lineage))]
            if call.is_relayed and not already_has_weights
            else []
        )
        return [*missed_notice, *_relay_weights(call.weights, relay_targets)]

    def classify_call(
        self, call: Call, current_call: Call | None, newest_round: int
    ) -> Literal["drop", "again", "adopt", "begin", "elsewhere"]:
        """Decide about a call.

        drop: it is outdated or a copy; again: give the input again; adopt: the running work serves it, too; begin: begin to work;
        elsewhere: another cluster has this node's part of the round, which must not count twice.
        """
        if call.root_round == self.root_round and call.head != self.input_sent_to and self.tree_number is UNSET:
            return "elsewhere"
        if call.lineage < self.lineage:
            return "drop"
        has_newer_lineage, self.lineage = call.lineage > self.lineage, call.lineage
        if call.round_number < newest_round and not has_newer_lineage:
            return "drop"
        if (
            call.round_number == self.round_number
            and self.weights is not None
            and _weights_digest(call) == self.base_digest
        ):
            return "again"
        if current_call is not None and (call.round_number, _weights_digest(call)) == (
            current_call.round_number,
            _weights_digest(current_call),
        ):
            return "adopt"
        return "begin" if has_newer_lineage or call.round_number > newest_round else "drop"

    def store_input(
        self,
        call: Call,
        weights: Ref,
        examples: int,
        slots: Slots,
        metrics: Metrics,
        examples_per_slot: tuple[int, ...] = (),
        generation: int = 0,
        borrowed_rows: RowPortions = (),
    ) -> None:
        """Keep the input of a round for `send_input`; the owner puts a Save between the two. counts, era, used: as in Contribution."""
        self.root_round, self.input_sent_to, self.previous_round = call.root_round, call.head, max(0, self.round_number)
        self.round_number, self.base_digest, self.examples, self.slots, self.metrics = (
            call.round_number,
            _weights_digest(call),
            examples,
            slots,
            metrics,
        )
        self.weights, self.examples_per_slot, self.generation, self.borrowed_rows = (
            weights,
            examples_per_slot,
            generation,
            borrowed_rows,
        )
        self.consensus.stop()
        self.stall_deadline_at = None

    def without_models(self) -> ClusterMember:
        """Return the member for a checkpoint after which it makes its input again."""
        secure = self.secure_sum and SecureClientChannel(self.secure_sum.slot, self.secure_sum.bound)
        return replace(self, weights=None, call=None, relayed_weights={}, secure_sum=secure)

    def decline_duplicate(self, call: Call) -> list[Command]:
        """Tell the head that another cluster has this node's part of the round."""
        return [
            Send(
                call.head,
                NoUpdate(
                    call.round_number,
                    call.lineage,
                    f"its part of round {call.root_round} is with {self.input_sent_to}",
                    is_empty=True,
                ),
                latest=True,
            )
        ]

    def send_input(self, call: Call) -> list[Command]:
        """Give the input to the head, or again to one that began anew or did not get it."""
        assert self.weights is not None
        if call.d2d or call.evaluate == "only":
            ready = Ready(
                call.round_number,
                call.lineage,
                self.examples,
                self.slots,
                self.metrics,
                self.examples_per_slot,
                self.generation,
                self.borrowed_rows,
                self.observations,
                self.evaluation,
                self.contacts,
            )
            return [Send(call.head, ready, keep=call.root_round)]
        update = MemberUpdate(
            call.round_number,
            call.lineage,
            self.weights,
            self.examples,
            self.slots,
            self.metrics,
            examples_per_slot=self.examples_per_slot,
            generation=self.generation,
            borrowed_rows=self.borrowed_rows,
            observations=self.observations,
            update_ids=self.update_ids,
            evaluation=self.evaluation,
        )
        return [
            Send(call.head, update, keep=call.root_round, newest=queue_length(self.previous_round, call.round_number))
        ]

    def receive_message(self, sender: str, message: MemberBoundMessage, now: float) -> list[Command]:
        match message:
            case ConsensusShare():
                return self._after_consensus_step(self.consensus.receive_share(sender, message), now)
            case RelayedWeights(weights) if self.call is None or self.call.weights != weights:
                others = [(name, ref) for name, ref in self.relayed_weights.items() if name != sender]
                self.relayed_weights = dict([*others, (sender, weights)][-MAX_RELAYED_MODELS:])
            case StartConsensus(epoch, iterations, link_weights, max_examples) if (
                epoch[-1] == self.round_number and self.weights is not None
            ):
                return self._after_consensus_step(
                    self.consensus.begin_epoch(
                        epoch, link_weights, iterations, self.weights, self.examples, max_examples
                    ),
                    now,
                )
            case ExtendConsensus(epoch, iterations) if epoch == self.consensus.epoch:
                return self._after_consensus_step(self.consensus.extend(iterations), now)
            case ResultRequest(epoch, slice_index, slice_count) if (
                epoch == self.consensus.epoch and self.consensus.phase == "settled" and self.consensus.value is not None
            ):
                return [
                    RunOp(
                        "settle",
                        {"value": self.consensus.value},
                        ("pulled", slice_index, slice_count, *epoch),
                        {"m": self.consensus.mass, "part": slice_index, "of": slice_count},
                    )
                ]
            case RelayRequest(round_number, lineage, relay):
                if self.call is not None and (self.call.round_number, self.call.lineage) == (round_number, lineage):
                    return _relay_weights(self.call.weights, relay)
                self.pending_relays = [*self.pending_relays[-7:], message]
        return []

    def on_op_completed(self, event: OpCompleted, now: float) -> list[Command]:
        match event.tag:
            case ("paired" | "mixed", *_):
                return self._after_consensus_step(self.consensus.on_op_completed(event), now)
            case ("sketched", iteration, *epoch) if (
                tuple(epoch) == self.consensus.epoch and iteration == self.consensus.iteration
            ):
                exact = event.numbers.get("exact", 0.0) == 1.0
                return [
                    Send(
                        self.head,
                        ConsensusDone(
                            self.consensus.epoch,
                            self.consensus.iteration,
                            self.consensus.mass,
                            event.refs["sketch"],
                            exact,
                        ),
                    )
                ]
            case ("pulled", int() as slice_index, int() as slice_count, *epoch) if tuple(epoch) == self.consensus.epoch:
                result_slice = MemberUpdate(
                    self.round_number,
                    self.lineage,
                    event.refs["weights"],
                    self.examples,
                    self.slots,
                    epoch=self.consensus.epoch,
                    slice_index=slice_index,
                    slice_count=slice_count,
                )
                return [Send(self.head, result_slice)]
        return []

    def on_op_failed(self, event: OpFailed) -> list[Command]:
        """An op of the consensus failed: the other members go on without this node."""
        match event.tag:
            case ("paired" | "mixed" | "sketched" | "pulled" as op_kind, *rest) if (
                tuple(rest[-len(self.consensus.epoch) :]) == self.consensus.epoch
            ):
                self.consensus.stop()
                return [
                    Send(
                        self.head,
                        NoUpdate(
                            self.round_number,
                            self.lineage,
                            f"averaging with its neighbours failed ({op_kind}): {event.why}",
                        ),
                        latest=True,
                    )
                ]
        return []

    def on_timer(self, now: float) -> list[Command]:
        """Report silent neighbours to the head, again after every `stall_s`."""
        if self.stall_deadline_at is None or now < self.stall_deadline_at:
            return []
        self.stall_deadline_at = now + self.consensus_settings.stall_s
        missing = self.consensus.missing_neighbours()
        return [Send(self.head, ConsensusStalled(self.consensus.epoch, missing))] if missing else []

    def waiting(self, now: float) -> Waiting | None:
        consensus = self.consensus
        if consensus.phase != "waiting":
            return None
        missing = consensus.missing_neighbours()
        received_count = len(consensus.link_weights) - len(missing)
        return Waiting(
            f"neighbours (turn {consensus.iteration + 1} of {consensus.iterations})",
            received_count,
            len(consensus.link_weights),
            missing,
            until=self.stall_deadline_at,
        )

    def _after_consensus_step(self, commands: list[Command], now: float) -> list[Command]:
        """After a step of the consensus: set the stall timer while it waits, begin the sketch when it has settled."""
        consensus = self.consensus
        position = (consensus.epoch, consensus.iteration)
        if consensus.phase != "waiting":
            self.stall_deadline_at = None
        elif self.stall_deadline_at is None or self.timed_iteration != position:
            self.stall_deadline_at, self.timed_iteration = now + self.consensus_settings.stall_s, position
        if consensus.got_invalid_share:  # the head leaves the link out at once
            self.stall_deadline_at, consensus.got_invalid_share = now, False
        if consensus.phase == "settled" and self.sketched_iteration != position and consensus.value is not None:
            self.sketched_iteration = position
            params: dict[str, float | int | str] = {
                "size": self.consensus_settings.sketch,
                "seed": sketch_seed(self.seed, *position),
            }
            return [
                *commands,
                RunOp(
                    "sketch", {"value": consensus.value}, ("sketched", consensus.iteration, *consensus.epoch), params
                ),
            ]
        return commands


def _relay_weights(weights: Ref, names: Iterable[str]) -> list[Command]:
    return [Send(name, RelayedWeights(weights), latest=True) for name in dict.fromkeys(names)]


def _weights_digest(call: Call) -> str:
    """Digest of the call's weights, or the name of a handle, if the head is on this node."""
    if call.model:
        return str(call.model.digest)
    return call.weights.digest if isinstance(call.weights, Blob) else call.weights.name
