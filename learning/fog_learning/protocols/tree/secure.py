"""A trainer's side of secure aggregation (Bonawitz et al. 2017) in a cluster of hierarchical federated learning.

With the channel here, a trainer answers the head's Call, which opens a round, only with Ready, and keeps its update.
The head then collects the sum of the trainers' masked updates, which counts as one input (one member's contribution) to
the round. Members that head clusters of their own send their means as usual.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.runtime.machine import Command, Delivered, Event, Metrics, Send
from fog_learning.protocols.consensus.member import ConsensusShare
from fog_learning.protocols.secure.channel import SecureClientChannel
from fog_learning.protocols.secure.messages import KeyRequest, LocalUpdate, SummedMetrics
from fog_learning.protocols.tree.channel import MemberChannel, ReceiveResult
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call, ExtendConsensus, Ready, ResultRequest, StartConsensus


class SecureMemberChannel(Struct):
    """A MemberChannel that lets a trainer's update leave the node only masked. `inner` obtains the models."""

    inner: MemberChannel
    secure_sum: SecureClientChannel

    def receive(self, event: Event, member: ClusterMember, now: float) -> ReceiveResult:
        """Handle the events of secure aggregation, drop unsafe messages, and pass everything else to `inner`."""
        match event:
            case Delivered(sender, KeyRequest() as request) if not member.accepts_from(sender, request):
                return []
            case Delivered(
                sender, StartConsensus() | ExtendConsensus() | ResultRequest() | ConsensusShare() as message
            ) if member.accepts_from(sender, message):
                return []  # averaging with its neighbours would show them the update
        commands = self.secure_sum.handle(event)
        return self.inner.receive(event, member, now) if commands is None else commands

    def send_input(self, call: Call, member: ClusterMember) -> list[Command]:
        """Answer the call with Ready, and hold the update and its metrics back until the head asks for them masked."""
        # `d2d` (device to device) asks the members to average among themselves, whereas in a "vertical" cluster the
        # head does the averaging. `model` is set in a compressed cluster.
        if call.d2d or call.model:
            reason = "secure aggregation needs a cluster that is vertical and not compressed"
            return [call.decline(reason, is_empty=True)]
        # `subtotals` pools the evaluation metrics by groups of nodes. A trainer has only its own.
        metrics = SummedMetrics(member.metrics, member.evaluation.subtotals[0] if member.evaluation else {})
        trained_weights = None if call.evaluate == "only" else member.weights
        # `base_digest` identifies the weights from which the training started.
        update = LocalUpdate(call.round_number, member.base_digest, member.examples, metrics)
        self.secure_sum.hold(update, trained_weights, call.weights)
        ready = Ready(call.round_number, call.lineage, member.examples, member.slots)
        # The message is kept for resending until the root of the tree has safely checkpointed this round.
        return [Send(call.head, ready, keep=call.root_round)]

    def metric_commands(self, metrics: Metrics) -> list[Command]:
        """Report nothing, because the node's heartbeats would reveal its training loss."""
        return []
