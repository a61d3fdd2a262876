"""Submits jobs to the coordinator. Both the CLI fogctl and the Python API go through this module.

A `spec` is a validated job file as a plain dict.
"""

from __future__ import annotations

import re
import secrets
import sys
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError, FogError, Refused
from fog_common.wire.api.jobs import JobSubmitted
from fog_common.wire.api.models import split_reference
from fog_common.wire.api.plans import PROPOSED_CUT, DryRun
from fog_common.wire.api.requests import PlanJob, ReadJob, ReadModel, SubmitJob
from foglearn.client import Client
from foglearn.job_polling import brief_status
from foglearn.long_work import Log
from foglearn.projects import ship_projects
from foglearn.serving_jobs import choose_version

TOKEN_IN_USE: Final = re.compile(r"token: it was used for another job \(([a-z0-9-]+)\)")
"""How a coordinator refuses a token that comes with another spec than before."""


def submit(
    client: Client,
    spec: dict[str, Any],
    token: str | None = None,
    *,
    key: Path | None = None,
    unsigned: bool = False,
    log: Log | None = None,
    warn: Log = warnings.warn,
) -> JobSubmitted:
    """Complete a validated job from the nodes' data, upload its code folders and pretrained model, and submit it.

    `token` is an idempotency token, so repeating it submits no second job. `warn` receives a message for each key that
    has no effect on the nodes that the job was given. The code is signed with the private key in the file `key` (by
    default the client's), unless `unsigned` is set. `log` receives notes on what was filled in and on the uploads.
    Without it, progress goes to standard error, and a file that is left out is a warning. The errors are those of
    `complete_job` and of `ship_projects`, which uploads the code.
    """
    stated_spec = spec
    spec = prepare(client, stated_spec, log or print_note, push=True, needs_shape=_is_cut_automatic(spec))
    shipped_spec = ship_projects(client, spec, key, unsigned, log or warnings.warn)
    submitted = _submit_once(client, stated_spec, shipped_spec, token or secrets.token_hex(16))
    if submitted.note:
        warn(submitted.note)
    for text in _ineffective_key_warnings(client, spec, submitted.job):
        warn(text)
    return submitted


def _submit_once(client: Client, stated_spec: dict[str, Any], spec: dict[str, Any], token: str) -> JobSubmitted:
    """Submit a completed job. A repetition finds the first job, even if the nodes now fill in other values."""
    from foglearn.cut_measurement import measure_cut_module
    from foglearn.job_completion import completed_like

    # Without the blocks, an automatic cut would have to wait for a node that can hold the whole model.
    blocks = measure_cut_module(spec, ()) if _is_cut_automatic(spec) else ()
    try:
        return client.ask(SubmitJob(spec, token, blocks or UNSET))
    except Refused as refusal:
        if str(refusal).endswith(PROPOSED_CUT):
            plan(client, stated_spec)  # its refusal names the chain too
        raise
    except ConfigError as refusal:
        if match := TOKEN_IN_USE.search(str(refusal)):
            with suppress(ConfigError):
                earlier_spec = brief_status(client, match[1]).spec
                return client.ask(SubmitJob(completed_like(stated_spec, spec, earlier_spec), token))
        raise


def _is_cut_automatic(spec: dict[str, Any]) -> bool:
    return bool(spec["method"].get("cut") == "auto")


def prepare(
    client: Client, spec: dict[str, Any], log: Log, push: bool = False, needs_shape: bool = False
) -> dict[str, Any]:
    """Fill in what the nodes know, and then the pretrained base, so that a mistake shows before a slow download."""
    from foglearn.job_completion import complete_job
    from foglearn.pretrained import with_pretrained_base

    return with_pretrained_base(complete_job(client, spec, log, needs_shape), client, push=push, log=log)


def print_note(text: str) -> None:
    """Show a note to a user of the Python API: a warning as a UserWarning, and progress on standard error."""
    if text.startswith("warning: "):
        warnings.warn(text.removeprefix("warning: "), stacklevel=2)
    else:
        sys.stderr.write(f"{text}\n")


def _ineffective_key_warnings(client: Client, spec: dict[str, Any], name: str) -> list[str]:
    """Return warnings for keys that configure cluster heads, if the job was given none.

    That shows in the roles of the tasks that were placed on nodes. A job that still waits for nodes has no warnings.
    """
    from fog_learning.validation.job_reader import job_from
    from fog_learning.validation.job_warnings import flat_tree_warnings, has_cluster_head_keys

    try:
        job = job_from(spec)
        if not has_cluster_head_keys(job):
            return []
        placed_roles = {task.role for task in client.ask(ReadJob(name)).tasks}
        return flat_tree_warnings(job, placed_roles)
    except FogError:  # the job is submitted all the same, and its status has these warnings
        return []


def plan(
    client: Client,
    spec: dict[str, Any],
    log: Log = lambda text: None,
    allow_models: Sequence[str] = (),
    asks_for_shape: bool = True,
) -> DryRun:
    """Ask the coordinator where a validated job would run now, without submitting it.

    The job's module is measured here first, if it is a pretrained model or `allow_models` lets its code run.
    """
    from foglearn.cut_measurement import measure_cut_module, missing_measurement_note

    spec = prepare(client, spec, log, needs_shape=asks_for_shape)
    blocks = measure_cut_module(
        spec, allow_models, lambda: sum(task.role == "front" for task in client.ask(PlanJob(spec)).tasks)
    )
    reply = client.ask(PlanJob(spec, blocks or UNSET))
    if not reply.memory_bytes and (note := missing_measurement_note(spec)):
        log(note)
    return reply


def start_serving(
    client: Client, spec: dict[str, Any], log: Log = lambda text: None, timeout_s: float | None = None
) -> JobSubmitted:
    """Submit a validated serving job, after having a node convert the model to ONNX if that is necessary.

    A model's name alone skips the versions that are set aside, and the reply's `note` says so.

    Raises Refused if no node could take the job now or the model fits none, and ConfigError if none has one of its
    sources.
    """
    from foglearn.exporting import ensure_export, wait_for_export

    model = spec["model"]
    if spec["method"].get("sources"):
        with suppress(Refused):  # a misspelt source is reported before the slow export, which may end other refusals
            plan(client, spec)
    choice = choose_version(client, model["registry"])
    precision = model.get("precision", "float32")
    version_reference = ensure_export(client, choice.ref, precision, log, timeout_s)
    if (export := client.ask(ReadModel(version_reference)).version.exports.get(precision)) and export.is_outdated:
        log(f"the coordinator measures and cuts {version_reference} again, since an earlier release has exported it")
    wait_for_export(client, version_reference, precision, timeout_s)  # it says what fits the sources and the nodes
    spec = {**spec, "model": {**model, "registry": version_reference}}
    try:
        plan(client, spec)  # only for its refusal, since a submitted job would wait for nodes
    except Refused as refusal:
        if not re.match(r"it could not run now: .* MB needed", str(refusal)):  # training has the memory for now
            raise
    return replace(submit(client, spec), note=choice.note or UNSET)


def serving_job(model: str, *, has_sources: bool = False) -> dict[str, Any]:
    """Return the minimal job that serves a model from the coordinator's registry.

    A job with sources selects nodes of every tier, since only those that have one of its sources join it.

    Raises ConfigError unless `model` is NAME, NAME:NUMBER or NAME:TAG.
    """
    job: dict[str, Any] = {
        "name": f"serve-{split_reference(model)[0]}"[:32],
        "method": {"name": "serve"},
        "model": {"registry": model},
    }
    if has_sources:
        job["nodes"] = {"select": {}}
    return job
