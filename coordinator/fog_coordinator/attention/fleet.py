"""Answers the request `attention`, and finds what needs it about the coordinator, the nodes and the jobs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, get_args

from fog_common.grouping import grouped
from fog_common.wire.api.attention import AttentionItem, AttentionList, Severity
from fog_common.wire.api.states import FAILED, OFFLINE, PAUSED, PREPARING, RUNNING, WAITING
from fog_common.wire.clocks import MAX_CLOCK_SKEW_S
from fog_common.wire.text import duration_words, format_list, mask_paths_and_numbers
from fog_coordinator.alarms.lost_disks import SHOWN_S
from fog_coordinator.alarms.watch_table import is_refit_job
from fog_coordinator.api import job_status
from fog_coordinator.api.nodes import clock_skew_s, node_problems
from fog_coordinator.attention.alarms import alarm_items
from fog_coordinator.attention.certificates import certificate_items
from fog_coordinator.attention.models import ServedModel
from fog_coordinator.attention.wording import NextStep, capitalised, item, names
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import AWAITS_ADMISSION, Node
from fog_coordinator.state.problem_texts import group_similar
from fog_coordinator.state.retraining import is_cycle_job

MAX_ITEMS: Final = 50
FAILED_JOB_SHOWN_S: Final = 86_400.0
WAIT_GRACE_S: Final = 60.0
"""How long a job may wait for nodes before that needs attention."""
PREPARATION_GRACE_S: Final = 900.0
"""How long the nodes of a serving job may take to fetch and load the model."""
MIN_OUTAGES: Final = 3
"""A link struggles if it has broken this often within an hour."""
SLOW_ROUND_TRIP_S: Final = 3.0
_MEND_COORDINATOR: Final = NextStep("Mend it on the coordinator's machine, then check again.", "fogctl doctor")


def read_attention(core: Core, now: float) -> AttentionList:
    """Return what needs attention, the most severe first."""
    items = [*alarm_items(core, now), *_coordinator_items(core)]
    for job in core.live_jobs:
        if job.serving and job.state == RUNNING:
            items += ServedModel(core, now, job).items()
    items += [*_offline_items(core), *_link_items(core, now), *_node_items(core, now), *_recording_items(core)]
    items += [*_lost_disk_items(core, now), *certificate_items(core, now)]
    items += _ca_items(core, now)
    items += [*_failed_job_items(core, now), *_waiting_job_items(core, now)]
    items.sort(key=lambda each: get_args(Severity).index(each.severity))
    return AttentionList(now=now, items=tuple(items[:MAX_ITEMS]))


def _job_item(kind: str, severity: Severity, text: str, step: NextStep, job: Job, since: float | None) -> AttentionItem:
    model = job.pinned_model[0] if job.serves and job.pinned_model else ""
    return item(kind, severity, text, step, since=since or None, model=model, job=job.id)


def _coordinator_items(core: Core) -> Iterator[AttentionItem]:
    """Yield the coordinator's own troubles. Their texts name the remedy."""
    problems = list(core.storage_problems)
    if core.denied_subscriptions:
        problems.append(f"the broker refuses the coordinator the subscription {', '.join(core.denied_subscriptions)}")
    warnings = [*core.unreadable_rows, *core.files.damage_reports(), *core.models.problems()]
    warnings += core.journal_warnings()
    yield from (item("coordinator", "problem", capitalised(text), _MEND_COORDINATOR) for text in problems)
    yield from (item("coordinator", "warning", capitalised(text), _MEND_COORDINATOR) for text in warnings)


def _ca_items(core: Core, now: float) -> Iterator[AttentionItem]:
    """Yield a change of the certificate authority that is under way."""
    if not core.ca_change.is_under_way:
        return
    status = core.ca_change.status(now)
    if not status.waiting:
        step = NextStep("Finish it on the server with `sudo fogctl ca finish`.", "fogctl ca status")
        yield item("ca", "waiting", "The CA is being replaced, and all nodes and operators have moved", step)
        return
    waiting = [member.name for member in status.waiting]
    text = f"The CA is being replaced, and {names(waiting)} {'has' if len(waiting) == 1 else 'have'} not moved"
    nodes = tuple(member.name for member in status.waiting if member.kind == "node")
    step = NextStep("See what each of them needs.", "fogctl ca status")
    yield item("ca", "warning" if status.problems else "waiting", text, step, nodes=nodes)


