"""Downloads the result of a training job from the coordinator, and writes it to disk.

The coordinator's reply has the metrics (`numbers`), the model card (`model`), which describes the model, and the
digests (hashes) by which the weights are fetched. Its `round` is 0 unless an earlier round was asked for.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from fog_common.buffers import is_large, iter_chunks, map_file
from fog_common.compat.formats import FORMAT
from fog_common.errors import ConfigError, WireError
from fog_common.files.folder import FolderFileStore
from fog_common.files.spill_to_disk import spare_disk_bytes
from fog_common.files.store import MemoryFileStore
from fog_common.wire import tensors
from fog_common.wire.api.jobs import JobResult, ModelCard
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.reports import ModelReport
from fog_common.wire.api.requests import FetchResult, OpenFile
from fog_common.wire.control.personalised_models import MISSING_MODEL_TEXTS
from fog_learning import load
from foglearn.client import Client
from foglearn.files import fetch_into


class Result:
    """The model and metrics of a job that has ended, from `Job.result` or `Run.result`. It needs no connection.

    Attributes:
        job: The job's name.
        report: How good the model is. Printing it gives a few sentences, and it has the figures behind them, such as
            `right`, `examples`, `interval`, `confused` and `nodes`. None if the coordinator has made none.
        metrics: The metrics of this model.
        baseline: How it compares with trivial predictions, such as the commonest class; None if they could not be
            measured. `baseline.beaten` says whether it is better than all of `baseline.predictions`.
        detection_metrics: How well a detector finds each of its `classes`, each with `name`, `objects`, `ap50`,
            `precision` and `recall`; None for other models, and for the model of an earlier round.
        digest: The digest of the weights; '' if the nodes share none.
        version: NAME:N of the job's last model in the model registry; '' if it is not there.
        privacy: The job's privacy protections, with `epsilon_spent` and `delta` for differential privacy; None if it
            had none. If the job started from another model, `privacy.lineage` has the guarantee of both together.
        problems: What went wrong although the job has a model, each as a sentence with its remedy.
        warnings: What the nodes have found wrong with the job's code, in the same form.
        notes: What the nodes have inferred, left out or found suspicious in their data, each with the nodes' names.
        choices: The compression and the batch shares with which the job ran. As `changes` of the same job, they repeat it.
    """

    def __init__(self, body: JobResult, read: Callable[[str], memoryview], project: str = "") -> None:
        """Load the result's files with `read`, by digest.

        `project` is the local folder of the job's Learner.
        """
        digests = [body.digest]
        if not body.round:  # only the last round has personalised models
            digests += [model.digest for model in body.status.own_models]
        self._body = body
        self._project = project
        self._files = {digest: read(digest) for digest in set(digests) if digest}
        self.job = body.job
        self.report = _report_of(body)
        self.metrics = body.numbers
        self.baseline = body.baseline or None
        self.detection_metrics = None if body.round else body.status.detection_metrics or None
        self.digest = body.digest
        self.version = body.status.version
        self.problems = body.status.problems
        self.warnings = body.status.warnings
        self.notes = body.status.notes or ()
        self.choices = body.status.choices
        self.privacy = body.status.privacy or None

    def __repr__(self) -> str:
        return f"Result({self.job!r}, metrics={self.metrics})"

    def save(self, folder: str | os.PathLike[str] = ".") -> Path:
        """Write the files of `fogctl job result`: JOB.safetensors, JOB.json, and JOB.nodes/ if the nodes have
        personalised models.

        Args:
            folder: It is made if it is missing. An earlier result of the same name is replaced.

        Returns:
            The path of JOB.safetensors, or of JOB.json if the job has no shared weights.

        Raises:
            ConfigError: A file is in the way.
        """
        directory = Path(folder).expanduser()
        check_folder(directory)
        written = write_result(self._body, self._files.__getitem__, directory)
        return Path(written["weights"] or written["metrics"])

    def load(self, node: str = "", **options: Any) -> Any:
        """Open the model, as `foglearn.load` opens the saved file.

        Args:
            node: The node whose personalised model or whose input scaling is wanted.
            **options: Further arguments of `foglearn.load`, such as `allow_models`. If this program has submitted or
                simulated the job, `project` is by default the folder of its Learner; `project=None` gives the arrays
                without running any code.

        Returns:
            A torch module that takes raw samples. For a Learner's job, what its `module` method returns, or else the
                arrays.

        Raises:
            ConfigError: The result has no such model.
            Refused: The model needs code that is not allowed.
        """
        with tempfile.TemporaryDirectory(prefix="foglearn-") as folder:
            defaults: dict[str, Any] = {"project": self._project} if self._project else {}
            return load(self.save(folder).with_suffix(".safetensors"), node, **defaults | options)


def _report_of(body: JobResult) -> ModelReport | None:
    return (body.report if body.round else body.status.report) or None


def download_result(client: Client, job: str, round_: str = "", project: str = "") -> Result:
    """Download a job's result as a `Result`. Raises the errors of `fetch_result`."""
    return Result(client.ask(FetchResult(job, round_)), partial(_download_temporarily, client), project)


