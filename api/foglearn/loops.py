"""Starts a loop, in which the coordinator retrains a served model as labels arrive.

A loop's YAML file holds a training job under the key `job`. Without a file, the model's own job is reused. The
coordinator runs that job once in each cycle, on the request rows that the serving nodes have captured (stored).
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.label_advice import labelling_setup
from fog_common.wire.api.models import ModelVersion, split_reference
from fog_common.wire.api.requests import ListNodes, ReadModel, ReadRollout, StartLoop
from fog_common.wire.api.retraining import LoopFile, LoopStatus
from fog_common.wire.api.serving import ServingInfo
from fog_common.wire.text import format_list
from fog_learning.core.registry import method_of
from fog_learning.features.retraining import check_can_train_on_captured
from fog_learning.job.sections import JobFile
from fog_learning.job.sums import is_from_sums
from fog_learning.serving.inference.checks import labelling_problem
from fog_learning.validation.job_reader import job_from_document, stated_spec
from fog_learning.validation.job_warnings import collect_warnings
from foglearn.client import Client
from foglearn.exporting import status_of_training
from foglearn.job_completion import complete_job
from foglearn.job_polling import brief_status, poll_brief_status
from foglearn.jobfile import to_yaml_types
from foglearn.long_work import Log
from foglearn.pretrained import with_pretrained_base
from foglearn.projects import ship_projects
from foglearn.submission import print_note

TRIGGER_LABELS: Final = 100
"""The new labels that a cycle needs in a loop without a file. That is fewer than the gate's first test takes, so the
gate alone decides when the first cycle begins.
"""
FIRST_REPORT_TIMEOUT_S: Final = 15.0
"""How long after the start of a serving job its nodes may take to report that they capture."""
_PREPARED_KEYS: Final = ("job.model", "job.data", "job.learner", "job.strategy")
"""The keys for which this machine may have to prepare and upload files."""


def names_model(text: str) -> bool:
    """Whether the text is a model rather than a loop file. A folder of that name, such as its photos, is no file."""
    try:
        split_reference(text)
    except ConfigError:
        return False
    return not os.path.isfile(text)


def with_changes(document: config.Document, changes: Mapping[str, Any], option: str = "changes") -> config.Document:
    """Return a loop file with other values, by dotted key. Errors about them will name `option`."""
    return document.with_overrides(option, to_yaml_types(changes, (option,)))


def start_loop_of(
    client: Client,
    model: str,
    changes: Mapping[str, Any] = {},
    *,
    option: str = "changes",
    key: Path | None = None,
    unsigned: bool = False,
    log: Log = warnings.warn,
) -> LoopStatus:
    """Start the loop of a served model, with the job that has trained the served version.

    `changes` and `option` are as in `with_changes`, and the other arguments as in `submit_loop`.

    Raises:
        ConfigError: No job serves the model, or a change is wrong.
        Refused: The model cannot be retrained, or no node captures its requests.
    """
    name, separator, _ = model.partition(":")
    if separator:
        raise ConfigError(f"a loop retrains whichever version is served; leave it out: `fogctl loop start {name}`")
    serving_job = client.ask(ReadRollout(model=model)).job
    serving = brief_status(client, serving_job).serving
    assert serving is not None
    if serving.signature is not None and (reason := labelling_problem(serving.signature)):
        raise Refused(f"a loop cannot retrain {model}: {reason}; for a new version, run `fogctl train` on new data")
    version = client.ask(ReadModel(f"{model}:{serving.version}")).version
    job = _job_of(client, version)
    nodes = _capturing_nodes(client, serving_job, model)
    settings = _loop_settings(client, model, job, nodes, log)
    try:
        file = read_loop(with_changes(config.Document(settings, ""), changes, option), lambda text: None)
    except ConfigError as error:
        if changes:
            raise
        raise Refused(f"a loop cannot reuse the job of {version.ref}: {error}; see `fogctl docs loop`") from None
    if any(changed == "job" or changed.startswith(_PREPARED_KEYS) for changed in changes):
        return submit_loop(client, file, key, unsigned, log)
    return client.ask(StartLoop(model, msgspec.to_builtins(file)))  # the coordinator has the job's files already


def _job_of(client: Client, version: ModelVersion) -> dict[str, Any]:
    """Return the job that has trained a version, or raise Refused."""
    if not version.job or version.card is None:
        raise Refused(f"a loop cannot retrain {version.ref}, because it was pushed, and no job has trained it")
    if (status := status_of_training(client, version)) is not None:
        return status.spec
    # The version's record has all that matters to a model from sums, unless the job had privacy.
    card = version.card
    if not (is_from_sums(card.model) and version.data and not card.privacy):
        raise Refused(
            f"the job {version.job}, which has trained {version.ref}, was removed; "
            "write its keys into a loop file (see `fogctl docs loop`), or train and serve the model again"
        )
    return {
        "method": {"name": "fedavg"},
        "model": card.model,
        "data": {**version.data_keys, "name": version.data, "scale": card.scale},
        "evaluation": {"where": "none"},
        "seed": version.seed,
    }


def _capturing_nodes(client: Client, serving_job: str, model: str) -> list[str]:
    """Return the nodes that capture the model's requests, or raise Refused if there are none."""

    def nodes_of(serving: ServingInfo | None) -> list[str]:
        return [server.node for server in (serving.nodes if serving else ()) if server.capture]

    def is_known(status: JobStatus) -> bool:
        has_just_started = status.now - (status.started_at or 0.0) < FIRST_REPORT_TIMEOUT_S
        return bool(nodes_of(status.serving)) or not has_just_started

    serving = poll_brief_status(client, serving_job, is_known).serving
    if nodes := nodes_of(serving):
        return nodes
    if serving is None or not any(server.state == "answering" for server in serving.nodes):
        raise Refused(f"no node answers with {model} now; see `fogctl job status {serving_job}`")
    setup = labelling_setup(model, (), client.user)
    raise Refused(f"no node captures the requests to {model}, so none can be labelled; {setup}")


