"""Compresses the models and updates that travel inside one cluster of hierarchical averaging (ADR 41).

The two channels here convert messages, so that the state machines of head and members keep working with plain Calls.

Only the root encodes models. Its *reference model* is the model that every node can rebuild from the encoded changes. A
head sends each Call as a CodedClusterCall that carries the root's changes unaltered, and decodes its members' updates.
It passes the ids of the updates up, and the root's *receipts*, which say which updates were counted, down. A member
rebuilds the reference model and turns each CodedClusterCall back into a Call. If it lacks a change, it sends a catch-up
request.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple, Protocol

from msgspec import Struct, field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    OpCompleted,
    OpFailed,
    Restored,
    RunOp,
    Send,
)
from fog_learning.compression.change_log import ChangeLog, HeldModel
from fog_learning.compression.channel import CompressedClientChannel
from fog_learning.compression.messages import ModelDelivery, Receipt, UpdateId
from fog_learning.job.compression_scheme import Scheme
from fog_learning.protocols.tree.channel import MemberChannel, ReceiveResult
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import (
    Call,
    Child,
    CodedClusterCall,
    MemberUpdate,
    ModelCatchUpReply,
    ModelCatchUpRequest,
    NoUpdate,
)
from fog_learning.protocols.tree.subtrees import SubtreeIndex


class Downlink(NamedTuple):
    """A member's reference model, the changes that led to it, and its update's codec if each member has its own."""

    model: HeldModel
    change_log: ChangeLog
    up_scheme: Scheme | None = None


class ModelSource(Protocol):
    """Where a head's channel gets its models. The root encodes them, and any other head gets them from above."""

    def downlink(self, member: str) -> Downlink: ...

    def record_sent(self, member: str, model: ModelDelivery | None) -> None:
        """Record a message to the member. `model` is what a call delivers, or None for a catch-up reply."""


def sender_key(slot: int, task: str) -> str:
    """Return the key of a sender in update ids and receipts: a trainer's slot, or a head's task id."""
    return task if slot < 0 else str(slot)


