"""Builds the coordinator's replies to `top`, a live overview of nodes and jobs, and `ping`, a health check.

It only reads the `Core`, which holds the coordinator's state.
"""

from __future__ import annotations

from typing import Final

import msgspec

from fog_common.privacy.error_bar import names_with_error_bar
from fog_common.wire.api.fleet import FleetOverview, OverviewJob, OverviewNode, PlaneBytes, Pong
from fog_coordinator.api import job_status
from fog_coordinator.api.nodes import clock_skew_s, node_problems
from fog_coordinator.api.source_values import best_and_worst_source
from fog_coordinator.core import Core
from fog_coordinator.state.api_views import view_of
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.problem_texts import merge_problems

MAX_JOBS: Final = 50
PLOTTED_ROUNDS: Final = 40
"""The number of recent rounds whose primary metrics (a summary's `headline`) are plotted."""
GAUGES: Final = (
    "cpu_ratio",
    "memory_used_bytes",
    "temperature_celsius",
    "battery_ratio",
    "power_watts",
    "rtt_seconds",
    "bandwidth_bytes_per_second",
)


def overview(core: Core, now: float) -> FleetOverview:
    """Return the nodes, sorted by name, and the recent jobs, newest first."""
    jobs = [job for job in core.job_table.jobs if job_status.is_recent(job, now)]
    jobs.sort(key=lambda job: -job.order)  # the order of submission
    live_jobs = {job.id for job in core.live_jobs}
    return FleetOverview(
        now=now,
        nodes=tuple(_overview_node(live_jobs, node) for node in core.node_table),
        jobs=tuple(_overview_job(core, now, job) for job in jobs[:MAX_JOBS]),
        jobs_hidden=max(0, len(jobs) - MAX_JOBS),
    )


def ping(core: Core, now: float, user: str) -> Pong:
    """Return the coordinator's version, its counts of nodes and jobs, and all current problems (`troubles`).

    `nonce` identifies the coordinator's process, `denied` lists its subscriptions that the broker has refused, and
    `unknown` warns of jobs that nodes run but the coordinator does not know. `open` says whether any node, or any
    operator, is trusted without a check. `unreadable_rows` describes damage to the coordinator's database.
    `role` says what the asking user is allowed to do.
    """
    is_open = {"nodes": core.node_table.records.is_open_fleet, "operators": core.operators.is_unrestricted}
    problems_by_node = ((node.node, text) for node in core.node_table for text in node_problems(core, now, node))
    return Pong(
        now=now,
        nonce=core.nonce,
        version=core.version,
        started_at=core.started_at,
        nodes=len(core.node_table),
        nodes_online=sum(node.online or node.needs_upgrade for node in core.node_table),
        jobs_active=len(core.live_jobs),
        denied=core.denied_subscriptions,
        unknown=tuple(
            f"{node.node} {text}" for node in core.node_table for text in core.adoption.describe_unknown_jobs(node)
        ),
        open=tuple(kind for kind in is_open if is_open[kind]),
        clocks={
            node.node: round(skew_s, 1) for node in core.node_table if (skew_s := clock_skew_s(core, node)) is not None
        },
        disk=next(iter(core.storage_problems), ""),
        role=core.operators.role(user),
        troubles=(
            *core.storage_problems,
            *core.unreadable_rows,
            *core.journal_warnings(),
            *core.broker_users.problems(now),
            *core.files.damage_reports(),
            *core.models.problems(),
            *merge_problems([*problems_by_node, *core.refused_senders.problems(now)]),
        ),
    )


def _overview_node(live_jobs: set[str], node: Node) -> OverviewNode:
    measurements = node.measurements if node.online else {}
    return view_of(
        node,
        OverviewNode,
        state=node.shown_state,
        tier=node.profile.tier,
        site=node.profile.site,
        draining=node.leaving,
        jobs=tuple(sorted(node.workers.keys() & live_jobs)) if node.online else (),
        **{name: measurements.get(name) for name in GAUGES},
    )


def _overview_job(core: Core, now: float, job: Job) -> OverviewJob:
    """Return the job's summary with its recent metrics (a round record's `numbers`), traffic, energy and budgets.

    The bytes are split by route: up and down the aggregation tree, device to device (`d2d`), and broadcast (`cast`). If
    the model combines several data sources, `sources` has those that add most and least to it.
    """
    history = core.job_table[job.id].history
    round_metrics = [history.metrics_of(number) for number in sorted(history.rounds)[-PLOTTED_ROUNDS:]]
    summary = job_status.summary(core, now, job)
    # If privacy noise gives the accuracy an error bar, that is plotted too.
    names = names_with_error_bar((metric.name for metric in summary.headline), history.metric_names)
    return OverviewJob(
        **msgspec.structs.asdict(summary),
        recent={name: tuple(metrics.get(name) for metrics in round_metrics) for name in names},
        bytes=view_of(job.sent_bytes(), PlaneBytes),
        energy_j=job.energy(),
        budgets=tuple(usage.to_api() for usage in job_status.budget_usages(core, job, now)),
        sources=best_and_worst_source(core.job_table[job.id]),
    )
