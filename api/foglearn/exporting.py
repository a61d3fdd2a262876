"""Submits export jobs, in which a node converts a version of a model in the registry to ONNX, so that it can be served.

The coordinator makes float32 exports itself. A node has to do it when the export needs training data, the user's own
code, or packages or memory that the coordinator lacks.
"""

from __future__ import annotations

import math
import secrets
import time
from typing import TYPE_CHECKING, Any, cast

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError, FogError, JobFailed, Refused, TimedOut
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ListNodes, PlanJob, ReadJob, ReadModel, ReadRollout, StartRollout, SubmitJob
from fog_common.wire.api.rollouts import ENDED_ROLLOUT_PHASES, RolloutStatus
from fog_common.wire.api.states import ENDED_STATES, FINISHED, ONLINE
from fog_common.wire.serving.deployment import Precision
from fog_common.wire.text import mask_paths_and_numbers, printable
from fog_learning.core.registry import METHODS
from fog_learning.job.export_job import check_precision, export_job_spec
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import job_spec
from fog_learning.models import needs_torch_to_export
from fog_learning.validation.job_reader import job_from
from foglearn.job_polling import brief_status, poll
from foglearn.long_work import Log
from foglearn.serving_jobs import choose_version

if TYPE_CHECKING:
    from foglearn.client import Client


def ensure_export(
    client: Client,
    model: str,
    precision: Precision,
    log: Log = lambda text: None,
    timeout_s: float | None = None,
) -> str:
    """Have a node export a version if it cannot be served otherwise, and return the version as NAME:N.

    Raises the errors of `export_job` and `run_export`.
    """
    version = client.ask(ReadModel(model)).version
    card = version.card
    if card is None or precision in version.exports:
        return version.ref
    check_precision(card, precision)
    if precision == "float32" and coordinator_exports(client, version, log, timeout_s):
        return version.ref
    if precision in client.ask(ReadModel(version.ref)).pending:  # the coordinator is still writing or checking it
        return version.ref
    if precision != "float32" or card.learner is not UNSET or needs_torch_to_export(card.model):
        log(f"{version.ref} has no {precision} export yet, so a node makes one")
        try:
            run_export(client, job_spec(job_from(export_job(client, version, precision))), log, timeout_s)
        except (ConfigError, JobFailed, Refused) as error:
            # Such an error names its own remedy. The Learner's code has failed, so another node would not help.
            if "fogctl model export" in str(error):
                raise
            raise type(error)(
                f"{error}; "
                f"`fogctl model export {version.ref} --precision {precision}` lets you choose the node and the data"
            ) from None
    return version.ref


def coordinator_exports(client: Client, version: ModelVersion, log: Log, timeout_s: float | None) -> bool:
    """Have the coordinator export a pretrained network in float32, and return whether it has. Raises TimedOut."""
    if not (version.card and is_pretrained(version.card.model) and needs_torch_to_export(version.card.model)):
        return False
    log(f"asking the coordinator to export {version.ref}")
    if reason := wait_for_export(client, version.ref, "float32", timeout_s):
        log(reason)
    elif "float32" not in client.ask(ReadModel(version.ref)).version.exports:
        raise TimedOut(f"no export after {timeout_s:g} s; `fogctl model show {version.ref}` shows when there is one")
    return not reason


def wait_for_export(client: Client, ref: str, precision: Precision, timeout_s: float | None) -> str | None:
    """Have the coordinator export a version, and wait for at most `timeout_s`. Return the reason if it fails."""
    deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
    try:
        poll(
            client,
            ReadModel(ref, precision),
            lambda details: precision not in details.pending or time.monotonic() >= deadline,
        )
    except FogError as error:
        return str(error)
    return None


def roll_out(
    client: Client,
    request: StartRollout,
    log: Log = lambda text: None,
    timeout_s: float | None = None,
) -> RolloutStatus:
    """Have a node export a version if that is necessary, and start its rollout.

    A model's name alone skips the versions that are set aside, and the reply's `note` says so.
    """
    serving = brief_status(client, request.job).serving
    if serving is None:
        return client.ask(request)  # for the coordinator's refusal
    last_rollout = client.ask(ReadRollout(request.job))
    in_use = {serving.version} | ({last_rollout.new} if last_rollout.phase not in ENDED_ROLLOUT_PHASES else set())
    choice = choose_version(client, request.model, in_use)
    ref = ensure_export(client, choice.ref, cast(Precision, serving.precision), log, timeout_s)
    return replace(client.ask(replace(request, model=ref)), note=choice.note or UNSET)


