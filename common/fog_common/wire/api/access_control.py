"""What operators say of nodes and of each other: the record of a node, the role of an operator, the audit log."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Literal, get_args

from msgspec import Meta, Struct

from fog_common.ids import TIERS, Id
from fog_common.wire.types import Tier

Right = Literal[
    "aggregate",  # run tasks that combine what others send for the whole job: its server, and every other task without data
    "head",  # head clusters in a job's tree
    "hold_copies",  # keep copies of the Saves of other nodes' tasks
    "see_samples",  # run tasks that get samples, activations or labels of other nodes, and keep copies of their Saves; get rows that move
    "infer",  # ask served models by plain messages
]
RIGHTS: Final[tuple[Right, ...]] = get_args(Right)
DEFAULT_RIGHTS_BY_TIER: Final[Mapping[str, tuple[Right, ...]]] = {
    **dict.fromkeys(TIERS, ("aggregate", "head", "hold_copies", "see_samples")),
    "thing": ("hold_copies",),
    "edge": ("head", "hold_copies"),
}
"""Rights of a node whose record names none."""

OperatorRole = Literal["read", "submit", "admin"]
OPERATOR_ROLES: Final[tuple[OperatorRole, ...]] = get_args(OperatorRole)
"""read: see everything, results too; submit: also submit jobs, and end one's own; admin: all. Each may do what the one before it may."""


MAX_LABELS: Final = 64
NodeLabels = Annotated[
    dict[Id, Annotated[str, Meta(max_length=64, description="text of at most 64 characters")]],
    Meta(max_length=MAX_LABELS),
]


class NodeRecord(Struct, frozen=True, forbid_unknown_fields=True):
    """A node as an operator admits it. What its agent announces of these things does not count."""

    tier: Tier
    """The node's tier. It overrides the tier that the agent announces."""
    site: Id
    """The node's site. The agent's `site` must be the same, or the node receives nothing from the coordinator."""
    rights: tuple[Right, ...] | None = None
    """What the node may do, besides training on its own data. With `aggregate` it may run a job's server and any other task without data, with
    `head` it may be a cluster head, and with `hold_copies` it may hold replicas of checkpoints. With `see_samples` it may receive samples,
    activations or labels of other nodes, and hold replicas of tasks that do. With `infer` it may send requests to served models as plain MQTT
    messages.

    If this is `null`, the tier decides: `thing` has `hold_copies`, `edge` also has `head`, and `fog` and `cloud` have every right except `infer`.
    A device has only `infer`.
    """
    device: bool = False
    """Set this for a device: a user that runs no agent and only sends requests to served models. It is never given tasks."""

    @property
    def effective_rights(self) -> tuple[Right, ...]:
        if self.rights is not None:
            return self.rights
        return ("infer",) if self.device else DEFAULT_RIGHTS_BY_TIER[self.tier]


class NodeUpdated(Struct, frozen=True, kw_only=True):
    """The record of a node after `node.set`."""

    node: str
    tier: str
    site: str
    rights: tuple[str, ...]
    seen: bool
    """Whether the coordinator has heard of the node."""
    labels: dict[str, str] = {}
    """Those of its agent, and those of operators over them."""


class NodeRevoked(Struct, frozen=True, kw_only=True):
    node: str
    jobs: tuple[str, ...]
    """Jobs in which the node had a part."""
    repeated: bool
    """The node was revoked before."""
    barred: bool | None
    """Whether the broker has confirmed that it bars the node; None: the coordinator cannot change the broker's users."""


class RevocationList(Struct, frozen=True, kw_only=True):
    pem: str
    """A certificate revocation list (CRL) of the fleet's CA."""
    nodes: tuple[str, ...]
    """Revoked names with a certificate in it."""
    unknown: tuple[str, ...]
    """Revoked names of which the coordinator knows no certificate."""


class AuditEntry(Struct, frozen=True):
    """A request that changed something, or was refused."""

    number: int
    at: float
    user: str
    verb: str
    what: str
    """The job or node, and how: 'digits keep'."""
    outcome: str
    """'done', or the error."""
    times: int = 1
    """Refusals of one user and verb within an hour are one entry."""


class AuditLog(Struct, frozen=True, kw_only=True):
    now: float
    entries: tuple[AuditEntry, ...]
    """The oldest first."""
