"""The one way by which a job reaches the coordinator, for fogctl and for Python."""

from __future__ import annotations

import secrets
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fog_common.wire.api.models import split_reference
from fog_common.wire.api.verbs import PlanJob, SubmitJob
from foglearn.projects import Note, ship

if TYPE_CHECKING:
    from fog_common.wire.api.jobs import Submitted
    from fog_common.wire.api.plans import DryRun
    from foglearn.client import Client


def submit(
    client: Client, spec: dict[str, Any], token: str | None = None, *, key: Path | None = None, unsigned: bool = False, note: Note = warnings.warn
) -> Submitted:
    """Ship the project of a checked job, and submit the job. token: one token submits one job. The rest, and the errors, are as in `ship`."""
    return client.ask(SubmitJob(ship(client, spec, key, unsigned, note), token or secrets.token_hex(16)))


def plan(client: Client, spec: dict[str, Any]) -> DryRun:
    """Ask where a checked job would run now. Errors of the coordinator."""
    return client.ask(PlanJob(spec))


def submit_now(client: Client, spec: dict[str, Any]) -> Submitted:
    """Submit a checked job that is not to wait for nodes. Refused if no node could take it now."""
    plan(client, spec)
    return submit(client, spec)


def serving_job(model: str) -> dict[str, Any]:
    """The least job that serves a version of the registry. ConfigError if the text cannot name one."""
    return {"name": f"serve-{split_reference(model)[0]}"[:32], "method": {"name": "serve"}, "model": {"registry": model}}