def export_job(
    client: Client, version: ModelVersion, precision: Precision, choose_node: bool = True, has_named_data: bool = False
) -> dict[str, Any]:
    """Return the job file that exports a version at one precision, using the data of the job that trained it.

    With `choose_node`, the job is pinned to an online node that trained the version, if there is one. A model
    that was cut may go to its root's node instead. `has_named_data` says that the caller will name a data set. Raises ConfigError if data is needed and none is known.
    """
    spec = export_job_spec(version, precision, has_named_data)
    card = version.card
    assert card is not None
    needs_no_data = precision == "float32" and needs_torch_to_export(card.model) and not (card.scales or has_named_data)
    without_data = export_job_spec(replace(version, data="", data_keys={}), precision) if needs_no_data else spec
    if not choose_node:
        return without_data
    status = status_of_training(client, version)
    tasks = status.tasks if status else ()
    nodes = client.ask(ListNodes()).nodes
    online = {node.node: node for node in nodes if node.state == ONLINE and not node.exclusion_reason}
    # If each node normalised its inputs differently, `scales` is keyed by the nodes that trained the version.
    name = min(online.keys() & (card.scales or {task.node for task in tasks if task.slot >= 0}), default=None)
    if status and needs_no_data and _cuts_model(status):
        root = next((online.get(task.node) for task in tasks if task.role == METHODS[status.method].root), None)
        # A board that ran only some blocks may lack torch, or the memory for all of them.
        if root and (not name or (root.torch, root.memory_bytes) > (online[name].torch, online[name].memory_bytes)):
            name, spec = root.node, without_data
    if name:
        spec["nodes"]["select"] = {"names": [name]}
    return spec


def status_of_training(client: Client, version: ModelVersion) -> JobStatus | None:
    """Return the status of the job that trained a version, or None if it was uploaded or the job has been removed."""
    try:
        status = brief_status(client, version.job) if version.job else None
    except ConfigError:
        return None
    return status if status is not None and status.version == version.ref else None


def _cuts_model(status: JobStatus) -> bool:
    return status.method in METHODS and METHODS[status.method].segments is not None


def run_export(client: Client, spec: dict[str, Any], log: Log, timeout_s: float | None) -> None:
    """Submit an export job, and wait for it to end and for the coordinator to check its files.

    Raises:
        JobFailed: The job did not finish.
        Refused: No node can take the job now, or the coordinator rejects the export.
        TimedOut: The job has not ended after `timeout_s`.
    """
    client.ask(PlanJob(spec))  # refused if no node could take it now
    job = client.ask(SubmitJob(spec, secrets.token_hex(16))).job
    started_at = time.monotonic()
    logged = set()
    still_running_hint = f"{job} keeps running; `fogctl job watch {job}` shows it"

    def has_ended(status: JobStatus) -> bool:
        if status.state in ENDED_STATES:
            return True
        if timeout_s is not None and time.monotonic() - started_at >= timeout_s:
            raise TimedOut(f"no export after {timeout_s:g} s ({status.line}); {still_running_hint}")
        # Do not log a status again if only its numbers or paths have changed.
        if (text := mask_paths_and_numbers(status.line)) not in logged:
            logged.add(text)
            log(f"{job}: {status.line}")
        return False

    try:
        final_status = poll(client, ReadJob(job), has_ended)
    except KeyboardInterrupt:
        raise KeyboardInterrupt(still_running_hint) from None
    if final_status.state != FINISHED:
        raise JobFailed(f"{job}: {final_status.why or '; '.join(final_status.problems) or final_status.state}")
    ref = spec["model"]["registry"]
    precision = spec["model"]["precision"]
    checked_version = poll(client, ReadModel(ref), lambda details: not details.pending).version
    if precision in checked_version.failed:
        raise Refused(f"the coordinator refuses the {precision} export of {ref}: {checked_version.failed[precision]}")
    if precision in checked_version.exports:
        for text in checked_version.exports[precision].notes or ():
            log(f"warning: {printable(text, 500)}")
    log(f"{ref}: {precision} is ready")
