"""Builds the status of a serving job and its nodes, which the coordinator shows to operators. It changes nothing."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.grouping import grouped
from fog_common.telemetry.inference_counters import ERROR_COUNTERS, ERROR_TEXTS, REQUESTS_COUNTER
from fog_common.wire.api.serving import ErrorCause, ModelSplitInfo, ServingInfo, ServingNodeInfo, ServingNodeState
from fog_common.wire.api.states import ENDED_STATES, PAUSED, PLACED_STATES, WAITING
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.serving.split import SegmentChain
from fog_common.wire.text import format_count, format_list, printable
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.core import Core
from fog_coordinator.placement.eligible import Refusal, absence_refusal
from fog_coordinator.serving.members import candidates_with_refusals
from fog_coordinator.serving.rollout_text import rollout_line
from fog_coordinator.serving.split_choice import describe_chain
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.jobs.source_reports import current_sources
from fog_coordinator.state.jobs.worker_reports import READY, REFUSED, worker_of
from fog_coordinator.state.nodes.node import Node

MAX_LISTED_NODES: Final = 20
"""The most nodes that a list of jobs shows for one job."""
MAX_NOTE_CHARS: Final = 400
"""The length limit for text that a node has reported."""
PASSING_WAITS: Final = ("checking its files", "fetching file ")
"""How an agent of any release begins the reasons for a wait that ends by itself, however slow its disk or link."""
LASTING_WAIT_S: Final = 10.0
"""Any other wait counts as a refusal after this long. Until then, a worker that is exiting may be freeing its memory."""
_URL: Final = re.compile(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\]):[0-9]{1,5}")
"""A node's URL is shown only if it matches this, because people paste it into a shell."""
_STATE_BY_REFUSAL: Final[dict[str, ServingNodeState]] = {
    "unseen": "offline",
    "offline": "offline",
    "unheard": "offline",
    "leaving": "draining",
    "outdated": "unknown",
}
"""The state to show for a node that is absent: it was never seen, is offline, has sent no heartbeat yet, or drains."""


def serving_info(core: Core, job: Job) -> ServingInfo | None:
    """Return the serving status with all nodes, or None if the job is not a serving job."""
    if not job.serves or job.pinned_model is None:
        return None
    model, pinned_version = job.pinned_model
    sums = core.job_table[job.id].worker_counters.sums
    active_version = job.serving.active if job.serving else None
    nodes = sorted(_node_infos(core, job), key=lambda node_info: node_info.node) if job.state in PLACED_STATES else []
    return ServingInfo(
        model=model,
        version=active_version.version if active_version else pinned_version,
        precision=active_version.export.precision if active_version else job.spec["model"].get("precision", "float32"),
        requests=_sum_counters(sums, REQUESTS_COUNTER),
        errors=_sum_counters(sums, *ERROR_COUNTERS.values()),
        nodes=tuple(nodes),
        exits=active_version.exits if active_version else (),
        signature=active_version.export.signature if active_version else None,
        sources=tuple(job.source_names),
        events=job.event_broker,
        hold_s=job.spec["method"].get("hold_s"),
        error_causes=_error_causes(sums) or UNSET,
    )


def _error_causes(sums: dict[str, float]) -> tuple[ErrorCause, ...]:
    causes = [
        ErrorCause(reason=reason, text=ERROR_TEXTS[reason], count=count)
        for reason, counter in ERROR_COUNTERS.items()
        if (count := _sum_counters(sums, counter))
    ]
    return tuple(sorted(causes, key=lambda cause: -cause.count))


def abridge_serving_info(info: ServingInfo) -> ServingInfo:
    """Shorten the status for a list of jobs."""
    return replace(
        info,
        nodes=info.nodes[:MAX_LISTED_NODES],
        nodes_hidden=max(0, len(info.nodes) - MAX_LISTED_NODES),
        signature=None,
    )


def serving_line(job: Job, info: ServingInfo) -> str:
    """Return a status line such as 'digits:3 answers on pi-1, pi-2; 1 node offline; 120 requests'."""
    requests = format_count(info.requests, "request")
    if info.errors:
        requests += f" ({info.errors} failed)"
    if job.state in ENDED_STATES:
        if job.stop_reason or job.reason.startswith(job.state):
            return f"{job.reason}; {requests}"
        return f"{job.state}: {job.reason}; {requests}"
    if job.state == PAUSED:
        return f"{job.reason}, no node answers; `fogctl job resume {job.id}` resumes it"
    if job.state not in PLACED_STATES:
        return f"{'waiting for nodes' if job.state == WAITING else job.state}: {job.reason}"
    nodes = grouped((node_info.version, node_info.node) for node_info in info.nodes if node_info.version)
    versions = [
        f"{info.model}:{version} answers on {format_list(names, 4)}" for version, names in sorted(nodes.items())
    ]
    remarks = [
        f"{format_count(count, 'node')} {state}"
        for state, count in Counter(node_info.state for node_info in info.nodes if not node_info.version).items()
    ]
    remarks += _source_remarks(info)
    if (rollout := job.rollout) and not rollout.settled:
        remarks.append(rollout_line(info.model, rollout))
    answers = "is known to answer" if any(node_info.state == "unknown" for node_info in info.nodes) else "answers"
    return "; ".join([*(versions[:4] or [f"no node {answers} with {info.model}:{info.version}"]), *remarks, requests])