class CompressedHeadChannel(Struct, dict=True):
    """The head's end, which forwards the root's encoded changes and tracks the ids of the members' updates.

    The head must pass every event to `receive` first.
    """

    allowed_schemes: list[Scheme] = field(name="allowed")
    """The compression schemes (codecs) that the members' updates may use."""
    base: HeldModel | None = None
    """The reference model of the newest round."""
    receipts: dict[str, Receipt] = field(default_factory=dict)
    """The receipts for the senders below this head, by `sender_key`."""
    sent_digests: dict[str, int] = field(default_factory=dict, name="told")
    """The digest (identifying hash) of the last model that was sent to each member."""
    update_ids: dict[str, dict[str, UpdateId]] = field(default_factory=dict, name="stamps")
    """The ids that came with each member's update in this round."""
    deferred_catch_ups: dict[str, int] | None = field(default=None, name="held_back")
    """The digests in the members' catch-up requests, kept while an op rebuilds `base`. Otherwise it is None."""
    counts_as_link: bool = False
    """Whether the root's choice of a codec counts the transfers in this cluster as time on the link to its head."""
    last_update_at: float = 0.0

    def receive(self, event: Event, source: ModelSource, children: Mapping[str, Child]) -> list[Command]:
        """Inspect an event before the head handles it, and answer catch-up requests.

        A request that arrives before the first round is not answered. The next call has `rejoined` set, which tells
        the member that its request may be lost, so it asks again.
        """
        self._source = source  # not a field (hence `dict=True`), so that a checkpoint holds the models only once
        match event:
            case Restored():
                self.sent_digests = {}
            case Joined(peer) | Left(peer):
                self.sent_digests.pop(peer.task, None)
            case Delivered(sender, ModelCatchUpRequest(held_digest)) if sender in children and self.base is not None:
                if self.deferred_catch_ups is None:
                    return [self._answer_catch_up(sender, held_digest)]
                self.deferred_catch_ups[sender] = held_digest
            case OpCompleted(("rebuilt",)):
                requests = self.deferred_catch_ups or {}
                self.deferred_catch_ups = None
                return [self._answer_catch_up(name, held_digest) for name, held_digest in requests.items()]
        return []

    def open_round(self, base: HeldModel, receipts: Mapping[str, Receipt]) -> None:
        self.base = base
        self.receipts = dict(receipts)
        self.update_ids = {}

    # -- down ------------------------------------------------------------------------------

    def send_calls(
        self, calls: Mapping[str, Call], children: Mapping[str, Child], subtrees: SubtreeIndex
    ) -> list[Command]:
        """Send the calls in encoded form.

        Each replaces an earlier one that is still queued. That is always safe, because no member relays an encoded call.
        """
        receipts_by_member = self._receipts_by_member(children, subtrees) if calls else {}
        return [
            Send(name, self._coded_call(name, call, receipts_by_member.get(name, {})), latest=True)
            for name, call in calls.items()
        ]

    def _receipts_by_member(
        self, children: Mapping[str, Child], subtrees: SubtreeIndex
    ) -> dict[str, dict[str, Receipt]]:
        """Return, for each member, its receipt and those of the senders below it."""
        member_by_key = {sender_key(child.slot, name): name for name, child in children.items()}
        receipts_by_member: dict[str, dict[str, Receipt]] = {}
        for key, receipt in self.receipts.items():
            member = member_by_key.get(key)
            if not member:
                is_slot = key.isascii() and key.isdigit()
                member = subtrees.member_of_slot(int(key)) if is_slot else subtrees.member_of_task(key)
            receipts_by_member.setdefault(member, {})[key] = receipt
        return receipts_by_member

    def _coded_call(self, name: str, call: Call, receipts: dict[str, Receipt]) -> CodedClusterCall:
        """Encode a call. A member whose model is unknown gets the last change, and asks for more if it needs to."""
        downlink = self._source.downlink(name)
        is_model_unknown = name not in self.sent_digests
        last_change = downlink.change_log.changes.get(downlink.model.digest)
        assumed_digest = downlink.model.digest if last_change is None else last_change.base_digest
        delivery = self._delivery_since(name, self.sent_digests.get(name, assumed_digest), downlink)
        self._source.record_sent(name, delivery)
        return CodedClusterCall(
            call.round_number,
            call.lineage,
            delivery,
            receipts,
            call.chosen_slots,
            call.gains,
            is_model_unknown,
            call.evaluate,
            downlink.up_scheme,
            call.steps,
        )

    def _answer_catch_up(self, name: str, held_digest: int) -> Send:
        self._source.record_sent(name, None)
        delivery = self._delivery_since(name, held_digest, self._source.downlink(name))
        return Send(name, ModelCatchUpReply(delivery), latest=True)

    def _delivery_since(self, name: str, held_digest: int, downlink: Downlink) -> ModelDelivery:
        self.sent_digests[name] = downlink.model.digest
        return downlink.change_log.delivery_since(held_digest, downlink.model)

    # -- up --------------------------------------------------------------------------------

    def record_update_ids(self, name: str, update: MemberUpdate, subtrees: SubtreeIndex) -> None:
        """Keep the update ids of the senders that this member may report."""
        slots = {str(slot) for slot in update.slots}
        is_member_a_head = name in subtrees.parent_by_head
        self.update_ids[name] = {
            key: update_id
            for key, update_id in (update.update_ids or {}).items()
            if key in slots or (is_member_a_head and key in subtrees.parent_by_head)
        }

    def update_ids_of(self, members: Iterable[str]) -> dict[str, UpdateId]:
        """Return the update ids of all senders that have contributed to the updates of these members."""
        return {key: update_id for name in sorted(members) for key, update_id in self.update_ids[name].items()}


