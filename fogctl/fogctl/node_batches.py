"""Plans the commands of `fogctl node` that act on many nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
from msgspec import UNSET

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.ids import validate_id
from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.fleet import NodeList, NodeSummary
from fog_common.wire.api.requests import DrainNode, ListNodes, ReadNode, SetNode
from fog_common.wire.api.states import ONLINE
from fog_common.wire.text import format_list, group_nodes_by_text
from fogctl.batch import Batch
from fogctl.selection import is_pattern, matching_nodes
from fogctl.show.output import Output

if TYPE_CHECKING:
    from foglearn.client import Client


def require_nodes(arguments: Sequence[str], on: Sequence[str]) -> None:
    if not arguments and not on:
        raise ConfigError("name one or more nodes, or select them with a quoted pattern such as 'pi-*' or with --on")


def _plan_nodes(
    out: Output,
    arguments: Sequence[str],
    on: Sequence[str],
    nodes: Sequence[NodeSummary],
    plan_node: Callable[[Batch, str, NodeSummary | None], None],
) -> Batch:
    """Call `plan_node` for each chosen name but the revoked ones, with the node or with None if it is unknown."""
    batch = Batch(out, "node", by_selector=bool(on) or not arguments or any(map(is_pattern, arguments)))
    by_name = {node.node: node for node in nodes}
    names = [node.node for node in matching_nodes(arguments, on, nodes)] if batch.by_selector else arguments
    for name in names:
        node = by_name.get(name)
        try:
            if node is not None and node.revoked:
                batch.leave(name, "it is revoked")
            else:
                plan_node(batch, name, node)
        except ConfigError as error:
            batch.fail(name, error)
    return batch


def _unknown_node_error(name: str, nodes: Sequence[NodeSummary]) -> ConfigError:
    return ConfigError(config.unknown_name_message(name, [node.node for node in nodes], "node"))


def plan_drain(
    out: Output, arguments: Sequence[str], on: Sequence[str], nodes: Sequence[NodeSummary], undo: bool
) -> Batch:
    def plan_node(batch: Batch, name: str, node: NodeSummary | None) -> None:
        if node is None:
            raise _unknown_node_error(name, nodes)
        if undo:
            batch.plan(name, "would take tasks again" if node.draining else "is not drained")
        elif node.draining:
            batch.plan(name, "is draining already")
        else:
            batch.plan(name, "would be drained" + (f"; it works for {format_list(node.jobs)}" if node.jobs else ""))

    return _plan_nodes(out, arguments, on, nodes, plan_node)


def drain_together(client: Client, names: Sequence[str], known_nodes: Sequence[NodeSummary]) -> None:
    """Drain the named nodes in one step, so that no task moves from one of them to another."""
    chosen = set(names)
    nodes = [node for node in known_nodes if node.node in chosen and not node.revoked]
    if len(nodes) < 2:
        return
    first, *others = (node.node for node in nodes)
    with suppress(ConfigError):  # a node has been removed meanwhile, which the caller finds out itself
        client.ask(DrainNode(first, others=tuple(others)))


def _check_settings(settings: SetNode) -> None:
    """Raise ConfigError for settings that would be refused for every node, or that change nothing."""
    if settings == SetNode(settings.node):
        raise ConfigError("nothing to set: give --tier, --site, --right, --no-right, --label, --no-label or --link")
    config.convert(msgspec.to_builtins(settings), SetNode)
    config.convert({"tier": settings.tier or "edge", "site": settings.site or "home"}, NodeRecord)
    both = ({*settings.rights} & {*settings.without}) | (
        {*(settings.labels or ())} & {*(settings.without_labels or ())}
    )
    if both:
        raise ConfigError(f"{min(both)} is both given and taken away; choose one")


def plan_set(
    out: Output,
    client: Client,
    arguments: Sequence[str],
    on: Sequence[str],
    settings: SetNode,
) -> Batch:
    """Plan to give each node the settings, whose field `node` is ignored. A selector admits no node."""
    _check_settings(settings)
    nodes = client.ask(ListNodes()).nodes
    makes_record = bool(settings.tier and settings.site)
    changes_record = bool(settings.tier or settings.site or settings.rights or settings.without)

    def plan_node(batch: Batch, name: str, node: NodeSummary | None) -> None:
        if node is None:  # it may have a record all the same, which only the coordinator knows
            batch.plan(validate_id(name, "node"), f"would get {_changes_text(settings, None)}; it has never connected")
        elif batch.by_selector and not node.admitted:
            batch.leave(name, "it is not admitted; see `fogctl node admit`")
        elif changes_record and not makes_record and client.ask(ReadNode(name)).rights is None:
            raise ConfigError("it has no record yet: pass both --tier and --site")
        else:
            batch.plan(name, f"would get {_changes_text(settings, node)}")

    return _plan_nodes(out, arguments, on, nodes, plan_node)


def _changes_text(settings: SetNode, node: NodeSummary | None) -> str:
    def replacing(new_value: str, old_value: str | None) -> str:
        return new_value if old_value in (None, new_value) else f"{new_value} (now {old_value})"

    labels = node.labels if node is not None else {}
    changes = []
    if settings.tier:
        changes.append(f"tier {replacing(settings.tier, node.tier if node else None)}")
    if settings.site:
        changes.append(f"site {replacing(settings.site, node.site if node else None)}")
    changes += [f"the right {right}" for right in settings.rights]
    changes += [f"no right {right}" for right in settings.without]
    changes += [f"label {key}={replacing(value, labels.get(key))}" for key, value in (settings.labels or {}).items()]
    changes += [f"no label {key}" for key in settings.without_labels or ()]
    if settings.link:
        changes.append(f"link {settings.link}")
    return ", ".join(changes)


def plan_admission(out: Output, arguments: Sequence[str], on: Sequence[str], fleet: NodeList) -> Batch:
    """Plan to admit the nodes that have a valid certificate and no record, with the tier and site that they claim."""

    def plan_node(batch: Batch, name: str, node: NodeSummary | None) -> None:
        if name in (fleet.blocked or ()):
            batch.leave(name, "it was revoked, and the broker still blocks it")
        elif node is None:
            raise _unknown_node_error(name, fleet.nodes)
        elif node.admitted:
            if not batch.by_selector:
                batch.skip(name, "it is admitted already")
        elif node.certificate_ends_at is None:
            batch.leave(name, f"it shows no certificate of this fleet; see `fogctl node show {name}`")
        elif node.certificate_ends_at <= fleet.now:
            batch.leave(name, f"its certificate has expired; `fogctl enroll {name} --replace` gives it a new one")
        else:
            rights = ", ".join(NodeRecord(node.tier, node.site).effective_rights)
            state = "" if node.state == ONLINE else f"; {node.state}"
            batch.plan(name, f"claims tier {node.tier}, site {node.site}; would get {rights}{state}")

    batch = _plan_nodes(out, arguments, on, fleet.nodes, plan_node)
    planned = set(batch.planned)
    claims = ((node.node, f"tier {node.tier}") for node in fleet.nodes if node.node in planned)
    if planned:
        batch.remarks = [*group_nodes_by_text(claims, max_names=8), _revocations_text(fleet)]
    return batch


def _revocations_text(fleet: NodeList) -> str:
    """Say what is still known of the revocations in a lost journal."""
    if fleet.blocked is UNSET:
        known = "The coordinator cannot read earlier revocations from the broker."
    elif fleet.blocked:
        known = f"The broker still blocks {format_list(fleet.blocked, 20)}."
    else:
        known = "The broker knows of no earlier revocation."
    return f"{known} If a node in this list was lost or stolen, use `fogctl node revoke` on it."
