"""Finds the option with which `fogctl serve` feeds a model from the source that it was trained on."""

from __future__ import annotations

import contextlib
import secrets
from typing import Final

from fog_common.errors import FogError
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import ReadRecordings
from fog_learning.data.known import BUILT_IN_NAMES
from foglearn.job_polling import RequestClient, ask_nodes

WAIT_S: Final = 2.0


def source_option(client: RequestClient, job: JobStatus) -> str:
    """Return ' --source pump' if the job has trained on a recording of that source, and otherwise ''.

    Only the nodes know the source. If none answers soon, the option has a placeholder.
    """
    name = (job.spec.get("data") or {}).get("name")
    if name and name not in BUILT_IN_NAMES:
        with contextlib.suppress(FogError):  # no node has recorded the data set
            return f" --source {_recorded_source(client, name) or 'SOURCE'}"
    return ""


def _recorded_source(client: RequestClient, name: str) -> str | None:
    request = ReadRecordings(secrets.token_hex(12), name)
    report = ask_nodes(
        client, request, lambda each: not each.pending or any(node.datasets for node in each.nodes), WAIT_S
    )
    return next((dataset.source for node in report.nodes for dataset in node.datasets), None)