def _source_remarks(info: ServingInfo) -> list[str]:
    """Name the sources that are not live, and the nodes whose events cannot leave."""
    sources = [(node_info.node, source) for node_info in info.nodes for source in node_info.sources]
    not_live = [f"{source.name} on {node}" for node, source in sources if source.state != "live"]
    deliveries = [(node, source.events) for node, source in sources if source.events is not None]
    cut_off = sorted(
        {node for node, events in deliveries if not events.connected or (events.problem and events.queued)}
    )
    remarks = [f"not live: {format_list(not_live, 3)}"] if not_live else []
    return [*remarks, f"events cannot leave {format_list(cut_off, 3)}"] if cut_off else remarks


def provider_info(report: ServingState | None) -> tuple[str, str]:
    """Return the ONNX Runtime execution providers that a node reports, and its note on them."""
    if report is None or report.provider is UNSET:
        return "", ""
    return printable("+".join(report.provider.names), 100), printable(report.provider.note, 1000)


def _node_infos(core: Core, job: Job) -> list[ServingNodeInfo]:
    """Describe the job's members and, if it has room for more, why other selected nodes have not joined."""
    entry = core.job_table[job.id]  # the job's record in the table, not an entry node
    node_infos = [
        _with_sources(_member_info(job, node), job, node)
        for assignment in job.assignments
        if (node := core.node_table.get(assignment.node))
    ]
    if entry.file.nodes.count is None or len(job.roster) < entry.file.nodes.count:
        non_members = candidates_with_refusals(
            job, entry.file, entry.method, core.node_table, core.job_table.placed_jobs
        )
        node_infos += [_excluded_node_info(node.node, reasons[0] if reasons else None) for node, reasons in non_members]
        node_infos += [
            _excluded_node_info(name, absence_refusal(None))
            for name in entry.file.nodes.select.names
            if core.node_table.get(name) is None
        ]
    with_counters = ((node_info, entry.worker_counters.node_totals(node_info.node)) for node_info in node_infos)
    return [
        replace(
            node_info,
            requests=_sum_counters(sums, REQUESTS_COUNTER),
            errors=_sum_counters(sums, *ERROR_COUNTERS.values()),
        )
        for node_info, sums in with_counters
    ]


def _with_sources(info: ServingNodeInfo, job: Job, node: Node) -> ServingNodeInfo:
    is_helper = job.assignment_index.on_node(node.node)[0].slot < 0
    if not job.source_names or is_helper or node.leaving:
        return info
    reports, unreported = current_sources(job, node)
    return replace(info, sources=tuple(reports), unreported_sources=tuple(unreported))


def _excluded_node_info(node: str, reason: Refusal | None) -> ServingNodeInfo:
    if reason is None:
        return ServingNodeInfo(node=node, state="starting", note="is about to join")
    state = _STATE_BY_REFUSAL.get(reason.kind, "refused")
    return ServingNodeInfo(
        node=node, state=state, note=printable(reason.text.removeprefix(state).removeprefix(": "), MAX_NOTE_CHARS)
    )


