"""A row of the placement table."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET, Struct, UnsetType

from fog_common.compat.deprecation import warn
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import CheckpointLabel, NonNegativeInt, ShortStr


class Peer(Struct, frozen=True, gc=False):
    """One task of the job as the placement table knows it. The table checks the alphabet of all names at once."""

    task: ShortStr
    role: ShortStr
    slot: CheckpointLabel
    """Number in the job's roster for a task that owns data; -1 for others."""
    node: ShortStr
    site: ShortStr
    tier: ShortStr
    incarnation: NonNegativeInt = 0
    """Incarnation of the worker that runs the task; 0 = placed, but the worker is not ready. Messages of another one are refused."""
    since: NonNegativeInt = 0
    """View in which this instance of the task was placed."""
    parent: ShortStr = ""
    """Task id of the aggregator above this task; '' for the root."""
    layer: NonNegativeInt = 0
    """Layer of an inner task of the tree, counted from the data: 1 aggregates tasks with data; 0 for all other tasks."""
    link: NodeLink = NodeLink()
    """Link of its node, measured when this instance went live. Tasks with data can count on it only if it is slow, or in a job whose rows move."""
    examples: NonNegativeInt = 0
    """Training rows of its slot, as its node told before the job began; 0: unknown."""
    model: ShortStr | UnsetType = UNSET
    """Group of the job's section `models` to which its slot belongs; UNSET: the task has the job's model."""

    @property
    def live(self) -> bool:
        return self.incarnation > 0

    @property
    def bytes_s(self) -> float:
        warn("Peer.bytes_s", "Peer.link.bandwidth_bytes_s")
        return self.link.bandwidth_bytes_s or 0.0

    @property
    def rtt_s(self) -> float:
        warn("Peer.rtt_s", "Peer.link.rtt_s")
        return self.link.rtt_s or 0.0

    @property
    def byte_j(self) -> float:
        warn("Peer.byte_j", "Peer.link.byte_j")
        return self.link.byte_j or 0.0


def model_groups_on(tasks: Iterable[Peer], node: str) -> list[str]:
    """The groups whose models a node needs; '' for the job's model, which also a node without a task needs."""
    return sorted({peer.model or "" for peer in tasks if peer.node == node}) or [""]
