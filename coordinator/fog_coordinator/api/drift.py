"""The coordinator's handler for an operator's word that what some nodes of a serving job see now is normal."""

from __future__ import annotations

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.requests import AcceptDrift
from fog_common.wire.api.serving import DriftAccepted, ServingNodeInfo
from fog_common.wire.api.states import RUNNING
from fog_common.wire.serving.drift_text import NOT_MEASURED, describe_drift, is_device_fault
from fog_common.wire.text import group_nodes_by_text
from fog_coordinator.api.job_status import require_job
from fog_coordinator.api.serving_status import serving_info
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job


def accept_drift(core: Core, now: float, user: str, request_id: str, request: AcceptDrift) -> DriftAccepted:
    """Send the acceptance to the named nodes, or else to those that report drift."""
    job = require_job(core, request.job)
    info = serving_info(core, job)
    if info is None:
        raise ConfigError(f"{job.id} is not a serving job, so it measures no drift")
    if job.serving is None or job.state != RUNNING:
        raise Refused(f"{job.id} is {job.state_words}, so no node measures drift")
    servers = {server.node: server for server in info.nodes}
    already_sent = {
        node: sent for node, sent in job.serving.drift_acceptances.items() if sent.request == (user, request_id)
    }
    if request.nodes:
        skipped: dict[str, str] = {}
        nodes = list(already_sent) or _check_named_nodes(job, servers, request.nodes)
    else:
        nodes, skipped = _choose_drifting_nodes(servers)
    if already_sent:  # the client has repeated its request
        number = next(iter(already_sent.values())).acceptance.number
        return DriftAccepted(job=job.id, number=number, nodes=tuple(already_sent), skipped=skipped)
    number = core.alarms.drift.send_acceptance(now, job, nodes, (user, request_id), request.forget)
    return DriftAccepted(job=job.id, number=number, nodes=tuple(nodes), skipped=skipped)


def _check_named_nodes(job: Job, servers: dict[str, ServingNodeInfo], names: tuple[str, ...]) -> list[str]:
    """Return the names in order. Raise an error unless each of these nodes can carry out an acceptance now."""
    nodes = sorted(set(names))
    for node in nodes:
        if node not in servers:
            raise ConfigError(f"node {node!r} of {job.id}: {config.unknown_name_message(node, list(servers), 'node')}")
    if refusals := [(node, reason) for node in nodes if (reason := _refusal(servers[node]))]:
        raise Refused("; ".join([*group_nodes_by_text(refusals), "nothing was changed"]))
    return nodes


def _choose_drifting_nodes(servers: dict[str, ServingNodeInfo]) -> tuple[list[str], dict[str, str]]:
    """Return the nodes whose alarm can be accepted, and why the others that are or may be in alarm are left out."""
    nodes = []
    skipped = {}
    for node, server in servers.items():
        is_drifting = server.drift and server.drift.state == "drifting"
        if not is_drifting and server.state != "offline":
            continue
        if reason := _refusal(server):
            skipped[node] = reason
        elif server.drift and is_device_fault(server.drift):
            skipped[node] = f"{describe_drift(server.drift)}. If it is normal there, add `--node {node}`"
        else:
            nodes.append(node)
    return nodes, skipped


def _refusal(server: ServingNodeInfo) -> str | None:
    """Return why a node cannot carry out an acceptance now, or None if it can."""
    if server.state == "helping":
        return "only computes blocks for other nodes, and drift is measured where the requests arrive"
    if server.state != "answering":
        return f"does not answer requests ({server.state}); look at its drift again when it does"
    return None if server.drift else NOT_MEASURED
