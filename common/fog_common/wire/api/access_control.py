"""The types for access control: the rights of nodes, the roles of operators, and the audit log.

The coordinator enforces both: a node's rights decide which of a job's tasks it may run, and an operator's role decides
which requests that person may send.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Literal, get_args

from msgspec import Meta, Struct

from fog_common.ids import TIERS, Id
from fog_common.wire.types import StrictStruct, Tier

Right = Literal[
    "aggregate",  # run a job's server, and any other task without data
    "head",  # be a cluster head, which aggregates the updates of a group of nodes
    "hold_copies",  # hold replicas of the checkpoints of other nodes' tasks
    "see_samples",  # receive samples, activations or labels of other nodes, and hold replicas of tasks that do
    "infer",  # send requests to served models as plain MQTT messages
]
RIGHTS: Final[tuple[Right, ...]] = get_args(Right)
DEFAULT_RIGHTS_BY_TIER: Final[Mapping[str, tuple[Right, ...]]] = {
    **dict.fromkeys(TIERS, ("aggregate", "head", "hold_copies", "see_samples")),
    "thing": ("hold_copies",),
    "edge": ("head", "hold_copies"),
}
"""The rights of a node whose `NodeRecord` does not list any."""

OperatorRole = Literal["read", "submit", "admin"]
OPERATOR_ROLES: Final[tuple[OperatorRole, ...]] = get_args(OperatorRole)
"""The roles in ascending order, each of which includes the one before. `read` sees everything, including results.
`submit` may also submit jobs and end its own, and `admin` may do anything.
"""


MAX_LABELS: Final = 64
NodeLabels = Annotated[
    dict[Id, Annotated[str, Meta(max_length=64, description="text of at most 64 characters")]],
    Meta(max_length=MAX_LABELS),
]


class NodeRecord(StrictStruct):
    """An operator's record of an admitted node. It overrides what the node's agent announces."""

    tier: Tier
    """The node's tier. It overrides the tier that the agent announces."""
    site: Id
    """The node's site. The agent's `site` must be the same, or the node receives nothing from the coordinator."""
    rights: tuple[Right, ...] | None = None
    """What the node may do, besides training on its own data. With `aggregate` it may run a job's server and any other
    task without data, with `head` it may be a cluster head, and with `hold_copies` it may hold replicas of checkpoints.
    With `see_samples` it may receive samples, activations or labels of other nodes, and hold replicas of tasks that do.
    With `infer` it may send requests to served models as plain MQTT messages.

    Without this key, the tier decides: `thing` has `hold_copies`, `edge` also has `head`, and `fog` and `cloud` have
    every right except `infer`. A device has only `infer`.
    """
    device: bool = False
    """Set this for a device: a user that runs no agent and only sends requests to served models. It is never given
    tasks.
    """

    @property
    def effective_rights(self) -> tuple[Right, ...]:
        if self.rights is not None:
            return self.rights
        return ("infer",) if self.device else DEFAULT_RIGHTS_BY_TIER[self.tier]


class NodeUpdated(Struct, frozen=True, kw_only=True):
    """The record of a node after the command `node.set` has changed it."""

    node: str
    tier: str
    site: str
    rights: tuple[str, ...]
    seen: bool
    """Whether the node has ever contacted the coordinator."""
    labels: dict[str, str] = {}
    """The agent's labels, overridden by those that operators have set."""


class NodeRevoked(Struct, frozen=True, kw_only=True):
    """The reply to `node.revoke`, which bans a node from the fleet."""

    node: str
    jobs: tuple[str, ...]
    """The jobs in which the node took part."""
    repeated: bool
    """The node was revoked before."""
    barred: bool | None
    """Whether the broker has confirmed that it blocks the node. It is null if the coordinator cannot manage the
    broker's users.
    """
    on_disk: tuple[str, ...] = ()
    """What is gone with its disk, in words: tests of confirmed faults, recordings, and other evidence."""


class RevocationList(Struct, frozen=True, kw_only=True):
    pem: str
    """A certificate revocation list (CRL) of the fleet's CA."""
    nodes: tuple[str, ...]
    """The revoked names whose certificates are in the list."""
    unknown: tuple[str, ...]
    """The revoked names for which the coordinator knows no certificate."""


class AuditEntry(Struct, frozen=True):
    """A request that changed something or was refused. `verb` is its command."""

    number: int
    at: float
    """The time of the request."""
    user: str
    verb: str
    what: str
    """The job or node and the options, such as 'digits keep'."""
    outcome: str
    """'done', or the error."""
    times: int = 1
    """The number of refusals, looks at examples, or labels in this entry, into which like ones are merged."""


class AuditLog(Struct, frozen=True, kw_only=True):
    now: float
    entries: tuple[AuditEntry, ...]
    """The oldest first."""
