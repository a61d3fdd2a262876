"""The operations of the `fogctl ui` HTTP API that take several steps, and the structs for their arguments.

They submit jobs, serve models, and move files.

The operations never read a file on this machine that a request names. Their docstrings are published in the OpenAPI
document. Each must have a parameter named `arguments`, whose annotation is the struct into which a request is parsed.
"""

from __future__ import annotations

import re
import threading
import zipfile
from contextlib import nullcontext
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.ids import Id
from fog_common.wire.api.datasets import DatasetList
from fog_common.wire.api.jobs import JobSubmitted
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.requests import FetchResult, OpenFile, StartRollout
from fog_common.wire.api.retraining import LoopStatus
from fog_common.wire.api.rollouts import RolloutPolicy, RolloutStatus
from fog_common.wire.serving.deployment import Precision, StoredFile
from fog_common.wire.types import Hash, StrictStruct
from fog_learning.job.detector import DEFAULT_SOURCE
from fog_learning.job.pretrained import is_pretrained, pretrained_of
from fog_learning.validation.job_reader import job_from_document, stated_spec
from fog_learning.validation.job_warnings import collect_warnings
from fogctl.serving_job import serving_spec
from fogctl.web.gateway import Gateway
from foglearn import exporting, files, loops, submission
from foglearn.choosing.examples import PHOTO_BASE
from foglearn.datasets import list_datasets
from foglearn.job_completion import JobCompleter

EXPORT_TIMEOUT_S: Final = 240.0
"""How long to wait for a node's export. Browsers abandon a request after five minutes."""
DOCUMENT_NAME: Final = "job file"
"""Takes the place of the file's name in error messages, which begin with NAME:LINE:COLUMN."""
HUB_MODELS: Final = (PHOTO_BASE, DEFAULT_SOURCE)
"""The pretrained models that a job file from the page may have this machine download: those that foglearn chooses."""
PREPARING_BASE: Final = threading.Lock()
"""Held while a job with a pretrained model is submitted. Torch cannot export in two threads at once."""


@dataclass(frozen=True, slots=True)
class OperationContext:
    """What an operation works with."""

    gateway: Gateway
    folder: Path = Path()
    """For an operation that handles files, a temporary folder that is deleted after the response."""
    may_write: bool = False
    """Whether the server was started with --write. Only then may a check make the nodes read their data."""

    @property
    def upload_path(self) -> Path:
        """The file that holds the request's body."""
        return self.folder / ".upload"


class JobText(StrictStruct):
    text: str
    """The job file, as YAML."""
    token: str = ""
    """An idempotency key: a second request with the same token submits no second job."""


class JobCheck(Struct, frozen=True, kw_only=True):
    """The outcome of checking a job file. `plan` says how the job would be placed on the present nodes."""

    problem: str = ""
    """Why the file cannot be submitted."""
    line: int | None = None
    """The line of that problem, counted from 1."""
    warnings: tuple[str, ...] = ()
    plan: DryRun | None = None
    waits: str = ""
    """Why a correct file has no plan on the present fleet."""


class AllData(StrictStruct):
    """The arguments of `data.list`, which has none."""


def list_data(context: OperationContext, arguments: AllData) -> DatasetList:
    """List the data sets on the nodes, with their kind, examples, classes and problems."""
    with context.gateway.client() as client:
        return list_datasets(client)


def check_job(context: OperationContext, arguments: JobText) -> JobCheck:
    """Check a job file and plan it. A mistake in the file is part of the answer, with its line."""
    with context.gateway.client() as client:
        try:
            spec, warnings = _parse_job(arguments.text)
            notes: list[str] = []
            spec = JobCompleter(client, notes.append, asks_nodes=context.may_write).complete(spec)
            warnings += tuple(note.removeprefix("warning: ") for note in notes)
            try:
                # A plan needs the prepared model, and a read-only viewer must not make this machine fetch or export it.
                if source := _hub_model(spec):
                    waits = f"The job file is correct. It has no plan yet, since {source} is prepared when you submit."
                    return JobCheck(warnings=warnings, waits=waits)
                return JobCheck(warnings=warnings, plan=submission.plan(client, spec, asks_for_shape=False))
            except Refused as error:
                return JobCheck(warnings=warnings, waits=str(error))
        except ConfigError as error:
            location = re.match(rf"{DOCUMENT_NAME}(?::(\d+))?(?::\d+)?: ", str(error))
            message = str(error)[location.end() :] if location else str(error)
            # Any further problems follow on lines of their own, which also start with the file's name.
            problem = message.replace(f"\n{DOCUMENT_NAME}: ", "\n").replace(f"\n{DOCUMENT_NAME}:", "\nLine ")
            return JobCheck(problem=problem, line=int(location[1]) if location and location[1] else None)


