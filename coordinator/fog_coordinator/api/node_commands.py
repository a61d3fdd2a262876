"""The coordinator's handlers for requests to enrol, drain, remove, configure and revoke a node (ADR 35).

A node's *record* is what operators have set for it: its tier, its site and its rights, such as the right to aggregate.
A request grants the rights in `rights` and withdraws those in `without`. An *open fleet* accepts nodes that have no
record. This module also builds the certificate revocation list.
"""

from __future__ import annotations

from itertools import chain

from msgspec import UNSET
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.identity.interfaces import CertificateHolder
from fog_common.ids import validate_id
from fog_common.wire.api.access_control import MAX_LABELS, RIGHTS, NodeRecord, NodeRevoked, NodeUpdated, RevocationList
from fog_common.wire.api.enrolment import EnrolmentTokenList
from fog_common.wire.api.fleet import NodeDrained
from fog_common.wire.api.requests import DrainNode, EnrolNodes, SetNode
from fog_common.wire.api.states import OFFLINE
from fog_coordinator.api.nodes import movable_tasks_on, require_node
from fog_coordinator.core import Core


def drain(core: Core, now: float, request: DrainNode) -> NodeDrained:
    """Begin to move the jobs' tasks off the nodes or, with `request.undo`, let them take tasks again.

    The reply is about `request.node`. If one of the names is unknown, nothing changes.
    """
    node = require_node(core, request.node)
    others = [require_node(core, name) for name in request.others or ()]
    should_drain = not request.undo
    if should_drain and (outdated := next((each for each in (node, *others) if each.needs_upgrade), None)):
        raise Refused(f"{outdated.node} cannot hand over its work: it {outdated.upgrade_advice}")
    for changed_node in (node, *others):
        if changed_node.drain != should_drain:
            core.drain(now, changed_node, request.undo)
    return NodeDrained(
        node=node.node, state=node.shown_state, moving=() if request.undo else tuple(movable_tasks_on(core, node.node))
    )


def remove(core: Core, now: float, name: str) -> None:
    """Forget an offline node. This also works for a name that has only a record or an enrolment token.

    It is refused while a training job needs the node for its data (the job's `roster`), a task or a checkpoint.
    """
    has_record_or_token = name in core.node_table.records or name in core.enrolments
    node = core.node_table.get(name) if has_record_or_token else require_node(core, name)
    if node is not None and node.state != OFFLINE:
        raise Refused(
            f"{name} {'is' if node.online else 'may still be'} online; "
            "stop its agent, and remove it once it is shown as offline"
        )
    for job in (job for job in core.live_jobs if not job.serves):
        if name in job.roster or any(
            name in (assignment.node, assignment.checkpoint_source) for assignment in job.assignments
        ):
            raise Refused(
                f"{name} has a task of {job.id}, which is {job.state_words}; remove it when that job has ended"
            )
    core.enrolments.withdraw_token(name)
    core.lost_disks.on_departure(now, name)
    core.fleet_state.effects.write(*core.node_table.remove(name))


def enrol(core: Core, now: float, operator: CertificateHolder | None, request: EnrolNodes) -> EnrolmentTokenList:
    """Issue the tokens, and say what lies on the disk of each node that is known already."""
    reply = core.enrolments.enrol(now, operator, request)
    tokens = (replace(each, on_disk=core.lost_disks.on_disk_of(now, each.node)) for each in reply.tickets)
    return replace(reply, tickets=tuple(tokens))


