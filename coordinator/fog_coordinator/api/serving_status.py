"""A serving job and its nodes as a person reads them. Pure; changes nothing."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.telemetry.inference_counters import ERRORS, REQUESTS
from fog_common.wire.api.serving import CutShown, ServerShown, ServerState, ServingShown
from fog_common.wire.api.states import ENDED, PAUSED, PLACED, WAITING
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.serving.split import SegmentChain
from fog_common.wire.text import listed, printable
from fog_common.wire.types import LARGEST
from fog_coordinator.core import Core
from fog_coordinator.placement.eligible import Refusal, absent
from fog_coordinator.serving.members import applicants
from fog_coordinator.serving.rollout_text import rollout_line
from fog_coordinator.serving.split_choice import chain_text
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.jobs.worker_reports import READY, REFUSED, worker_of
from fog_coordinator.state.nodes.node import Node

MOST_LISTED: Final = 20
"""Nodes of one job in a list of jobs."""
LONGEST: Final = 400
"""Characters of a node's own words."""
_URL: Final = re.compile(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\]):[0-9]{1,5}")
"""People paste a node's URL into a shell."""
_AWAY: Final[dict[str, ServerState]] = {"unseen": "offline", "offline": "offline", "unheard": "offline", "leaving": "draining"}


def serving_shown(core: Core, job: Job) -> ServingShown | None:
    """With all nodes; None for a job that does not serve."""
    if not job.serves or job.pinned is None:
        return None
    sums, active = core.book[job.id].tally.sums, job.serving.active if job.serving is not None else None
    return ServingShown(
        model=job.pinned[0],
        version=active.version if active else job.pinned[1],
        precision=active.export.precision if active else job.spec["model"].get("precision", "float32"),
        requests=_count(sums, REQUESTS),
        errors=_count(sums, *ERRORS.values()),
        nodes=tuple(sorted(_servers(core, job), key=lambda server: server.node)) if job.state in PLACED else (),
        exits=active.exits if active else (),
        signature=active.export.signature if active else None,
    )


def abridged(shown: ServingShown) -> ServingShown:
    """For a list of jobs."""
    return replace(shown, nodes=shown.nodes[:MOST_LISTED], nodes_hidden=max(0, len(shown.nodes) - MOST_LISTED), signature=None)


def serving_line(job: Job, shown: ServingShown) -> str:
    """'digits:3 answers on pi-1, pi-2; 1 node offline; 120 requests'."""
    requests = f"{shown.requests} request{'s' * (shown.requests != 1)}" + (f" ({shown.errors} failed)" if shown.errors else "")
    if job.state in ENDED:
        return f"{job.why if job.stop or job.why.startswith(job.state) else f'{job.state}: {job.why}'}; {requests}"
    if job.state == PAUSED:
        return f"{job.why}, no node answers; `fogctl job resume {job.id}` resumes it"
    if job.state not in PLACED:
        return f"{'waiting for nodes' if job.state == WAITING else job.state}: {job.why}"
    nodes: dict[int, list[str]] = {}
    for server in shown.nodes:
        if server.version:
            nodes.setdefault(server.version, []).append(server.node)
    versions = [f"{shown.model}:{version} answers on {listed(names, 4)}" for version, names in sorted(nodes.items())]
    others = [
        f"{count} node{'s' * (count > 1)} {state}" for state, count in Counter(server.state for server in shown.nodes if not server.version).items()
    ]
    if drifting := [server.node for server in shown.nodes if server.drift and server.drift.state == "drifting"]:
        others.append(f"drift on {listed(drifting, 4)}")
    if job.serving is not None and (rollout := job.serving.rollout) is not None and not rollout.settled:
        others.append(rollout_line(shown.model, rollout))
    return "; ".join([*(versions[:4] or [f"no node answers with {shown.model}:{shown.version}"]), *others, requests])


def provider_shown(report: ServingState | None) -> tuple[str, str]:
    """(`provider`, `provider_note`) of ServerShown."""
    if report is None or report.provider is UNSET:
        return "", ""
    return printable("+".join(report.provider.names), 100), printable(report.provider.note, 1000)


def _servers(core: Core, job: Job) -> list[ServerShown]:
    entry = core.book[job.id]
    servers = [_member(job, node) for node in (core.registry.get(seat.node) for seat in job.seats) if node is not None]
    if entry.file.nodes.count is None or len(job.roster) < entry.file.nodes.count:
        others = applicants(job, entry.file, entry.method, core.registry, [other.job for other in core.book.placed])
        servers += [_left_out(node.node, reasons[0] if reasons else None) for node, reasons in others]
        servers += [_left_out(name, absent(None)) for name in entry.file.nodes.select.names if core.registry.get(name) is None]
    counted = ((server, entry.tally.on(server.node)) for server in servers)
    return [replace(server, requests=_count(sums, REQUESTS), errors=_count(sums, *ERRORS.values())) for server, sums in counted]


