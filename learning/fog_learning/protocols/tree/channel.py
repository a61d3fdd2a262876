"""The channels through which models and updates travel inside one cluster of hierarchical averaging (ADR 82).

Head and members are state machines, from which a channel hides compression and secure aggregation. A channel does no
I/O. The classes here are the plain channels, and their docstrings describe the interface. The other variants are in
`compressed.py` and `secure.py`.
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
"""What a member's channel returns for an event.

It is a Call whose weights are available, the channel's own commands, or None if the member should handle the event.
"""


class HeadChannel(Struct):
    """The head's end of a plain channel, which sends full models and takes each update as it is."""

    def send_calls(
        self, calls: Mapping[str, Call], children: Mapping[str, Child], subtrees: SubtreeIndex, latest: bool = True
    ) -> list[Command]:
        """Return the messages that carry `calls`, by member. With `latest`, each replaces an undelivered one.

        `children` are the live members, and `subtrees` says which slots lie below each member.
        """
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
        """Return the op that checks a member's update, and the member's model.

        The model is None if the op adds the update to `running_sum` (a reference to a value in this process), so that
        the head need not keep it. The update must have the same tensor names and shapes as the model `template`, except
        for the top-level layers named in `excluded_blocks`.
        """
        accept_op = accept_update_op(
            aggregation, (update.weights, update.examples), template, running_sum, tag, excluded_blocks
        )
        model = None if aggregation.sums_updates_on_arrival else update.weights
        return accept_op, model

    def merge_op(
        self,
        aggregation: Aggregation,
        models: Sequence[tuple[Ref, float]],
        template: Ref,
        running_sum: Handle | None,
        tag: Tag,
        excluded_blocks: str,
    ) -> RunOp:
        """Return the op that merges the kept `models`, or the `running_sum`, into one model."""
        return merge_updates_op(aggregation, models, template, running_sum, tag, excluded_blocks=excluded_blocks)

    def status_note(self) -> str:
        """Return the word that names this kind of channel in the head's status note, or an empty string."""
        return ""

    # -- secure aggregation: masked updates stay on their nodes until the round closes. A plain channel has none. --

    def masks_member(self, child: Child) -> bool:
        """Whether this member only reports that its update is ready, and later adds it to the masked sum."""
        return False

    def is_masked(self, slots: Slots) -> bool:
        """Whether an answer for these slots stands for a masked update."""
        return False

    def reset(self) -> None:
        """Abandon the masked sum that is being collected."""

    def begin_masked_sum(
        self,
        round_number: int,
        instance: tuple[int, int],
        checkpoint_label: int,
        ready_members: Mapping[str, MemberInput],
        now: float,
    ) -> list[Command]:
        """Start collecting the sum of the masked updates of `ready_members`.

        `instance` holds two numbers that rise when the head is moved or restarts. `checkpoint_label` is the number of
        the checkpoint that will hold the sum.
        """
        return []

    @property
    def is_collecting(self) -> bool:
        return False

    def can_handle(self, event: Event) -> bool:
        """Whether the event is a message or an op result that belongs to the masked sum."""
        return False

    def handle(
        self, event: Event, children: Mapping[str, Child], template: Ref | None, now: float
    ) -> tuple[list[Command], SumUnmasked | AttemptAbandoned | AggregationFailed | None]:
        """Handle an event that `can_handle` accepts, or a Joined, Left or TimerFired event.

        Return the commands, and the outcome if the masked sum has ended. `template` is None if the round only
        evaluates.
        """
        return [], None

    def round_metrics(self, inputs: Iterable[MemberInput]) -> Metrics:
        """Return the channel's own metrics of a round with these inputs."""
        return {}

    def wake_time(self) -> float | None:
        return None

    def waiting(
        self, is_stalled: bool, answer_count: int, empty_members: tuple[str, ...], since: float
    ) -> Waiting | None:
        """Return what the masked sum is waiting for.

        `is_stalled` says that the round has no usable answers and expects no more. `empty_members` have reported that
        they have nothing to contribute.
        """
        return None

    def problem_note(self) -> str | None:
        """Return a note for the user on what has gone wrong with the masked sums, or None."""
        return None


class MemberChannel(Struct):
    """The member's end of a plain channel, which receives full models and sends the trained weights as they are."""

    @property
    def is_stateless(self) -> bool:
        """Whether the channel can produce the same update again without a checkpoint."""
        return True

    def receive(self, event: Event, member: ClusterMember, now: float) -> ReceiveResult:
        """Inspect an event before the member handles it."""
        match event:
            # Take only calls from the member's own head. Only calls with compression have `model` set.
            case Delivered(sender, Call(model=UnsetType()) as call) if member.accepts_from(sender, call):
                return call
        return None

    def find_for_resend(self, call: Call) -> SentUpdate | None:
        """Return the update that has already been encoded for this round and model, if there is one."""
        return None

    def skip_training_op(self, call: Call, tag: Tag) -> RunOp | None:
        """Return an op to run in place of training, if the trainer should only send its error-feedback residual."""
        return None

    def encode(self, call: Call, trained_weights: Ref, tag: Tag, examples: int, metrics: Metrics) -> RunOp | None:
        """Return the op that encodes the trained weights as an update, or None if they are sent as they are."""
        return None

    def on_encoded(self, call: Call, event: OpCompleted, now: float) -> SentUpdate:
        """Return the update that the encoding op has made. The member must save a checkpoint before it sends it."""
        raise TypeError("a plain channel encodes nothing")

    def send_input(self, call: Call, member: ClusterMember) -> list[Command]:
        """Return the messages that send the member's input to the head."""
        return member.send_input(call)

    def metric_commands(self, metrics: Metrics) -> list[Command]:
        """Return the commands that report those training metrics which the node may reveal."""
        return report_loss(metrics)


PLAIN_HEAD_CHANNEL: Final = HeadChannel()
PLAIN_MEMBER_CHANNEL: Final = MemberChannel()
