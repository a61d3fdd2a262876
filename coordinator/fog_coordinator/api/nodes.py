"""Nodes as a person reads them. Pure; changes nothing."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.api.fleet import NodeDetails, NodeSummary, WorkerShown
from fog_common.wire.api.states import OFFLINE
from fog_common.wire.clocks import AGREE_S, lead_text
from fog_common.wire.versions import cannot_seal
from fog_coordinator.api.serving_status import provider_shown
from fog_coordinator.core import Core
from fog_coordinator.placement.disk_space import free_disk_bytes
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.nodes.node import Node


def node_summary(core: Core, now: float, node: Node) -> NodeSummary:
    profile = node.profile
    return NodeSummary(
        node=node.node,
        state=node.state,
        since=node.since,
        tier=profile.tier,
        site=profile.site,
        draining=node.leaving,
        stopped=node.stopped,
        revoked=node.revoked,
        jobs=tuple(entry.job.id for entry in core.book.live if entry.job.involves(node.node)),
        cores=profile.cores,
        memory_bytes=profile.memory_bytes,
        memory_free_bytes=profile.memory_free_bytes,
        torch=profile.torch,
        onnx=profile.onnx,
        datasets=profile.datasets,
        version=profile.version,
        labels=node.labels,
        disk_free_bytes=free_disk_bytes(node),
        certificate_ends_at=node.holder.expires_at if node.holder is not None else None,
        note="; ".join(
            filter(None, [_note(core, now, node), *node_troubles(core, now, node), _clock(core, node), core.senders.trouble(now, node.node)])
        ),
    )


def node_troubles(core: Core, now: float, node: Node) -> list[str]:
    too_old = cannot_seal(node.profile.version) if core.credentials.seals and not node.shut else None
    return [*filter(None, [too_old]), *node.troubles(now), *core.enrolments.troubles(now, node)]


def clock_lead_s(core: Core, node: Node) -> float | None:
    """Seconds by which the node's wall clock is ahead of the coordinator's; None if that is unknown."""
    return node.clock_offset_s - core.wall.offset_s if node.online and node.clock_offset_s is not None else None


def _clock(core: Core, node: Node) -> str | None:
    lead_s = clock_lead_s(core, node) or 0.0
    return f"its clock is {lead_text(lead_s)} the coordinator's (see `fogctl doctor`)" if abs(lead_s) > AGREE_S else None


def node_details(core: Core, now: float, node: Node) -> NodeDetails:
    workers = tuple(
        WorkerShown(
            job=worker.job,
            phase=worker.phase,
            incarnation=worker.incarnation,
            view=worker.view,
            problems=worker.problems,
            tasks=tuple(state.task for state in worker.tasks if state.since),
            gauges=worker.gauges,
            counters=worker.counters,
            provider=provider,
            provider_note=why,
        )
        for worker in node.workers.values()
        for provider, why in [provider_shown(next((task.serving for task in worker.tasks if task.serving is not None), None))]
    )
    return NodeDetails(
        **msgspec.structs.asdict(node_summary(core, now, node)),
        now=now,
        profile=node.profile,
        workers=workers,
        gauges=node.gauges,
        counters=node.counters,
        energy_j=node.energy_j,
        ledgers=node.ledgers,
        link=node.link,
        rights=node.record.allowed if node.record is not None else None,
    )


def named_node(core: Core, name: str) -> Node:
    node = core.registry.get(name)
    if node is None:
        raise ConfigError(f"node {name!r}: {config.suggest(name, [node.node for node in core.registry], 'node')}")
    return node


def tasks_on(core: Core, name: str) -> list[str]:
    """'server of digits': movable tasks that are placed there."""
    return _tasks(core, name, lambda seat: seat.movable and (seat.node == name or (seat.fetch == name and not seat.fetched)))


def ago(now: float, since: float) -> str:
    """' for 12 s', for a person; '' below one second."""
    seconds = max(0.0, now - since)
    if seconds < 1:
        return ""
    if seconds < 120:
        return f" for {seconds:.0f} s"
    return f" for {seconds / 60:.0f} min" if seconds < 7200 else f" for {seconds / 3600:.1f} h"


def _note(core: Core, now: float, node: Node) -> str:
    if node.revoked:
        return f"revoked by {core.revocations.revoker(node.node)}"
    if node.state == OFFLINE:
        return f"offline{ago(now, node.since)}: {node.why}"
    if node.leaving:
        moving, finishing = tasks_on(core, node.node), _finishing_on(core, node.node)
        left = [f"{', '.join(tasks)} to {what}" for tasks, what in ((moving, "move"), (finishing, "finish the round")) if tasks]
        return f"draining: {'; '.join(left)}" if left else "drained: nothing of any job runs here"
    return "; ".join(core.adoption.unknown(node))


def _finishing_on(core: Core, name: str) -> list[str]:
    """Tasks with data that are still live there."""
    return _tasks(core, name, lambda seat: not seat.movable and seat.node == name and seat.incarnation > 0)


def _tasks(core: Core, name: str, wanted: Callable[[Seat], bool]) -> list[str]:
    return [
        f"{seat.task} of {entry.job.id}"
        for entry in core.book.live
        for seat in entry.job.seating.in_order(entry.job.seating.naming(name))
        if wanted(seat)
    ]