def _offline_items(core: Core) -> Iterator[AttentionItem]:
    """Yield the nodes that are away, except those that an operator has drained or revoked."""
    absent = [node for node in core.node_table if node.state == OFFLINE and not (node.revoked or node.drain)]
    serving_nodes = {name for job in core.live_jobs if job.serves for name in job.roster}
    for was_stopped in (False, True):
        group = [node for node in absent if node.stopped == was_stopped]
        if not group:
            continue
        nodes = tuple(node.node for node in group)
        text = f"{names(nodes)} {'is' if len(nodes) == 1 else 'are'} offline"
        if was_stopped:
            text += f", because {'its agent was' if len(nodes) == 1 else 'their agents were'} stopped"
        remedy = "Start the agent again." if was_stopped else "Check power and network."
        step = NextStep(
            f"{remedy} If a node is gone for good, `fogctl node rm {nodes[0]}` forgets it.",
            f"fogctl node show {nodes[0]}" if len(nodes) == 1 else "fogctl node list",
        )
        severity: Severity = "warning" if serving_nodes.isdisjoint(nodes) else "problem"
        yield item("offline", severity, text, step, nodes=nodes, since=min(node.since for node in group) or None)


def _recording_items(core: Core) -> Iterator[AttentionItem]:
    nodes_by_name = grouped(
        (name, node.node)
        for node in core.node_table
        for name in (node.profile.blind_recordings or () if node.online else ())
    )
    for name, nodes in nodes_by_name.items():
        text = f"On {names(nodes)}, the source of the recording {name} gave nothing usable for most of the time"
        step = NextStep(
            f"See why, and mend the source. Then run `fogctl data rm {name}`, and record again.",
            f"fogctl data recordings {name}",
        )
        yield item("recording", "warning", text, step, nodes=nodes)


def _lost_disk_items(core: Core, now: float) -> Iterator[AttentionItem]:
    for disk in core.lost_disks.recent(now):
        if contents := core.lost_disks.contents(disk):
            text = f"Gone with the old disk of {disk.node}: {'; '.join(contents)}"
            left = duration_words(disk.lost_at + SHOWN_S - now)
            step = NextStep(f"The models keep what they have learned. This note ends in {left}.", "fogctl docs enrol")
            yield item("disk", "warning", text, step, nodes=(disk.node,), since=disk.lost_at or None)


def _link_items(core: Core, now: float) -> Iterator[AttentionItem]:
    nodes_by_trouble = grouped(
        (trouble, node.node) for node in core.node_table if node.online and (trouble := _link_trouble(now, node))
    )
    for (finding, remedy), nodes in nodes_by_trouble.items():
        step = NextStep(remedy, f"fogctl node show {nodes[0]}")
        yield item("link", "warning", f"The link of {names(nodes)} {finding}", step, nodes=nodes)


def _link_trouble(now: float, node: Node) -> tuple[str, str] | None:
    """Return what is wrong with a node's link, and the remedy."""
    if node.link is None:
        return None
    if node.link.month_used_up:
        return "has used up this month's bytes", "Raise `policy.month.bytes` in agent.yaml, or wait for the next month."
    if node.outages.count_in_last_hour(now) >= MIN_OUTAGES:
        return f"has broken at least {MIN_OUTAGES} times in the last hour", "Check the cable or the signal."
    if (node.link.rtt_s or 0.0) >= SLOW_ROUND_TRIP_S:
        return f"takes over {SLOW_ROUND_TRIP_S:g} s for a round trip", "Check the signal, and what else uses the link."
    return None


