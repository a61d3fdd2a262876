"""The one way by which a job reaches the coordinator, for fogctl and for Python."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any

from fog_common.wire.api.verbs import PlanJob, SubmitJob

if TYPE_CHECKING:
    from fog_common.wire.api.jobs import Submitted
    from fog_common.wire.api.plans import DryRun
    from foglearn.client import Client


def submit(client: Client, spec: dict[str, Any], token: str | None = None) -> Submitted:
    """Submit a checked job. token: one token submits one job, however often it is sent. Errors of the coordinator."""
    return client.ask(SubmitJob(spec, token or secrets.token_hex(16)))


def plan(client: Client, spec: dict[str, Any]) -> DryRun:
    """Ask where a checked job would run now. Errors of the coordinator."""
    return client.ask(PlanJob(spec))