def submit_job(context: OperationContext, arguments: JobText) -> JobSubmitted:
    """Submit a job file. The first job with a pretrained model takes a minute or more, while that is prepared."""
    spec, _ = _parse_job(arguments.text)
    return submit_spec(context, spec, arguments.token)


def submit_spec(context: OperationContext, spec: dict[str, Any], token: str) -> JobSubmitted:
    """Submit a validated job. A request that is repeated while its pretrained model is prepared waits for the first."""
    with PREPARING_BASE if _hub_model(spec) else nullcontext(), context.gateway.client() as client:
        return submission.submit(client, spec, token, log=lambda text: None, warn=lambda text: None)


def _hub_model(spec: dict[str, Any]) -> str | None:
    """Return the pretrained model that this machine must fetch for the job, or None if there is none to fetch."""
    model = spec.get("model", {})
    section = pretrained_of(model) if is_pretrained(model) else None
    return None if section is None or section.in_registry else section.source


def _parse_job(text: str) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Parse the text of a job file, and return the job as a dictionary with the warnings about it.

    Raises ConfigError if the job is invalid, or could never start (`require_startable`).
    """
    document = config.compose(text, DOCUMENT_NAME)  # parsed YAML that remembers the line of each key
    _reject_local_references(document, document.root)
    job = job_from_document(document, require_startable=True)
    spec = stated_spec(document, job)
    # Check again, because parsing may have filled in a project folder that it found in the working directory.
    _reject_local_references(document, spec)
    # The nodes are not known here, so do not assume a flat fleet, in which all have the same tier and site.
    warnings = collect_warnings(document, job, is_flat_fleet=False)
    return spec, tuple(warning.replace(f"{DOCUMENT_NAME}:", "line ", 1) for warning in warnings)


def _reject_local_references(document: config.Document, job: dict[str, Any]) -> None:
    """Refuse a job that names a local folder, or a model of the hub that is not among HUB_MODELS.

    Without this check, anyone with the API's bearer token could have this machine's folders signed and uploaded. They
    could also fill its disk with models, or have it fetch private ones with its own HF_TOKEN and then download them
    from the registry.
    """

    def value_of(section: str, key: str) -> Any:
        return job[section].get(key) if isinstance(job.get(section), dict) else None

    for section in ("learner", "strategy"):
        if value_of(section, "project"):
            raise document.error(
                (section, "project"), "the web page ships no folder with code; use `fogctl submit` for this job"
            )
    source = value_of("model", "source")
    # A model that is already in the coordinator's registry is written NAME:VERSION, and needs no download.
    if not source or re.fullmatch(r"[a-z0-9-]+:[a-z0-9-]+", str(source)):
        return
    if source not in HUB_MODELS:
        raise document.error(
            ("model", "source"),
            f"the web page reads no folder, and downloads only {' and '.join(HUB_MODELS)}; "
            "use `fogctl submit` for this job, or name a base that is listed under Models, as NAME:NUMBER",
        )
    if Path(source).is_dir():  # such a folder would be read in place of the hub
        raise document.error(
            ("model", "source"),
            f"{source} is a folder where `fogctl ui` runs, and the web page reads none; use `fogctl submit` for this job",
        )


class ServeModel(StrictStruct):
    model: str
    on: tuple[str, ...] = ()
    """Selects the nodes that serve, like the option --on. Examples are `tier=edge` and `label.line=3`."""
    precision: Precision = "float32"
    name: str = ""
    sources: tuple[str, ...] = ()
    """The cameras and sensors that feed the model, like the option --source."""
    events: str = ""
    """The broker on which the answers for `sources` are published, like the option --events."""
    hold: float | None = None
    """The seconds for which a change must last before it is published, like the option --hold."""
    alarm_classes: tuple[str, ...] = ()
    """The classes that are not good, like the option --alarm."""


def serve(context: OperationContext, arguments: ServeModel) -> JobSubmitted:
    """Export a version if it has to, and submit the job that serves it. Does not wait for the nodes."""
    spec = serving_spec(
        arguments.model,
        arguments.on,
        arguments.precision,
        arguments.name or None,
        (),
        sources=arguments.sources,
        events=arguments.events or None,
        hold=arguments.hold,
        alarm_classes=arguments.alarm_classes,
    )
    with context.gateway.client() as client:
        return submission.start_serving(client, spec, timeout_s=EXPORT_TIMEOUT_S)


def roll_out(context: OperationContext, arguments: StartRollout) -> RolloutStatus:
    """Export a version if it has to, and start its rollout."""
    config.convert(arguments.policy, RolloutPolicy, key="policy")  # refuse a bad policy before the slow export
    with context.gateway.client() as client:
        return exporting.roll_out(client, arguments, timeout_s=EXPORT_TIMEOUT_S)


class BeginLoop(StrictStruct):
    model: Id
    """The name of the served model."""


def begin_loop(context: OperationContext, arguments: BeginLoop) -> LoopStatus:
    """Start the loop that retrains a served model as labels arrive, with the job that has trained it."""
    with context.gateway.client() as client:
        return loops.start_loop_of(client, arguments.model, log=lambda text: None)


class Samples(StrictStruct):
    model: str
    name: Annotated[str, Meta(min_length=1, max_length=255)]
    """The file's name, whose suffix gives its format."""
    node: str = ""


