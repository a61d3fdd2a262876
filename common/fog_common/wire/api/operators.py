"""The coordinator's replies about operators."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct


class OperatorInfo(Struct, frozen=True, kw_only=True):
    name: str
    role: str
    """It is empty unless the operator is active."""
    state: Literal["active", "removed", "revoked"]
    """A removed operator is no longer in `operators:` of the coordinator's configuration."""
    revoked_by: str = ""
    last_request_at: float | None = None
    """The Unix time of the last request, or null if none is known. After a restart it may be up to a day too early."""
    certificate_ends_at: float | None = None
    """The Unix time at which the certificate of the last signed request expires, or null if none is known."""


class OperatorList(Struct, frozen=True, kw_only=True):
    operators: tuple[OperatorInfo, ...]
    open: bool
    """The configuration has no `operators:`, so every user whom the broker lets send requests is an admin."""


class RevokedOperator(Struct, frozen=True, kw_only=True):
    """What a revoked operator leaves behind."""

    name: str
    repeated: bool
    """The operator was revoked before."""
    jobs: tuple[str, ...]
    """Its jobs that have not ended. They go on."""
    loops: tuple[str, ...]
    """The models that its loops retrain. These loops begin no new cycle."""
    withdrawn: tuple[str, ...]
    """The nodes whose unused enrolment lines this request has withdrawn."""


class OperatorsRevoked(Struct, frozen=True, kw_only=True):
    operators: tuple[RevokedOperator, ...]
    barred: bool | None
    """Whether the broker has confirmed that it blocks them all. It is null if the coordinator cannot manage the
    broker's users.
    """
    unconfirmed: tuple[str, ...]
    """The serving nodes that are online, but have not yet confirmed that they refuse these operators."""
    unreached: tuple[str, ...]
    """The serving nodes that are offline. They learn of the revocation when they return."""
    old_agents: tuple[str, ...]
    """The nodes that speak another protocol. They learn of the revocation after their upgrade."""