def _left_out(node: str, reason: Refusal | None) -> ServerShown:
    if reason is None:
        return ServerShown(node=node, state="starting", note="is about to join")
    state = _AWAY.get(reason.kind, "refused")
    return ServerShown(node=node, state=state, note=printable(reason.text.removeprefix(state).removeprefix(": "), LONGEST))


def _member(job: Job, node: Node) -> ServerShown:
    if (gone := absent(node)) is not None:
        return _left_out(node.node, gone)
    worker, report = worker_of(job, node), serving_state(job, node)
    if worker is None:
        return ServerShown(node=node.node, state="starting", note="its worker is not started yet")
    failed = [f"version {version}: {why}" for version, why in report.failed.items()] if report is not None else []
    trouble = [report.split.trouble] if report is not None and report.split is not None and report.split.trouble and not failed else []
    provider, why = provider_shown(report)
    notes = [*worker.problems, *failed, *(file.text for file in worker.fetching), *trouble]
    if report is not None and not notes and not report.loading and job.seating.on(node.node)[0].slot < 0:
        return ServerShown(node=node.node, state="helping", provider=provider, provider_note=why)
    if report is not None and report.answering:
        if job.serving is not None and (memory := job.serving.memory.get(node.node)) and memory.max_batch:
            notes.append(f"its batches are limited to {memory.max_batch} instead of {job.max_batch}, to fit its memory")
        drift, capture = (report.monitor.drift, report.monitor.capture) if report.monitor else (None, None)
        url, note = report.url if _URL.fullmatch(report.url) else "", "; ".join(filter(None, [*notes, report.why_no_url]))
        return ServerShown(
            node=node.node,
            state="answering",
            version=report.answering,
            url=url,
            note=printable(note, LONGEST),
            cut=_cut(job, node, report),
            drift=drift and replace(drift, feature=printable(drift.feature, 100)),
            capture=capture and replace(capture, problem=printable(capture.problem, LONGEST)),
            provider=provider,
            provider_note=why,
        )
    refuses = worker.phase == REFUSED or (worker.phase == "queued" and worker.problems)
    stranded = report is not None and report.split is not None and _lacks_chain(job, node) and not worker.fetching and not report.loading
    broken = failed or stranded or worker.phase == "exited" or any(file.failures >= 2 for file in worker.fetching)
    note = "; ".join(notes) or ("loading the model" if worker.phase == READY else "its worker is starting")
    return ServerShown(node=node.node, state="refused" if refuses else "failed" if broken else "starting", note=printable(note, LONGEST))


def _lacks_chain(job: Job, node: Node) -> bool:
    """Whether the coordinator has found no way for an entry, and waits for no worker."""
    if job.serving is None or job.serving.cutting is None:
        return False
    cutting, task, active = job.serving.cutting, job.seating.on(node.node)[0].task, job.serving.active
    choice = cutting.entries[task].versions.get(active.version) if task in cutting.entries else None
    return choice is not None and bool(choice.why) and not choice.waits and not cutting.of_entry(task, active.version, active.export).chains


def _cut(job: Job, node: Node, report: ServingState) -> CutShown | None:
    serving, task, split = job.serving, job.seating.on(node.node)[0].task, report.split
    served = next((each for each in serving.held if each.version == report.answering), None) if serving is not None else None
    if serving is None or serving.cutting is None or served is None or split is None:
        return None
    cutting, export = serving.cutting, served.export
    choice = cutting.entries[task].versions.get(served.version) if task in cutting.entries else None
    chosen = choice.chain if choice is not None else None if cutting.plan.is_cut else SegmentChain(task, served.version)
    taken = next((chain for chain in cutting.of_entry(task, served.version, export).chains if chain.key in split.taken), None)
    row_s, row_j, row_bytes = choice.predicted if choice is not None and choice.predicted is not None else (None, None, None)
    return CutShown(
        taken="" if taken is None else chain_text(job, taken, export),
        chosen="" if chosen is None else chain_text(job, chosen, export),
        settled=chosen is not None and taken == chosen and (choice is None or choice.measured),
        row_s=row_s,
        row_j=row_j,
        row_bytes=row_bytes,
        rows=split.rows,
        early_rows=min(split.rows, split.early_rows),
    )


def _count(sums: dict[str, float], *names: str) -> int:
    return int(min(LARGEST, sum(sums.get(name, 0.0) for name in names)))
