"""Reads the drift of a served model's nodes, and tells them that what they see now is normal."""

from __future__ import annotations

from collections.abc import Sequence

from fog_common.errors import TimedOut
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import AcceptDrift, ReadRollout
from fog_common.wire.api.serving import DriftAccepted, ServingInfo
from fog_common.wire.serving.monitoring import ACCEPTANCE_LIFETIME_S
from fog_common.wire.text import format_list
from foglearn.client import Client
from foglearn.job_polling import RequestClient, brief_status, poll_brief_status
from foglearn.long_work import Log


def read_serving(client: RequestClient, model: str) -> tuple[str, ServingInfo]:
    """Return the name and the status of the job that serves a model. Without a model, it is the only serving job."""
    status = brief_status(client, client.ask(ReadRollout(model=model)).job)
    assert status.serving is not None
    return status.job, status.serving


def accept_drift(
    client: Client,
    job: str,
    nodes: Sequence[str],
    forget: bool,
    note: Log = lambda text: None,
) -> DriftAccepted:
    """Send an acceptance, and return once each node that got it has reported that it has carried it out.

    Raises:
        TimedOut: The acceptance has lapsed before some node confirmed it.
    """
    sent = client.ask(AcceptDrift(job, tuple(nodes), forget))
    if not sent.nodes:
        return sent
    note(f"waiting for {format_list(sent.nodes)} to confirm")
    confirmed: set[str] = set()
    deadline = client.now() + ACCEPTANCE_LIFETIME_S

    def is_settled(status: JobStatus) -> bool:
        servers = [server for server in (status.serving.nodes if status.serving else ()) if server.node in sent.nodes]
        confirmed.update(server.node for server in servers if server.drift and server.drift.accepted == sent.number)
        return confirmed.issuperset(sent.nodes) or client.now() >= deadline

    poll_brief_status(client, job, is_settled)
    if missing := [node for node in sent.nodes if node not in confirmed]:
        others = f" ({format_list(sorted(confirmed))} did)" if confirmed else ""
        raise TimedOut(
            f"{format_list(missing)} did not confirm it{others}, and will not be told later; "
            "look at `fogctl drift`, and repeat this if it is still right"
        )
    return sent
