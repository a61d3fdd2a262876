"""`fogctl status` is the home screen: what needs attention, then the nodes, the served models and the running jobs."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Final

import msgspec

from fog_common.errors import FogError
from fog_common.wire.api.attention import AttentionItem
from fog_common.wire.api.fleet import NodeSummary
from fog_common.wire.api.jobs import JobSummary
from fog_common.wire.api.requests import ListJobs, ListMachines, ListModels, ListNodes, ListWatches, ReadAttention
from fog_common.wire.api.serving import ServingInfo
from fog_common.wire.api.states import ONLINE, RUNNING
from fog_common.wire.text import format_count, format_list
from fogctl.serve_hint import source_option
from fogctl.session import Session
from fogctl.show.attention import attention_text
from fogctl.show.layout import wrap_line
from fogctl.show.output import screen_width
from foglearn.job_polling import RequestClient, brief_status

MAX_ITEMS_SHOWN: Final = 10
MAX_JOBS_SHOWN: Final = 5
_MARKS: Final = {"problem": "!!", "warning": " !", "waiting": " >"}


def status(session: Session) -> None:
    """Show what needs attention and what to do about it, then the nodes, the served models and the running jobs."""
    with session.client() as client:
        attention = client.ask(ReadAttention())
        nodes = client.ask(ListNodes()).nodes
        jobs = client.ask(ListJobs(active=True)).jobs
        models = [_served_model(client, job, job.serving) for job in jobs if job.serving is not None]
        watches = [each for each in client.ask(ListWatches()).watches if each.state != "stopped"]
        alone = _without_second_node(client) if any(job.serving and job.serving.sources for job in jobs) else []
        next_step = "" if jobs or watches else _first_step(client, nodes)
    other_jobs = [job for job in jobs if job.serving is None]
    lines = _attention_lines(attention.items, attention.now)
    lines += ["", *_indented(_nodes_text(nodes))]
    if watches:
        lines += ["Watches:", *(line for each in watches for line in _indented(f"{each.model}: {each.line}", "  "))]
    if others := [model for model in models if all(model.model != each.model for each in watches)]:
        lines += ["Served models:", *(line for model in others for line in _indented(model.text, "  "))]
    if alone:
        lines += _indented(
            f"No second node can take over {format_list(alone, MAX_ITEMS_SHOWN)}; see `fogctl docs takeover`"
        )
    if other_jobs:
        texts = [f"{job.job}: {job.line}" for job in other_jobs[:MAX_JOBS_SHOWN]]
        if hidden := len(other_jobs[MAX_JOBS_SHOWN:]):
            texts.append(f"and {hidden} more; see `fogctl job list`")
        lines += ["Jobs:", *(line for text in texts for line in _indented(text, "  "))]
    if next_step:
        lines += ["", *_indented(next_step)]
    data = {
        "attention": msgspec.to_builtins(attention.items),
        "nodes": len(nodes),
        "nodes_online": sum(node.state == ONLINE for node in nodes),
        "models": msgspec.to_builtins(models),
        "jobs": [job.job for job in other_jobs],
        "no_second_node": alone,
    }
    session.out.result(data, lines, wrap=False)  # commands stay on one line, so that they can be copied


class ServedModel(msgspec.Struct, frozen=True, kw_only=True):
    """A served model. Its `accuracy` is measured on `labelled` examples, and is null without any."""

    model: str
    version: int
    job: str
    state: str
    nodes_answering: int
    requests: int
    accuracy: float | None
    labelled: int

    @property
    def text(self) -> str:
        name = f"{self.model}:{self.version}"
        if self.state != RUNNING:
            return f"{name} does not answer, as its job {self.job} is {self.state.replace('_', ' ')}"
        nodes = format_count(self.nodes_answering, "node")
        if self.accuracy is None:
            return f"{name} answers on {nodes}; no labels measure its accuracy"
        right = round(self.accuracy * self.labelled)
        return f"{name} answers on {nodes}; right on {right} of {self.labelled} labels ({100 * self.accuracy:.0f} %)"


def _without_second_node(client: RequestClient) -> list[str]:
    machines = client.ask(ListMachines()).machines
    return sorted({each.machine for each in machines if not each.standby})


def _served_model(client: RequestClient, job: JobSummary, serving: ServingInfo) -> ServedModel:
    if serving.nodes_hidden:
        serving = brief_status(client, job.job).serving or serving
    captures = [server.capture for server in serving.nodes if server.capture and server.capture.accuracy is not None]
    labelled = sum(capture.judged for capture in captures)
    right = sum(capture.judged * (capture.accuracy or 0.0) for capture in captures)
    return ServedModel(
        model=serving.model,
        version=serving.version,
        job=job.job,
        state=job.state,
        nodes_answering=sum(server.state == "answering" for server in serving.nodes),
        requests=serving.requests,
        accuracy=right / labelled if labelled else None,
        labelled=labelled,
    )


def _attention_lines(items: Sequence[AttentionItem], now: float) -> list[str]:
    if not items:
        return ["Nothing needs attention."]
    lines = ["Needs attention:"]
    for item in items[:MAX_ITEMS_SHOWN]:
        first_line, *other_lines = _indented(attention_text(item, now), "   ", hanging="")
        lines += [_MARKS[item.severity] + first_line[2:], *other_lines, *_indented(item.next_step, "   ", hanging="")]
        if item.command:
            lines.append(f"     {item.command}")
    if hidden := len(items[MAX_ITEMS_SHOWN:]):
        lines.append(f"   and {hidden} more; `fogctl doctor` lists all")
    return lines


def _indented(text: str, indent: str = "", hanging: str = "  ") -> list[str]:
    first_line, *other_lines = wrap_line(text, screen_width() - len(indent))
    return [indent + first_line, *(indent + hanging + line.lstrip() for line in other_lines)]


def _nodes_text(nodes: Sequence[NodeSummary]) -> str:
    members = [node for node in nodes if not node.revoked]
    online = [node.node for node in members if node.state == ONLINE]
    if not members:
        return "Nodes: none yet"
    return f"Nodes: {len(online)} of {len(members)} online" + (f" ({format_list(online, 4)})" if online else "")


def _first_step(client: RequestClient, nodes: Sequence[NodeSummary]) -> str:
    """Say how to go on with a fleet that runs nothing."""
    if not nodes:
        return "Next: add a node with `fogctl enroll NAME`, or try `fogctl demo`."
    rows = [row for row in client.ask(ListModels()).versions if row.job and not row.set_aside]
    if rows:
        newest = max(rows, key=lambda row: row.created_at)
        command = f"fogctl serve {newest.model.partition(':')[0]}"
        with contextlib.suppress(FogError):  # a version outlasts its job
            command += source_option(client, brief_status(client, newest.job))
        return f"No model is served. Next: `{command}`"
    if any(node.datasets for node in nodes):
        return "Next: see the nodes' data with `fogctl data list`, and train on it with `fogctl train NAME`."
    return "Next: name a folder under `datasets` in a node's agent.yaml, or watch a sensor or a camera with `fogctl watch SOURCE`."
