"""The machines of fog with secure aggregation in each cluster that has trainers (protocol: fog_learning.protocols.tree.secure)."""

from __future__ import annotations

from msgspec.structs import asdict, replace

from fog_common.compat.backports import Self
from fog_common.errors import ConfigError
from fog_common.runtime.machine import Command, Delivered, Event, Joined, Machine, Save
from fog_learning.job.privacy import SMALLEST_GROUP, SecureAggregation
from fog_learning.job.sections import JobFile
from fog_learning.methods.fog.aggregator import Aggregator
from fog_learning.methods.fog.plan import Plan
from fog_learning.methods.fog.root import Root
from fog_learning.methods.fog.trainer import Leaf
from fog_learning.protocols.rounds.closing import Closing
from fog_learning.protocols.secure.channel import SecureClientChannel, SecureServerChannel, without_loss
from fog_learning.protocols.secure.messages import KeyRequest
from fog_learning.protocols.tree.secure import SecureHead, SecureMember


def check_secure(job: JobFile, plan: Plan) -> None:
    """Raise ConfigError for keys of fog that do not go with secure aggregation."""
    lowest = job.given_topology.layers[0].size if job.given_topology.layers else None
    for asked, key, why in (
        (plan.mode == "d2d", "method.mode", "with d2d the neighbours see each other's updates; set vertical, or auto for d2d between cluster heads"),
        (plan.has_blocks, "method.period", "a lost head would repeat its rounds, and two sums of one round reveal an update; remove the key"),
        (plan.deep, "method.deep", "the nodes must begin each round from the same whole model; remove the key"),
        (job.participation, "participation", "sampling nodes leaves too few in each cluster; sample whole clusters with method.clusters"),
        (job.compression and not plan.plain_layers, "compression", "masked updates cannot be compressed; set method.compressed: upper"),
        (lowest and lowest < SMALLEST_GROUP, "topology.layers", f"the lowest clusters need at least {SMALLEST_GROUP} nodes; raise their size"),
    ):
        if asked:
            raise ConfigError(f"{key}: this does not go with privacy.secure_aggregation, because {why}")


def secured(machine: Machine, section: SecureAggregation) -> Machine:
    """Return the secure form of a new machine."""
    if isinstance(machine, Leaf):
        member = SecureMember(**asdict(machine.member), secure=SecureClientChannel(machine.slot, section.bound))
        return SecureLeaf(**asdict(machine) | {"member": member})
    if isinstance(machine, Root | Aggregator):
        head = SecureHead(**asdict(machine.head), secure=SecureServerChannel(section.bound, Closing(machine.head.closing.stragglers)))
        return (SecureRoot if isinstance(machine, Root) else SecureAggregator)(**asdict(machine) | {"head": head})
    return machine


class SecureRoot(Root, kw_only=True):
    head: SecureHead

    def _react(self, event: Event, now: float) -> list[Command]:
        self.head.label = self.ledger.round - 1
        if not self.head.secure.concerns(event):
            return super()._react(event, now)
        return self._after(self.head.handle(event, now), now) if self.phase == "running" and not self.ledger.over else []


class SecureAggregator(Aggregator, kw_only=True):
    head: SecureHead

    def _react(self, event: Event, now: float) -> list[Command]:
        self.head.label = self.saved + 1
        commands = self._after(self.head.handle(event, now), now) if self.head.secure.concerns(event) else super()._react(event, now)
        if isinstance(event, Joined) and event.peer.parent != self.me and self.head.secure.named:  # it has moved, and may still hold shares
            commands += self.head.secure.joined(event.peer.task)
        self.saved = max([self.saved, *(command.label for command in commands if isinstance(command, Save))])
        return commands

    def copied(self) -> Self | None:
        """A masked sum is of no use without the round's weights."""
        return None if self.head.secure.busy else super().copied()


class SecureLeaf(Leaf, kw_only=True):
    member: SecureMember

    def _react(self, event: Event, now: float) -> list[Command]:
        if isinstance(event, Delivered) and isinstance(event.message, KeyRequest) and not self.member.obeys(event.sender, event.message):
            return []
        commands = self.member.secure.handle(event)
        return without_loss(super()._react(event, now)) if commands is None else commands

    def stored(self) -> Self | None:
        lean = super().stored()
        return lean and replace(lean, member=replace(lean.member, secure=SecureClientChannel(self.slot, self.member.secure.bound)))
