"""Jobs in which a node writes the ONNX files that need rows or torch."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec import UNSET

from fog_common.errors import ConfigError, JobFailed, Refused, TimedOut
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ListNodes, PlanJob, ReadJob, ReadModel, SubmitJob
from fog_common.wire.api.states import ENDED, FINISHED, ONLINE
from fog_common.wire.serving.deployment import Precision
from fog_common.wire.text import gist, printable
from fog_learning.job.export_job import export_file
from fog_learning.job.sections import job_spec
from fog_learning.models import needs_node
from fog_learning.validation.job_reader import job_from
from foglearn.job_polling import brief, poll

if TYPE_CHECKING:
    from foglearn.client import Client


def ensure_export(
    client: Client, model: str, precision: Precision, note: Callable[[str], None] = lambda text: None, at_most_s: float | None = None
) -> str:
    """Let a node export a version if it has to before the version can be served. Returns NAME:N. Errors as of `export_job` and `run_export`."""
    details = client.ask(ReadModel(model))
    version, card = details.version, details.version.card
    if card is None or precision in (*version.exports, *details.pending):
        return version.ref
    if precision != "float32" or card.learner is not UNSET or needs_node(card.model):
        note(f"{version.ref} has no {precision} export yet, so a node makes one")
        try:
            run_export(client, job_spec(job_from(export_job(client, version, precision))), note, at_most_s)
        except (ConfigError, JobFailed, Refused) as error:
            if "fogctl model export" in str(error):  # the Learner's code has failed, which another node would not change
                raise
            raise type(error)(f"{error}; `fogctl model export {version.ref} --precision {precision}` lets you choose the node and the data") from None
    return version.ref


def export_job(client: Client, version: ModelVersion, precision: Precision, choose_node: bool = True, data_named: bool = False) -> dict[str, Any]:
    """The job file for one precision, with the data of the job that has trained the version. ConfigError if that is needed and unknown.

    choose_node: take one that has trained it. data_named: the caller will name a data set.
    """
    file = export_file(version, precision, data_named)
    nodes = list(version.card.scales if version.card else ()) or _training_nodes(client, version)
    if choose_node and (online := sorted({node.node for node in client.ask(ListNodes()).nodes if node.state == ONLINE}.intersection(nodes))):
        file["nodes"]["select"] = {"names": online[:1]}
    return file


def _training_nodes(client: Client, version: ModelVersion) -> list[str]:
    """Empty for a pushed version, and once the job is removed."""
    try:
        status = brief(client, version.job) if version.job else None
    except ConfigError:
        return []
    return [task.node for task in status.tasks if task.slot >= 0] if status is not None and status.version == version.ref else []


def run_export(client: Client, spec: dict[str, Any], note: Callable[[str], None], at_most_s: float | None) -> None:
    """Submit the job and wait for its end and for the coordinator's check. JobFailed with its reason, Refused, TimedOut."""
    client.ask(PlanJob(spec))  # refused if no node could take it now
    job, began, said = client.ask(SubmitJob(spec, secrets.token_hex(16))).job, time.monotonic(), set()
    goes_on = f"{job} keeps running; `fogctl job watch {job}` shows it"

    def ended(status: JobStatus) -> bool:
        if status.state in ENDED:
            return True
        if at_most_s is not None and time.monotonic() - began >= at_most_s:
            raise TimedOut(f"no export after {at_most_s:g} s ({status.line}); {goes_on}")
        if (text := gist(status.line)) not in said:
            said.add(text)
            note(f"{job}: {status.line}")
        return False

    try:
        end = poll(client, ReadJob(job), ended)
    except KeyboardInterrupt:
        raise KeyboardInterrupt(goes_on) from None
    if end.state != FINISHED:
        raise JobFailed(f"{job}: {end.why or '; '.join(end.problems) or end.state}")
    ref, precision = spec["model"]["registry"], spec["model"]["precision"]
    checked = poll(client, ReadModel(ref), lambda details: not details.pending).version
    if precision in checked.failed:
        raise Refused(f"the coordinator refuses the {precision} export of {ref}: {checked.failed[precision]}")
    for text in checked.exports[precision].notes or () if precision in checked.exports else ():
        note(f"warning: {printable(text, 500)}")
    note(f"{ref}: {precision} is ready")