def _member_info(job: Job, node: Node) -> ServingNodeInfo:
    if absence := absence_refusal(node):
        return _excluded_node_info(node.node, absence)
    worker = worker_of(job, node)
    report = serving_state(job, node)
    if worker is None:
        return ServingNodeInfo(node=node.node, state="starting", note="its worker is not started yet")
    failed_versions = report.failed_versions if report else {}
    load_failures = [f"version {version}: {reason}" for version, reason in failed_versions.items()]
    split = report.split if report else None
    split_errors = [split.error] if split and split.error and not load_failures else []
    provider, provider_note = provider_info(report)
    notes = [*worker.problems, *load_failures, *(file.text for file in worker.fetching), *split_errors]
    assignment, split_state = job.assignment_index.on_node(node.node)[0], job.serving and job.serving.split_state
    has_stage = split_state and any(split_state.index.chains.get(assignment.task, {}).values())
    is_loaded = report and not report.loading_version and (report.loaded_versions or not has_stage)
    if is_loaded and not notes and assignment.slot < 0:
        return ServingNodeInfo(node=node.node, state="helping", provider=provider, provider_note=provider_note)
    if report and report.active_version:
        if 0 < (memory := job.node_memory(node.node)).max_batch < memory.usual_batch(job.max_batch):
            notes.append(f"its batches are limited to {memory.max_batch} instead of {job.max_batch}, to fit its memory")
        # The node may watch its inputs for drift, and capture some of them for retraining.
        drift, capture = (report.monitor.drift, report.monitor.capture) if report.monitor else (None, None)
        url = report.url if _URL.fullmatch(report.url) else ""
        note = "; ".join(filter(None, [*notes, report.no_url_reason]))
        return ServingNodeInfo(
            node=node.node,
            state="answering",
            version=report.active_version,
            url=url,
            note=printable(note, MAX_NOTE_CHARS),
            cut=_split_info(job, assignment.task, report),
            drift=replace(drift, feature=printable(drift.feature, 100)) if drift else drift,
            capture=replace(capture, problem=printable(capture.problem, MAX_NOTE_CHARS)) if capture else capture,
            provider=provider,
            provider_note=provider_note,
        )
    has_no_chain = (
        report and split and _lacks_chain(job, assignment.task) and not worker.fetching and not report.loading_version
    )
    has_failed = (
        load_failures or has_no_chain or worker.phase == "exited" or any(file.failures >= 2 for file in worker.fetching)
    )
    state: ServingNodeState = "failed" if has_failed else "starting"
    if worker.phase == REFUSED or _is_held_up(worker):
        state = "refused"
    note = "; ".join(notes) or ("loading the model" if worker.phase == READY else "its worker is starting")
    return ServingNodeInfo(
        node=node.node,
        state=state,
        note=printable(note, MAX_NOTE_CHARS),
    )


def _is_held_up(worker: WorkerState) -> bool:
    """Whether a worker that has not started waits for something that will not come by itself."""
    if worker.phase != "queued" or all(problem.startswith(PASSING_WAITS) for problem in worker.problems):
        return False
    return worker.waited_s is None or worker.waited_s >= LASTING_WAIT_S


def _lacks_chain(job: Job, task: str) -> bool:
    """Whether the coordinator has found no chain for this entry node, and is not waiting for a helper either.

    The coordinator makes a choice for each entry node and version. Its `reason` is set if it has found no chain.
    """
    if job.serving is None or job.serving.split_state is None:
        return False
    split_state = job.serving.split_state
    active_version = job.serving.active
    chain_choice = (
        split_state.entries[task].versions.get(active_version.version) if task in split_state.entries else None
    )
    return (
        chain_choice is not None
        and bool(chain_choice.reason)
        and not chain_choice.awaits_helper
        and not split_state.entry_split(task, active_version.version, active_version.export).chains
    )


def _split_info(job: Job, task: str, report: ServingState) -> ModelSplitInfo | None:
    """Describe how the model is split for requests that enter at this node, or return None if it is not split."""
    serving = job.serving
    split = report.split
    versions = serving.all_versions if serving else ()
    served = next((candidate for candidate in versions if candidate.version == report.active_version), None)
    if serving is None or serving.split_state is None or served is None or split is None:
        return None
    split_state = serving.split_state
    export = served.export
    choice = split_state.entries[task].versions.get(served.version) if task in split_state.entries else None
    if choice is not None:
        chosen_chain = choice.chain
    elif split_state.plan.is_cut:
        chosen_chain = None
    else:
        chosen_chain = SegmentChain(task, served.version)  # the entry node computes all blocks itself
    chains = split_state.entry_split(task, served.version, export).chains
    active_chain = next((chain for chain in chains if chain.key in split.active_chains), None)
    row_s, row_j, row_bytes = choice.predicted if choice and choice.predicted else (None, None, None)
    is_needed = choice and not split_state.fits_all_blocks(task, export)
    idle = set(split_state.entries[task].helpers) - set(chosen_chain.tasks) if chosen_chain and is_needed else ()
    return ModelSplitInfo(
        spares=tuple(each.node for each in job.assignment_index.without_slot if each.task in idle) or UNSET,
        taken=describe_chain(job, active_chain, export) if active_chain else "",
        chosen=describe_chain(job, chosen_chain, export) if chosen_chain else "",
        settled=chosen_chain is not None and active_chain == chosen_chain and (choice is None or choice.measured),
        row_s=row_s,
        row_j=row_j,
        row_bytes=row_bytes,
        rows=split.rows,
        early_rows=min(split.rows, split.early_exit_rows),
    )


def _sum_counters(sums: dict[str, float], *names: str) -> int:
    return int(min(MAX_SAFE_INTEGER, sum(sums.get(name, 0.0) for name in names)))
