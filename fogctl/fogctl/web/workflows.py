"""Operations that take more than one verb, each with its arguments. They never read a file that a request names on this machine."""

from __future__ import annotations

import re
import zipfile
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Final, cast

from msgspec import Meta, Struct

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import Submitted
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.requests import FetchResult, OpenFile, StartRollout
from fog_common.wire.api.rollouts import RolloutPolicy, RolloutStatus
from fog_common.wire.serving.deployment import Precision, StoredFile
from fog_common.wire.types import Hash
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import job_in
from fog_learning.validation.job_warnings import warnings_in
from fogctl.serving_job import serving_spec
from fogctl.web.gateway import Gateway
from foglearn import files, submission
from foglearn.exporting import ensure_export
from foglearn.job_polling import brief

EXPORT_S: Final = 240.0
"""Longest wait for a node's export. Browsers give a request up after five minutes."""
SOURCE: Final = "job file"


@dataclass(frozen=True, slots=True)
class Call:
    gateway: Gateway
    folder: Path = Path()
    """Of an operation with files: temporary, and deleted after the response."""

    @property
    def upload(self) -> Path:
        """The request's body."""
        return self.folder / ".upload"


class JobText(Struct, frozen=True, forbid_unknown_fields=True):
    text: str
    """The job file, as YAML."""
    token: str = ""
    """The same token never submits twice."""


class JobCheck(Struct, frozen=True, kw_only=True):
    problem: str = ""
    """Why the file cannot be submitted."""
    line: int | None = None
    """Where that problem is, from 1."""
    warnings: tuple[str, ...] = ()
    plan: DryRun | None = None
    waits: str = ""
    """Why a correct file has no plan on the present fleet."""


def check_job(call: Call, asked: JobText) -> JobCheck:
    """Check a job file and plan it. A mistake in the file is part of the answer, with its line."""
    with call.gateway.client() as client:
        try:
            spec, warnings = _job(asked.text)
            try:
                return JobCheck(warnings=warnings, plan=submission.plan(client, spec))
            except Refused as error:
                return JobCheck(warnings=warnings, waits=str(error))
        except ConfigError as error:
            place = re.match(rf"{SOURCE}(?::(\d+))?(?::\d+)?: ", str(error))
            problem = str(error)[place.end() if place else 0 :].replace(f"\n{SOURCE}: ", "\n").replace(f"\n{SOURCE}:", "\nLine ")
            return JobCheck(problem=problem, line=int(place[1]) if place and place[1] else None)


def submit_job(call: Call, asked: JobText) -> Submitted:
    """Submit a job file."""
    spec = _job(asked.text)[0]
    with call.gateway.client() as client:
        return submission.submit(client, spec, asked.token, note=lambda text: None, warn=lambda text: None)


def _job(text: str) -> tuple[dict[str, Any], tuple[str, ...]]:
    document = config.compose(text, SOURCE)
    _refuse_local(document, document.root)
    job = job_in(document, fit=True)
    _refuse_local(document, spec := job_spec(job))  # the reader also finds a project in the working directory
    return spec, tuple(text.replace(f"{SOURCE}:", "line ", 1) for text in warnings_in(document, job, False))


def _refuse_local(document: config.Document, job: dict[str, Any]) -> None:
    """Otherwise whoever has the token could have this machine's folders signed and shipped, or make it download."""
    for section, key in (("learner", "project"), ("strategy", "project"), ("model", "source")):
        named = job[section].get(key) if isinstance(job.get(section), dict) else None
        if named and not (key == "source" and re.fullmatch(r"[a-z0-9-]+:[a-z0-9-]+", str(named))):
            raise document.error((section, key), "the web page ships no folder and downloads no model; use `fogctl submit` for this job")


class ServeModel(Struct, frozen=True, forbid_unknown_fields=True):
    model: str
    on: tuple[str, ...] = ()
    """As --on: `tier=edge`, `label.line=3`."""
    precision: Precision = "float32"
    name: str = ""


def serve(call: Call, asked: ServeModel) -> Submitted:
    """Export a version if it has to, and submit the job that serves it. Does not wait for the nodes."""
    spec = serving_spec(asked.model, asked.on, asked.precision, asked.name or None, ())
    with call.gateway.client() as client:
        return submission.start_serving(client, spec, at_most_s=EXPORT_S)


def roll_out(call: Call, asked: StartRollout) -> RolloutStatus:
    """Export a version if it has to, and start its rollout."""
    config.convert(asked.policy, RolloutPolicy, key="policy")
    with call.gateway.client() as client:
        if (serving := brief(client, asked.job).serving) is not None:
            ensure_export(client, asked.model, cast(Precision, serving.precision), at_most_s=EXPORT_S)
        return client.ask(asked)


class Samples(Struct, frozen=True, forbid_unknown_fields=True):
    model: str
    name: Annotated[str, Meta(min_length=1, max_length=255)]
    """The file's name, whose suffix gives its format."""
    node: str = ""


def infer(call: Call, asked: Samples) -> dict[str, Any]:
    """Send the samples in a file to a served model, as `fogctl infer` does."""
    if {"/", "\0"} & {*asked.name} or asked.name in (".", "..") or len(asked.name.encode()) > 255:
        raise ConfigError("name: expected the name of a file, without its folder")
    if find_spec("numpy") is None:
        raise ConfigError("reading samples needs more packages where `fogctl ui` runs: pip install 'foglearn[serve]'")
    from fogctl.prediction.served_answers import ask_served

    file, folder = call.upload.rename(call.folder / asked.name), f"{call.folder}/"
    with call.gateway.client() as client:
        try:
            found = ask_served(client, asked.model, [str(file)], asked.node, "", client.timeout_s)
        except ConfigError as error:
            raise ConfigError(str(error).replace(folder, "")) from None
    return found | {"notes": [note.replace(folder, "") for note in found["notes"]]}


class NoArguments(Struct, frozen=True, forbid_unknown_fields=True):
    pass


def store_file(call: Call, asked: NoArguments) -> StoredFile:
    """Hand a file to the coordinator, for `model.push`, `weights.push` or `module.push` within an hour."""
    with call.gateway.client() as client:
        return files.upload(client, call.upload)


class FileDigest(Struct, frozen=True, forbid_unknown_fields=True):
    digest: Hash


def download_file(call: Call, asked: FileDigest) -> Path:
    """Download a stored file, such as an export that `model.show` names."""
    with call.gateway.client() as client:
        files.download(client, client.ask(OpenFile(asked.digest, client.session)), call.folder / asked.digest)
    return call.folder / asked.digest


def download_result(call: Call, asked: FetchResult) -> Path:
    """Download the files of `fogctl job result` as a ZIP archive."""
    call.gateway.write_result(asked, folder := call.folder / "result")
    with zipfile.ZipFile(call.folder / "result.zip", "w", strict_timestamps=False) as archive:
        for path in sorted(folder.rglob("*")):
            archive.write(path, path.relative_to(folder))
    return call.folder / "result.zip"
