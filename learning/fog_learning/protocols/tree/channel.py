"""How calls and updates travel between a head and its members (ADR 82). Pure.

The classes here are the plain forms, and their docstrings describe the interface. `compressed.py` and `secure.py` have the other forms.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, TypeAlias

from msgspec import Struct, UnsetType

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Handle,
    Metrics,
    OpCompleted,
    Ref,
    RunOp,
    Send,
    Tag,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.job.aggregation import Aggregation
from fog_learning.protocols.rounds.train_metrics import report_loss
from fog_learning.protocols.secure.channel import AggregationFailed, AttemptAbandoned, SumUnmasked
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call, Child, MemberInput, MemberUpdate
from fog_learning.protocols.tree.subtrees import SubtreeIndex
from fog_learning.strategies.commands import accept_update_op, merge_updates_op

ReceiveResult: TypeAlias = Call | list[Command] | None
"""What a member's channel makes of an event: a call whose weights are here, or its own commands. None: the event is for the machine."""


class HeadChannel(Struct):
    """The head's end: sends whole models, and takes each update as it is."""

    def send_calls(
        self, calls: Mapping[str, Call], children: Mapping[str, Child], subtrees: SubtreeIndex, latest: bool = True
    ) -> list[Command]:
        """Return the messages that carry these calls, which are given by member. latest: as in Send."""
        return [Send(name, call, latest=latest) for name, call in calls.items()]

    def add_update_op(
        self,
        aggregation: Aggregation,
        name: str,
        update: MemberUpdate,
        subtrees: SubtreeIndex,
        template: Ref,
        running_sum: Handle,
        tag: Tag,
        excluded_blocks: str,
    ) -> tuple[RunOp, Ref | None]:
        """Return the op that checks a member's update, and the member's model; None if the op adds the update to `running_sum` instead."""
        return accept_update_op(
            aggregation, (update.weights, update.examples), template, running_sum, tag, excluded_blocks
        ), None if aggregation.is_streaming else update.weights

    def merge_op(
        self,
        aggregation: Aggregation,
        models: Sequence[tuple[Ref, float]],
        template: Ref,
        running_sum: Handle | None,
        tag: Tag,
        excluded_blocks: str,
    ) -> RunOp:
        """Return the op that makes one model of what `take` has kept or added up."""
        return merge_updates_op(aggregation, models, template, running_sum, tag, excluded_blocks=excluded_blocks)

    def status_note(self) -> str:
        """Return the word by which the head's note names this form of the links, or ''."""
        return ""

    # -- masked updates, which stay on their nodes until the round closes. A plain channel has none. --

    def masks_member(self, child: Child) -> bool:
        """Whether this member only reports that it is ready, and gives its update to `begin_masked_sum`."""
        return False

    def is_masked(self, slots: Slots) -> bool:
        """Whether an answer for these slots is such a report."""
        return False

    def reset(self) -> None:
        """Give up the sum that is being collected."""

    def begin_masked_sum(
        self,
        round_number: int,
        instance: tuple[int, int],
        checkpoint_label: int,
        ready_members: Mapping[str, MemberInput],
        now: float,
    ) -> list[Command]:
        """Begin to collect the sum of these members' masked updates. label: of the checkpoint that will hold it."""
        return []

    @property
    def is_collecting(self) -> bool:
        return False

    def can_handle(self, event: Event) -> bool:
        """Whether the event is a message or an op of `begin_masked_sum`."""
        return False

    def handle(
        self, event: Event, children: Mapping[str, Child], template: Ref | None, now: float
    ) -> tuple[list[Command], SumUnmasked | AttemptAbandoned | AggregationFailed | None]:
        """Take such an event, or Joined, Left or Woke. Returns commands, and how `begin_masked_sum` has ended. like: None if the round only evaluates."""
        return [], None

    def round_metrics(self, inputs: Iterable[MemberInput]) -> Metrics:
        """Return the channel's own metrics of a round with these inputs."""
        return {}

    def wake_time(self) -> float | None:
        return None

    def waiting(
        self, is_stalled: bool, answer_count: int, empty_members: tuple[str, ...], since: float
    ) -> Waiting | None:
        """Return what the sum waits for. deserted, empty: as in ClusterHead."""
        return None

    def problem_note(self) -> str | None:
        """Return what has gone wrong with the sums, for the user, or None."""
        return None


class MemberChannel(Struct):
    """The member's end: takes calls with whole models, and sends the trained weights as they are."""

    @property
    def is_stateless(self) -> bool:
        """Whether the channel needs no checkpoint to make the same update again."""
        return True

    def receive(self, event: Event, member: ClusterMember, now: float) -> ReceiveResult:
        """Take any event before the machine does."""
        match event:
            case Delivered(sender, Call(model=UnsetType()) as call) if member.accepts_from(sender, call):
                return call
        return None

    def find_for_resend(self, call: Call) -> SentUpdate | None:
        """Return the update that was encoded for this round and model already."""
        return None

    def skip_training_op(self, call: Call, tag: Tag) -> RunOp | None:
        """Return the op of `encode` if the trainer is to send what it has held back, without training."""
        return None

    def encode(self, call: Call, trained_weights: Ref, tag: Tag, examples: int, metrics: Metrics) -> RunOp | None:
        """Return the op that makes an update of the trained weights; None if they travel as they are."""
        return None

    def on_encoded(self, call: Call, event: OpCompleted, now: float) -> SentUpdate:
        """Take the end of that op. The machine must save before it sends the update."""
        raise TypeError("a plain channel encodes nothing")

    def send_input(self, call: Call, member: ClusterMember) -> list[Command]:
        """Return the messages that give the member's input to the head."""
        return member.send_input(call)

    def metric_commands(self, metrics: Metrics) -> list[Command]:
        """Return the gauges of a training that the node may show."""
        return report_loss(metrics)


PLAIN_HEAD_CHANNEL: Final = HeadChannel()
PLAIN_MEMBER_CHANNEL: Final = MemberChannel()
