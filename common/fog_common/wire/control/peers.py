"""Defines `Peer`, one row of the placement table in which the coordinator says where a job's tasks run.

Tasks form an aggregation tree, and learn of each other from this table.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET, Struct, UnsetType

from fog_common.wire.facts import NodeLink
from fog_common.wire.types import NonNegativeInt, OptionalSlot, ShortStr


class Peer(Struct, frozen=True, gc=False):
    """One task of a job, as the placement table describes it. Its names are validated by the table, not here."""

    task: ShortStr
    role: ShortStr
    slot: OptionalSlot
    """The number of the task's part of the training data, or -1 for a task without data."""
    node: ShortStr
    site: ShortStr
    tier: ShortStr
    """The kind of node: `thing` (a small IoT device), `edge`, `fog` or `cloud`."""
    incarnation: NonNegativeInt = 0
    """The sequence number of the worker process that runs the task. Messages from any other incarnation are refused. It
    is 0 if the task is placed but its worker is not ready.
    """
    since: NonNegativeInt = 0
    """The version of the table in which this instance of the task (its current run on this node) began."""
    parent: ShortStr = ""
    """The id of the aggregator above this task. It is empty for the root."""
    layer: NonNegativeInt = 0
    """The layer of an inner task of the tree, where layer 1 aggregates the tasks with data. It is 0 for all other
    tasks.
    """
    link: NodeLink = NodeLink()
    """The node's link to its MQTT broker, as measured when this instance's worker became ready.

    It takes more bytes than the rest of the row, so for a task with data the coordinator may leave it empty. It is kept
    if the link is slow, because other tasks then allow the node more time, or if the job moves training examples
    between nodes.
    """
    examples: NonNegativeInt = 0
    """The number of training examples in the slot, as its node reported them before the job began, or 0 if unknown."""
    model: ShortStr | UnsetType = UNSET
    """In a job whose nodes train different architectures, the slot's model group, which is a key of the job's `models`
    section. It is unset if the task uses the job's main model.
    """

    @property
    def live(self) -> bool:
        return self.incarnation > 0


def model_groups_on(tasks: Iterable[Peer], node: str) -> list[str]:
    """Return the model groups that a node needs.

    The empty string stands for the job's main model, which a node without a task needs too.
    """
    return sorted({peer.model or "" for peer in tasks if peer.node == node}) or [""]