def fetch_result(client: Client, job: str, folder: Path, round_: str = "") -> dict[str, Any]:
    """Download a job's result into a folder, and return the data that `--json` prints.

    This writes JOB.json, and JOB.safetensors and JOB.nodes/ if the job has them. `round_` selects a kept round as in
    `FetchResult`, whose number then appears in the file names. Raises the coordinator's errors, such as JobFailed and
    ConfigError, and TimedOut if the download stalls.
    """
    check_folder(folder)
    created_folders = [directory for directory in (folder, *folder.parents) if not directory.exists()]
    try:
        return write_result(client.ask(FetchResult(job, round_)), partial(_download_to_folder, client, folder), folder)
    finally:
        with suppress(OSError):  # only folders that are still empty are removed
            for directory in created_folders:
                directory.rmdir()


def write_result(body: JobResult, read: Callable[[str], memoryview], folder: Path) -> dict[str, Any]:
    """Write the files of `fetch_result` for a reply. `read` returns the content of a stored file, given its digest."""
    from fog_learning.core.model_card import personalised_model_path
    from fog_learning.serving.results.result_file import check_replaceable

    job = body.job
    name = f"{job}.{body.round}" if body.round else job
    metrics_path = folder / f"{name}.json"
    weights_path = folder / f"{name}.safetensors"
    personalised_paths = [personalised_model_path(weights_path, model.node) for model in body.status.own_models]
    for path in (metrics_path, weights_path, *personalised_paths):
        check_replaceable(path)
    content = read(body.digest) if body.digest else None
    folder.mkdir(parents=True, exist_ok=True)
    if content is not None:
        write_atomically(weights_path, *with_model_card(content, body.model))
    metrics_json = json.dumps({"format": FORMAT, **reply_to_json(body)}, indent=1, ensure_ascii=False)
    write_atomically(metrics_path, metrics_json.encode() + b"\n")
    personalised_summary: dict[str, Any] = {}
    if not body.round:
        # With `overlaid`, the personalised models are partial, and take their other tensors from the shared weights.
        personalised_summary = _write_personalised_models(body, read, content if body.overlaid else None, weights_path)
    summary: dict[str, Any] = {
        "job": job,
        "state": body.state,
        "numbers": body.numbers,
        "rounds": body.rounds,
        "digest": body.digest,
        "metrics": str(metrics_path),
        "weights": str(weights_path) if content is not None else None,
        "weights_bytes": len(content) if content is not None else 0,
    }
    if report := _report_of(body):
        summary["report"] = reply_to_json(report)
    summary |= fields_json(body, "baseline")
    if not body.round:
        summary |= fields_json(body.status, "by_node", "class_metrics", "detection_metrics")
    summary |= fields_json(body.status, "problems", "warnings", "notes")
    return summary | personalised_summary


def fields_json(reply: msgspec.Struct, *names: str) -> dict[str, Any]:
    """Return those of a reply's fields that are not empty, in their JSON form. Each is a struct or a tuple of texts."""
    return {
        name: reply_to_json(value) if isinstance(value, msgspec.Struct) else list(value)
        for name in names
        if (value := getattr(reply, name))
    }