def set_record(core: Core, now: float, user: str, request: SetNode) -> NodeUpdated:
    """Change the fields of the node's record that the request names, and keep the rest.

    Rights that nobody has set explicitly follow the tier. `request.link` says whether the node's network connection is
    metered, that is, charged by volume. The reply's `seen` says whether the node has ever contacted the coordinator.
    """
    name = validate_id(request.node, "node")
    old_record = core.node_table.records.get(request.node)
    if name == user or name in core.operators:
        raise ConfigError(f"node {name!r} is the user of an operator; a node needs a name of its own")
    if reason := core.revocations.refusal(name):
        raise Refused(reason)
    labels = _updated_labels(core, name, request)
    node = core.node_table.get(name)
    if request.link is not UNSET:
        node = require_node(core, name)
    sets_labels_or_link = labels is not None or request.link
    sets_record_fields = request.tier or request.site or request.rights or request.without
    # Labels and the metered flag alone can be set on a known node without giving it a record.
    if old_record is None and sets_labels_or_link and not sets_record_fields:
        node = require_node(core, name)
        _set_labels_and_link(core, now, request, labels)
        # The right "infer", to send inference requests, always needs a record.
        rights = tuple(right for right in RIGHTS if core.node_table.records.is_open_fleet and right != "infer")
        return NodeUpdated(
            node=name, tier=node.profile.tier, site=node.profile.site, rights=rights, seen=True, labels=node.labels
        )
    if old_record is None and (missing_keys := [key for key in ("tier", "site") if not getattr(request, key)]):
        raise ConfigError(
            f"node {name!r} has no record yet: pass {' and '.join(f'--{key}' for key in missing_keys)}, too"
        )
    if conflicting := sorted({*request.rights} & {*request.without}):
        raise ConfigError(f"rights: {conflicting[0]} is both granted and taken away; choose one")
    tier = request.tier or (old_record.tier if old_record else "")
    site = request.site or (old_record.site if old_record else "")
    kept = {"rights": old_record.rights, "device": old_record.device} if old_record else {}
    record = config.convert({"tier": tier, "site": site, **kept}, NodeRecord)
    if request.rights or request.without:
        granted_rights = {*record.effective_rights, *request.rights} - {*request.without}
        record = replace(record, rights=tuple(right for right in RIGHTS if right in granted_rights))
    if record != old_record:
        core.admit_node(now, name, record)  # stores the record
    _set_labels_and_link(core, now, request, labels)
    return NodeUpdated(
        node=name,
        tier=record.tier,
        site=record.site,
        rights=record.effective_rights,
        seen=node is not None,
        labels=node.labels if node else core.node_table.records.labels(name),
    )


def _set_labels_and_link(core: Core, now: float, request: SetNode, labels: dict[str, str] | None) -> None:
    """Apply the request's labels and metered flag, which neither create a record nor change the node's rights."""
    if labels is not None:
        core.set_labels(now, request.node, labels)
    if request.link is not UNSET:
        core.set_metered(now, require_node(core, request.node), request.link == "metered")


def _updated_labels(core: Core, name: str, request: SetNode) -> dict[str, str] | None:
    """Return the labels that operators will have set on the node after the request, or None if it names none."""
    added = request.labels or {}
    removed = set(request.without_labels or ())
    if conflicting := sorted(added.keys() & removed):
        raise ConfigError(f"labels: {conflicting[0]} is both set and removed; choose one")
    if unprintable_keys := [key for key, value in added.items() if not value.isprintable()]:
        raise ConfigError(f"labels.{unprintable_keys[0]}: expected printable characters on one line")
    labels = {key: value for key, value in (core.node_table.records.labels(name) | added).items() if key not in removed}
    if len(labels) > MAX_LABELS:
        raise ConfigError(
            f"labels: {name} would have {len(labels)}, and the limit is {MAX_LABELS}; remove some with --no-label"
        )
    return labels if added or removed else None


def revoke_node(core: Core, now: float, user: str, name: str) -> NodeRevoked:
    """Revoke a node's name for good. A repetition changes nothing.

    The reply's `barred` says whether the broker has confirmed that it blocks the node. It is None unless the
    coordinator manages the broker's users.
    """
    jobs: tuple[str, ...] = ()
    repeated = name in core.revocations
    if not repeated:
        if name == user or name in core.operators:
            raise ConfigError(f"{name!r} is an operator; use `fogctl operator revoke {name}`")
        if name not in core.node_table.records and name not in core.node_table.public_keys:
            require_node(core, name)  # ConfigError if it was never seen either
        jobs = tuple(job.id for job in core.live_jobs if job.involves(name))
        if core.disk_status.writable:
            core.revoke(now, name, user)
        else:
            core.take_over_revocations(now, nodes={name: user})
    if name in core.revocations.unstored:
        raise core.disk_status.unstored_revocation_error([name])
    return NodeRevoked(
        node=name,
        jobs=jobs,
        repeated=repeated,
        on_disk=core.lost_disks.on_disk_of(now, name),
        barred=core.broker_users.is_confirmed(name) if core.broker_users.managed else None,
    )


def revocation_list(core: Core) -> RevocationList:
    """Return the signed certificate revocation list. Raise Refused if the coordinator lacks the CA's key.

    `unknown` names the revoked nodes of which no certificate is known.
    """
    if core.credentials.issuer is None:
        raise Refused("the coordinator cannot sign the list: its configuration has no `ca_key:`")
    serials = core.revocations.revoked_serials()
    return RevocationList(
        pem=core.credentials.issuer.revocation_list(chain.from_iterable(serials.values())),
        nodes=tuple(name for name, node_serials in serials.items() if node_serials),
        unknown=tuple(name for name, node_serials in serials.items() if not node_serials),
    )
