"""The channel through which a member of a cluster in hierarchical averaging gets calls and answers them (ADR 82).

The member is a state machine, from which a channel hides the messages of compression and secure aggregation. A channel
does no I/O. The class here is the plain channel, and its docstrings describe the interface. The other variants are in
`compressed.py` and `secure.py`.
"""

from __future__ import annotations

from typing import Final, TypeAlias

from msgspec import Struct, UnsetType

from fog_common.runtime.machine import Command, Delivered, Event, Metrics
from fog_learning.protocols.rounds.train_metrics import report_loss
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call

ReceiveResult: TypeAlias = Call | list[Command] | None
"""What a member's channel returns for an event.

It is a Call whose weights are available, the channel's own commands, or None if the member should handle the event.
"""


class MemberChannel(Struct):
    """The member's end of a plain channel, which receives full models and sends the trained weights as they are."""

    def receive(self, event: Event, member: ClusterMember, now: float) -> ReceiveResult:
        """Inspect an event before the member handles it."""
        match event:
            # Take only calls from the member's own head. Only calls with compression have `model` set.
            case Delivered(sender, Call(model=UnsetType()) as call) if member.accepts_from(sender, call):
                return call
        return None

    def send_input(self, call: Call, member: ClusterMember) -> list[Command]:
        """Return the messages that send the member's input to the head."""
        return member.send_input(call)

    def metric_commands(self, metrics: Metrics) -> list[Command]:
        """Return the commands that report those training metrics which the node may reveal."""
        return report_loss(metrics)


PLAIN_MEMBER_CHANNEL: Final = MemberChannel()