def _loop_settings(client: Client, model: str, job: dict[str, Any], nodes: list[str], log: Log) -> dict[str, Any]:
    """Return the loop file that runs a job again. `nodes` are those that capture."""
    settings: dict[str, Any] = {"model": model, "trigger": {"labels": TRIGGER_LABELS}}
    job = dict(job)
    select = job.get("nodes", {}).get("select", {})
    if retrain := job.pop("retrain", None):
        settings["old_rows"] = retrain["old_rows"]
        select = {}  # a cycle names the nodes that were there at its time
    elif select.get("names"):
        select = {"names": sorted({*select["names"], *nodes})}
    data = job.get("data", {})
    if data.get("local") and not job.get("learner") and settings.get("old_rows") != 0:
        name = data["name"]
        holders = {node.node for node in client.ask(ListNodes()).nodes if name in node.datasets}
        lacking = [node for node in nodes if node not in holders]
        if lacking == nodes:
            log(f"no node that captures has the data set {name}, so new versions learn from the labels alone")
            settings["old_rows"] = 0.0
            job["evaluation"] = {"where": "none"}
        elif lacking:
            log(f"the data set {name} is not on {format_list(lacking)}, so labels from there only test new versions")
            select = {"names": sorted(holders.intersection(select.get("names") or holders))}
    job["nodes"] = {**job.get("nodes", {}), "select": select}
    return {**settings, "job": job}


def read_loop(document: config.Document, warn: Log = warnings.warn) -> LoopFile:
    """Validate a loop file and the job in it, or raise ConfigError with the line of the mistake.

    `warn` receives a message for each key that has no effect.
    """
    if "method" in document.root:
        raise document.error(
            ("method",), "this looks like a job file; a loop file has its keys under `job` (see `fogctl docs loop`)"
        )
    file = document.to(LoopFile)
    if "retrain" in file.job:
        raise document.error(("job", "retrain"), "the loop sets this in each cycle; remove the section")

    def within_job_section(by_path: dict[config.KeyPath, Any]) -> dict[config.KeyPath, Any]:
        return {path[1:]: value for path, value in by_path.items() if path[:1] == ("job",)}

    # Make the section a document of its own, whose errors still point at the lines of the loop file.
    section = config.Document(
        # The job as a cycle runs it, with the section `retrain`, which names the model to start from.
        file.cycle_job(file.model),
        document.source,
        within_job_section(document.lines),
        within_job_section(document.override_options),
        within_job_section(document.number_literals),
    )
    _require_captured(section)
    job = job_from_document(section, require_startable=True)
    # The nodes are not known here, so do not assume that they are all of one kind and at one site (flat).
    for text in collect_warnings(section, job, is_flat_fleet=False):
        warn(text)
    # `retrain` was added only for the validation.
    return replace(file, job=stated_spec(section, replace(job, retrain=UNSET)))


def _require_captured(section: config.Document) -> None:
    """Raise ConfigError if the job cannot train on the rows that serving nodes have captured.

    This is checked first, because another error's remedy could be to move rows between nodes, which a loop must not do.
    """
    try:
        job = section.to(JobFile)
        method_of(job)
    except ConfigError:  # job_from_document reports these errors later
        return
    try:
        check_can_train_on_captured(job)
    except ConfigError as error:
        raise section.add_location(error) from None


def submit_loop(
    client: Client, file: LoopFile, key: Path | None = None, unsigned: bool = False, log: Log | None = None
) -> LoopStatus:
    """Upload the code folders and the pretrained model that a validated loop needs, and start the loop.

    `key` is the private key that signs the code, unless `unsigned` is set. Raises the errors of
    `foglearn.submission.submit`.
    """
    # Complete the job as a cycle runs it. The nodes that capture take part, whether or not they have the data set.
    job = complete_job(client, file.cycle_job(file.model), log or print_note)
    job = {key: value for key, value in job.items() if key != "retrain"}
    job = with_pretrained_base(job, client, push=True, log=log or print_note)
    job = ship_projects(client, job, key, unsigned, log or warnings.warn)
    return client.ask(StartLoop(file.model, msgspec.to_builtins(replace(file, job=job))))
