"""The whole fleet at a glance: the replies to `top` and to `ping`. Pure; changes nothing."""

from __future__ import annotations

from typing import Final

import msgspec

from fog_common.privacy.error_bar import metric_names
from fog_common.wire.api.fleet import PlaneBytes, Pong, Top, TopJob, TopNode
from fog_coordinator.api import job_status
from fog_coordinator.api.nodes import clock_lead_s, node_troubles
from fog_coordinator.api.source_values import extremes
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.problem_texts import merged

MAX_JOBS: Final = 50
ROUNDS: Final = 40
"""Rounds of the headline numbers that are drawn."""
GAUGES: Final = ("cpu_ratio", "memory_used_bytes", "temperature_celsius", "battery_ratio", "power_watts", "rtt_seconds", "bandwidth_bytes_per_second")


def overview(core: Core, now: float) -> Top:
    """Nodes by name, jobs newest first."""
    jobs = [job for job in core.book.jobs if job_status.is_recent(job, now)]
    jobs.sort(key=lambda job: -job.order)
    live = {entry.job.id for entry in core.book.live}
    return Top(
        now=now,
        nodes=tuple(_node(live, node) for node in core.registry),
        jobs=tuple(_job(core, now, job) for job in jobs[:MAX_JOBS]),
        jobs_hidden=max(0, len(jobs) - MAX_JOBS),
    )


def ping(core: Core, now: float, user: str) -> Pong:
    return Pong(
        now=now,
        nonce=core.nonce,
        version=core.version,
        started_at=core.started_at,
        nodes=len(core.registry),
        nodes_online=sum(node.online for node in core.registry),
        jobs_active=len(core.book.live),
        denied=core.denied,
        unknown=tuple(f"{node.node} {text}" for node in core.registry for text in core.adoption.unknown(node)),
        open=tuple(name for name, there in (("nodes", not core.registry.records.open), ("operators", not core.operators.open)) if not there),
        clocks={node.node: round(lead_s, 1) for node in core.registry if (lead_s := clock_lead_s(core, node)) is not None},
        disk=next(iter(core.storage_problems), ""),
        role=core.operators.role(user),
        troubles=(
            *core.storage_problems,
            *core.aside,
            *core.broker_users.troubles(now),
            *core.files.troubles(),
            *core.models.troubles(),
            *merged([*((node.node, text) for node in core.registry for text in node_troubles(core, now, node)), *core.senders.troubles(now)]),
        ),
    )


def _node(live: set[str], node: Node) -> TopNode:
    known = node.measured if node.online else {}
    return TopNode(
        node=node.node,
        state=node.state,
        tier=node.profile.tier,
        site=node.profile.site,
        since=node.since,
        draining=node.leaving,
        stopped=node.stopped,
        revoked=node.revoked,
        jobs=tuple(sorted(node.workers.keys() & live)) if node.online else (),
        **{name: known.get(name) for name in GAUGES},
    )


def _job(core: Core, now: float, job: Job) -> TopJob:
    history, sent = core.book[job.id].history, job.sent()
    rounds = [history.rounds[number].record.numbers for number in sorted(history.rounds)[-ROUNDS:]]
    summary = job_status.summary(core, now, job)
    names = metric_names((figure.name for figure in summary.headline), history.names)
    return TopJob(
        **msgspec.structs.asdict(summary),
        recent={name: tuple(numbers.get(name) for numbers in rounds) for name in names},
        bytes=PlaneBytes(up=sent.up, down=sent.down, d2d=sent.d2d, cast=sent.cast),
        energy_j=job.energy(),
        budgets=tuple(use.body() for use in job_status.uses(core, job, now)),
        sources=extremes(core.book[job.id]),
    )