def _write_personalised_models(
    body: JobResult, read: Callable[[str], memoryview], shared_weights: memoryview | None, weights: Path
) -> dict[str, Any]:
    """Write each node's full personalised model, and return the corresponding part of the `--json` data.

    If a node has no model, its file from an earlier result is removed.
    """
    if body.model is None or not body.status.own_models:
        return {}
    from fog_learning.core.model_card import pack_personalised_model, personalised_model_path
    from fog_learning.job.sections import JobFile
    from fog_learning.models.groups import job_for_group

    # Groups of nodes may train different architectures. A slot's `model` names its group.
    job = msgspec.convert(body.status.spec, JobFile)
    groups = {slot.slot: slot.model for slot in body.status.slots}
    paths = {model.node: personalised_model_path(weights, model.node) for model in body.status.own_models}
    for model in body.status.own_models:
        if model.digest:
            paths[model.node].parent.mkdir(exist_ok=True)
            architecture = job_for_group(job, groups[model.slot]).model
            write_atomically(
                paths[model.node],
                pack_personalised_model(body.model, model.node, architecture, read(model.digest), shared_weights),
            )
        else:
            paths.pop(model.node).unlink(missing_ok=True)
    missing = {
        model.node: MISSING_MODEL_TEXTS[model.lack] for model in body.status.own_models if model.lack is not None
    }
    return {"own_models": {node: str(path) for node, path in paths.items()}, "without_model": missing}


def _download_to_folder(client: Client, folder: Path, digest: str) -> memoryview:
    """Download a stored file and return its content, which is memory-mapped if it is large.

    A partial download stays in the folder so that a later attempt can resume it. The complete file is unlinked.
    """
    folder.mkdir(parents=True, exist_ok=True)
    tempfile.TemporaryFile(dir=folder).close()  # fail early if the folder is not writable
    store = FolderFileStore(folder)
    fetch_into(client, digest, store)
    with store.path(digest).open("rb") as file:
        store.delete(digest)  # the open file stays readable
        return map_file(file) if is_large(os.fstat(file.fileno()).st_size) else memoryview(file.read())


def _download_temporarily(client: Client, digest: str) -> memoryview:
    """Download a stored file into the temporary folder if it is large and fits there, and otherwise into memory."""
    try:
        free_bytes = spare_disk_bytes(Path(tempfile.gettempdir()))
    except OSError:  # a read-only system
        free_bytes = 0
    size_bytes = client.ask(OpenFile(digest, client.session)).size_bytes
    if is_large(size_bytes) and size_bytes <= free_bytes:
        with tempfile.TemporaryDirectory(prefix="foglearn-") as folder:
            return _download_to_folder(client, Path(folder), digest)
    store = MemoryFileStore()
    fetch_into(client, digest, store)
    return memoryview(store.contents[digest])


def check_folder(folder: Path) -> None:
    """Raise ConfigError if the output folder, or one of its parents, exists but is not a folder."""
    for path in (folder, *folder.parents):
        if path.exists() and not path.is_dir():
            raise ConfigError(f"--out {folder}: {path} is not a folder")


def with_model_card(content: memoryview, card: ModelCard | None) -> tuple[bytes | memoryview, ...]:
    """Return the parts of a weights file with the model card in its metadata.

    Content that holds no tensors, such as the dummy weights of tests, is returned unchanged.
    """
    from fog_learning.core.model_card import result_metadata

    try:
        return tensors.replace_metadata(content, result_metadata(card)) if card is not None else (content,)
    except WireError:
        return (content,)


def write_atomically(path: Path, *parts: bytes | memoryview) -> None:
    """Write the parts to a file, either completely or not at all."""
    temp_path = path.with_name(path.name + ".part")
    try:
        with open(temp_path, "wb") as file:
            for part in parts:
                file.writelines(iter_chunks(part))
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        with suppress(OSError):
            temp_path.unlink()  # free the space, in case the disk is full
        raise
    temp_path.replace(path)