class CompressedMemberChannel(MemberChannel):
    """The member's end, which rebuilds the root's reference model.

    It also accepts plain calls, because a job may leave its lowest clusters uncompressed, and a trainer may move
    between the two kinds of cluster.

    `client` encodes the member's updates. Its `follower` holds the rebuilt models, which the op tagged "followed"
    advances, and its `residual` holds what compression has left out of earlier updates.
    """

    client: CompressedClientChannel = field(name="channel")
    head: str = ""
    call: CodedClusterCall | None = None
    """The newest call from `head`."""
    is_call_pending: bool = field(default=False, name="due")
    """Whether `call` has yet to be handed to the member."""
    is_rebuilding: bool = field(default=False, name="running")
    """Whether an op of `client` is rebuilding the model."""
    awaits_catch_up: bool = field(default=False, name="asked")
    """Whether a ModelCatchUpRequest is still unanswered."""

    @property
    def receipts(self) -> dict[str, Receipt]:
        """The receipts in the newest call."""
        return {} if self.call is None else self.call.receipts

    def receive(self, event: Event, member: ClusterMember, now: float) -> ReceiveResult:
        match event:
            case Restored():  # ops and requests are lost, and the head calls a restarted member again
                self.is_rebuilding = self.awaits_catch_up = self.is_call_pending = False
                return None
            case Delivered(sender, CodedClusterCall() as call) if member.accepts_from(sender, call):
                self.client.record_delivery(call.model, None, now)
                # A call's lineage rises whenever a head above this member restarts or moves.
                if (
                    self.call is None
                    or sender != self.head
                    or (call.lineage, call.round_number) >= (self.call.lineage, self.call.round_number)
                ):
                    self.awaits_catch_up = self.awaits_catch_up and sender == self.head and not call.rejoined
                    self.head = sender
                    self.call = call
                    self.is_call_pending = True
            case Delivered(sender, ModelCatchUpReply() as answer) if member.accepts_from(sender, answer):
                self.client.record_delivery(answer.model, None)
                self.awaits_catch_up = False
            case OpCompleted(("followed",)):
                self.client.on_fetched(event)
                self.is_rebuilding = False
            case OpFailed(("followed",), reason) if (failed_call := self.call) is not None:
                self.is_rebuilding = False
                if not self.client.on_fetch_failed(failed_call.model):
                    self.is_call_pending = False
                    error = f"it cannot rebuild the model: {reason}"
                    no_update = NoUpdate(failed_call.round_number, failed_call.lineage, error)
                    return [Send(self.head, no_update, latest=True)]
            case _:
                return super().receive(event, member, now)
        return self._follow_reference_model()

    def _follow_reference_model(self) -> Call | list[Command]:
        """Return the newest call once its model is available. Until then, return the op or request to get it."""
        call = self.call
        if call is None or not self.is_call_pending or self.is_rebuilding:
            return []
        if (held_model := self.client.follower.find_model(call.model.digest)) is not None:
            return self._to_plain_call(call, held_model)
        # Despite its name, `fetch` sends nothing. It returns the next op towards the model, or None if a change is
        # missing.
        rebuild_op = self.client.fetch(call.model, ("followed",))
        if isinstance(rebuild_op, RunOp):
            self.is_rebuilding = True
            return [rebuild_op]
        if self.awaits_catch_up:
            return []
        self.awaits_catch_up = True
        return [Send(self.head, ModelCatchUpRequest(self.client.follower.digest), latest=True)]

    def _to_plain_call(self, call: CodedClusterCall, held_model: HeldModel) -> Call:
        self.is_call_pending = False
        self.client.up_scheme = call.up_scheme or self.client.up_scheme
        # A trainer that has just changed its cluster gets no receipt, so a later call must tell it which of its
        # updates were counted.
        if (receipt := call.receipts.get(str(self.client.slot))) is not None:
            self.client.residual.apply_receipt(receipt)
        return Call(
            call.round_number,
            call.round_number,
            held_model.weights,
            self.head,
            call.lineage,
            chosen_slots=call.chosen_slots,
            gains=call.gains,
            model=held_model.full_delivery,
            evaluate=call.evaluate,
            steps=call.steps,
        )