def infer(context: OperationContext, arguments: Samples) -> dict[str, Any]:
    """Send the samples in a file to a served model, as `fogctl infer` does."""
    if {"/", "\0"} & {*arguments.name} or arguments.name in (".", "..") or len(arguments.name.encode()) > 255:
        raise ConfigError("name: expected the name of a file, without its folder")
    if find_spec("numpy") is None:
        raise ConfigError("reading samples needs more packages where `fogctl ui` runs: pip install 'foglearn[serve]'")
    from fogctl.web.sample_limits import check_sample_size, limited_memory
    from foglearn.answers.stream import AnswerOptions, Answers
    from foglearn.inference import InferenceClient

    file = context.upload_path.rename(context.folder / arguments.name)
    folder = f"{context.folder}/"  # removed from errors and notes, so that they show only the name of the user's file
    with limited_memory(), context.gateway.client() as client:
        try:
            model = InferenceClient.for_samples(client, arguments.model, arguments.node)
            check_sample_size(file, model.signature)
            predictions = Answers(model, [str(file)], AnswerOptions(deadline_s=client.timeout_s)).as_json()
        except ConfigError as error:
            raise ConfigError(str(error).replace(folder, "")) from None
    return predictions | {"notes": [note.replace(folder, "") for note in predictions["notes"]]}


class NoArguments(StrictStruct):
    pass


def store_file(context: OperationContext, arguments: NoArguments) -> StoredFile:
    """Hand a file to the coordinator, for `model.push`, `weights.push` or `module.push` within an hour."""
    with context.gateway.client() as client:
        return files.upload(client, context.upload_path)


class FileDigest(StrictStruct):
    digest: Hash


def download_file(context: OperationContext, arguments: FileDigest) -> Path:
    """Download a stored file, such as an export that `model.show` names."""
    with context.gateway.client() as client:
        opened_file = client.ask(OpenFile(arguments.digest, client.session))
        files.download(client, opened_file, context.folder / arguments.digest)
    return context.folder / arguments.digest


def download_result(context: OperationContext, arguments: FetchResult) -> Path:
    """Download the files of `fogctl job result` as a ZIP archive."""
    folder = context.folder / "result"
    context.gateway.write_result(arguments, folder)
    with zipfile.ZipFile(context.folder / "result.zip", "w", strict_timestamps=False) as archive:
        for path in sorted(folder.rglob("*")):
            archive.write(path, path.relative_to(folder))
    return context.folder / "result.zip"
