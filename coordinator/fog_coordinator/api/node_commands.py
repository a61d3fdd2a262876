"""The verbs that change a node: drain, remove, set and revoke (ADR 35), and the list of revoked certificates. Pure."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.ids import checked_id
from fog_common.wire.api.access_control import MOST_LABELS, RIGHTS, NodeRecord, NodeRevoked, NodeSet, RevocationList
from fog_common.wire.api.fleet import Drained
from fog_common.wire.api.requests import DrainNode, SetNode
from fog_common.wire.api.states import OFFLINE
from fog_coordinator.api.nodes import named_node, tasks_on
from fog_coordinator.core import Core


def drain(core: Core, now: float, question: DrainNode) -> Drained:
    node = named_node(core, question.node)
    if node.drain == question.undo:
        core.drain(now, node, question.undo)
    return Drained(node=node.node, state=node.state, moving=() if question.undo else tuple(tasks_on(core, node.node)))


def remove(core: Core, now: float, name: str) -> None:
    """A node that has only a record, or only a line of `fogctl enroll`, can be removed, too."""
    node = core.registry.get(name) if name in core.registry.records or name in core.enrolments else named_node(core, name)
    if node is not None and node.state != OFFLINE:
        raise Refused(f"{name} {'is' if node.online else 'may still be'} online; stop its agent, and remove it once it is shown as offline")
    for job in (entry.job for entry in core.book.live if not entry.job.serves):
        if name in job.roster or any(name in (seat.node, seat.fetch) for seat in job.seats):
            raise Refused(f"{name} has a task of {job.id}, which is {job.state.replace('_', ' ')}; remove it when that job has ended")
    core.enrolments.withdraw(name)
    core.remove_node(now, name)


def set_record(core: Core, now: float, user: str, question: SetNode) -> NodeSet:
    """The record with what the question names; the rest stays, and rights that nobody named follow the tier."""
    name, old = checked_id(question.node, "node"), core.registry.records.get(question.node)
    if name == user or name in core.operators:
        raise ConfigError(f"node {name!r} is the user of an operator; a node needs a name of its own")
    if why := core.revocations.refusal(name):
        raise Refused(why)
    labels, node = _labels(core, name, question), core.registry.get(name)
    if question.link is not UNSET:
        node = named_node(core, name)
    if old is None and (labels is not None or question.link) and not (question.tier or question.site or question.rights or question.without):
        node = named_node(core, name)
        _set_beside_record(core, now, question, labels)
        rights = tuple(right for right in RIGHTS if core.registry.records.open and right != "infer")  # that one always needs a record
        return NodeSet(node=name, tier=node.profile.tier, site=node.profile.site, rights=rights, seen=True, labels=node.labels)
    lacking = [key for key in ("tier", "site") if not getattr(question, key)] if old is None else []
    if lacking:
        raise ConfigError(f"node {name!r} has no record yet: pass {' and '.join(f'--{key}' for key in lacking)}, too")
    if both := sorted({*question.rights} & {*question.without}):
        raise ConfigError(f"rights: {both[0]} is both granted and taken away; choose one")
    tier, site = question.tier or (old.tier if old else ""), question.site or (old.site if old else "")
    record = config.convert({"tier": tier, "site": site, "rights": old.rights if old else None, "device": bool(old and old.device)}, NodeRecord)
    if question.rights or question.without:
        kept = {*record.allowed, *question.rights} - {*question.without}
        record = replace(record, rights=tuple(right for right in RIGHTS if right in kept))
    if record != old:
        core.admit(now, name, record)
    _set_beside_record(core, now, question, labels)
    shown = node.labels if node is not None else core.registry.records.labels(name)
    return NodeSet(node=name, tier=record.tier, site=record.site, rights=record.allowed, seen=node is not None, labels=shown)


def _set_beside_record(core: Core, now: float, question: SetNode, labels: dict[str, str] | None) -> None:
    """Set what neither admits a node nor changes its rights."""
    if labels is not None:
        core.label(now, question.node, labels)
    if question.link is not UNSET:
        core.set_metered(now, named_node(core, question.node), question.link == "metered")


def _labels(core: Core, name: str, question: SetNode) -> dict[str, str] | None:
    """The operators' labels of the node after the question; None if it names none."""
    added, removed = question.labels or {}, set(question.without_labels or ())
    if both := sorted(added.keys() & removed):
        raise ConfigError(f"labels: {both[0]} is both set and removed; choose one")
    if odd := [key for key, value in added.items() if not value.isprintable()]:
        raise ConfigError(f"labels.{odd[0]}: expected printable characters on one line")
    labels = {key: value for key, value in (core.registry.records.labels(name) | added).items() if key not in removed}
    if len(labels) > MOST_LABELS:
        raise ConfigError(f"labels: {name} would have {len(labels)}, and the limit is {MOST_LABELS}; remove some with --no-label")
    return labels if added or removed else None


def revoke_node(core: Core, now: float, user: str, name: str) -> NodeRevoked:
    """A repeated revocation changes nothing, and tells whether the broker has confirmed the first."""
    jobs: tuple[str, ...] = ()
    repeated = name in core.revocations
    if not repeated:
        if name == user or name in core.operators:
            raise ConfigError(f"{name!r} is an operator; remove it from `operators:` of the coordinator's configuration, and restart the coordinator")
        if name not in core.registry.records and name not in core.registry.keys:
            named_node(core, name)  # ConfigError if it was never seen either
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
