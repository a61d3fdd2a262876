"""The verbs about revoked nodes (ADR 35). Pure."""

from __future__ import annotations

from fog_common.config import suggest
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.access_control import NodeRevoked, RevocationList
from fog_coordinator.core import Core


def revoke_node(core: Core, now: float, user: str, name: str) -> NodeRevoked:
    """A repeated revocation changes nothing, and tells whether the broker has confirmed the first."""
    jobs: tuple[str, ...] = ()
    repeated = name in core.revocations
    if not repeated:
        if name == user or name in core.operators:
            raise ConfigError(f"{name!r} is an operator; remove it from `operators:` of the coordinator's configuration, and restart the coordinator")
        if core.registry.get(name) is None and name not in core.registry.records and name not in core.registry.keys:
            raise ConfigError(f"node {name!r}: {suggest(name, [node.node for node in core.registry], 'node')}")
        jobs = tuple(entry.job.id for entry in core.book.live if entry.job.involves(name))
        core.revoke(now, name, user)
    return NodeRevoked(node=name, jobs=jobs, repeated=repeated, barred=core.broker_users.is_confirmed(name) if core.broker_users.managed else None)


def revocation_list(core: Core) -> RevocationList:
    if core.credentials.issuer is None:
        raise Refused("the coordinator cannot sign the list: its configuration has no `ca_key:`")
    serials = core.revocations.serials()
    return RevocationList(
        pem=core.credentials.issuer.revocation_list(serial for own in serials.values() for serial in own),
        nodes=tuple(name for name, own in serials.items() if own),
        unknown=tuple(name for name, own in serials.items() if not own),
    )
