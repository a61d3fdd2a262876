"""Read a loop file, and start its loop."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.api.requests import StartLoop
from fog_common.wire.api.retraining import LoopFile, LoopStatus
from fog_learning.core.registry import method_of
from fog_learning.features.retraining import require_captured
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import job_in
from fog_learning.validation.job_warnings import warnings_in
from foglearn.client import Client
from foglearn.pretrained import with_base
from foglearn.projects import Note, ship


def read_loop(document: config.Document, warn: Note = warnings.warn) -> LoopFile:
    """Return the loop with its checked job. ConfigError names the line. warn: is told of each key without effect."""
    if "method" in document.root:
        raise document.error(("method",), "this looks like a job file; a loop file has its keys under `job` (see `fogctl docs loop`)")
    file = document.to(LoopFile)
    if "retrain" in file.job:
        raise document.error(("job", "retrain"), "the loop sets this in each cycle; remove the section")

    def inside(places: dict[config.Path, Any]) -> dict[config.Path, Any]:
        return {path[1:]: value for path, value in places.items() if path[:1] == ("job",)}

    section = config.Document(
        file.cycle_job(file.model), document.source, inside(document.lines), inside(document.options), (), inside(document.written)
    )
    _require_captured(section)
    job = job_in(section, fit=True)
    for text in warnings_in(section, job, False):
        warn(text)
    return replace(file, job=job_spec(replace(job, retrain=UNSET)))


def _require_captured(section: config.Document) -> None:
    """Check this first, because the remedy of another error could be to move rows, which a loop must not."""
    try:
        job = section.to(JobFile)
        method_of(job)
    except ConfigError:  # reading the job names these
        return
    try:
        require_captured(job)
    except ConfigError as error:
        raise section.located(error) from None


def submit_loop(client: Client, file: LoopFile, key: Path | None = None, unsigned: bool = False, note: Note = warnings.warn) -> LoopStatus:
    """Ship the project or the pretrained base of a checked loop, and start it. Errors as of `foglearn.submission.submit`."""
    job = ship(client, with_base(file.job, client, push=True, note=note), key, unsigned, note)
    return client.ask(StartLoop(file.model, msgspec.to_builtins(replace(file, job=job))))