def _node_items(core: Core, now: float) -> Iterator[AttentionItem]:
    """Yield the problems with the configuration, certificates and clocks of nodes."""
    problems = list(core.refused_senders.problems(now))
    for node in core.node_table:
        texts = [*node_problems(core, now, node), *core.adoption.describe_unknown_jobs(node)]
        if abs(clock_skew_s(core, node) or 0.0) > MAX_CLOCK_SKEW_S:
            texts.append("its clock differs from the coordinator's; set it, for example by NTP")
        problems += [(node.node, text) for text in texts]
    for group in group_similar(problems):
        nodes = tuple(group.nodes)
        step = NextStep("Mend it, then check again.", "fogctl doctor")
        if group.text == AWAITS_ADMISSION:
            step = NextStep("Check the list of such nodes, and admit them all at once.", "fogctl node admit")
        elif any(node.upgrade_advice == group.text for node in core.node_table.known(nodes)):
            step = NextStep("Until then it gets no new work, and keeps its alarms.", "fogctl docs upgrade")
        yield item("node", "warning", f"{names(nodes)}: {group.text}", step, nodes=nodes)
    yield from (
        item("coordinator", "warning", capitalised(text), _MEND_COORDINATOR) for text in core.broker_users.problems(now)
    )


def _failed_job_items(core: Core, now: float) -> Iterator[AttentionItem]:
    """Yield the jobs that have failed lately and were not submitted again. Loops and refits are reported elsewhere."""
    newest_by_name = {job.name: job for job in sorted(core.job_table.jobs, key=lambda job: job.order)}
    jobs_by_cause: dict[str, list[Job]] = {}
    for job in sorted(newest_by_name.values(), key=lambda job: -job.order):
        is_recent = job.ended_at is not None and now - job.ended_at < FAILED_JOB_SHOWN_S
        if job.state == FAILED and is_recent and not (is_cycle_job(job.token) or is_refit_job(job.token)):
            jobs_by_cause.setdefault(mask_paths_and_numbers(job.reason), []).append(job)
    for job, *others in jobs_by_cause.values():
        likewise = f" (and so has {format_list([other.id for other in others], 3)})" if others else ""
        step = NextStep(
            f"Mend the cause and start it again, or remove it with `fogctl job rm {job.id}`.",
            f"fogctl job status {job.id}",
        )
        text = f"The job {job.id} has failed{likewise}: {job.reason}"
        yield _job_item("job", "warning", text, step, job, job.ended_at)


def _waiting_job_items(core: Core, now: float) -> Iterator[AttentionItem]:
    """Yield the jobs that do not go on by themselves. One that is queued behind another does."""
    jobs_by_cause: dict[str, list[Job]] = {}
    for job in core.live_jobs:
        waited_s = now - job.since
        if job.serves and job.state == PAUSED:
            step = NextStep("Resume it when the nodes should answer again.", f"fogctl job resume {job.id}")
            text = f"The job {job.id} is paused, so its model gives no answers"
            yield _job_item("job", "waiting", text, step, job, job.since)
        elif job.state == WAITING and waited_s >= WAIT_GRACE_S:
            jobs_by_cause.setdefault(job.id if job.serves else job.reason, []).append(job)
        elif job.serves and job.state == PREPARING and waited_s >= WAIT_GRACE_S:
            summary = job_status.summary(core, now, job, with_all_nodes=True)
            is_starting = summary.serving and any(server.state == "starting" for server in summary.serving.nodes)
            if not is_starting or waited_s >= PREPARATION_GRACE_S:
                step = NextStep("See what keeps each node from answering.", f"fogctl job status {job.id}")
                text = f"The job {job.id} has not begun to serve: {summary.line}"
                yield _job_item("serving", "problem", text, step, job, job.since)
    for job, *others in jobs_by_cause.values():
        likewise = f" (and so does {format_list([other.id for other in others], 3)})" if others else ""
        step = NextStep(
            f"Start the nodes that it needs, or end it with `fogctl job cancel {job.id}`.",
            f"fogctl job status {job.id}",
        )
        text = f"The job {job.id} waits for nodes{likewise}: {job.reason}"
        yield _job_item("job", "problem" if job.serves else "waiting", text, step, job, job.since)
