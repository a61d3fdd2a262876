"""Fetch of a job's result: the weights come as a stored file, the figures with the reply."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from fog_common.errors import ConfigError, WireError
from fog_common.files.store import MemoryFiles
from fog_common.formats import FORMAT
from fog_common.wire import tensors
from fog_common.wire.api.jobs import JobResult, ModelCard
from fog_common.wire.api.shown import shown
from fog_common.wire.api.verbs import FetchResult
from fog_common.wire.own_models import LACKS
from foglearn.client import Client
from foglearn.files import fetch_into


def fetch(client: Client, job: str, folder: Path, round_: str = "") -> dict[str, Any]:
    """Write JOB.json, and JOB.safetensors and JOB.nodes/ if the job has them; returns the data of --json. round_: see FetchResult; its number is in the names.

    Errors of the coordinator (JobFailed, ConfigError …); TimedOut if the weights stop coming.
    """
    check_folder(folder)
    return write_result(client.ask(FetchResult(job, round_)), partial(_weights, client), folder)


def write_result(body: JobResult, read: Callable[[str], memoryview], folder: Path) -> dict[str, Any]:
    """As `fetch`. read: digest -> the bytes of a stored file."""
    from fog_learning.models.card import own_path
    from fog_learning.models.result_file import check_replaceable

    job = body.job
    name = f"{job}.{body.round}" if body.round else job
    metrics, weights = folder / f"{name}.json", folder / f"{name}.safetensors"
    for path in (metrics, weights, *(own_path(weights, model.node) for model in body.status.own_models)):
        check_replaceable(path)
    content = read(body.digest) if body.digest else None
    folder.mkdir(parents=True, exist_ok=True)
    if content is not None:
        write_whole(weights, *described(content, body.model))
    write_whole(metrics, json.dumps({"format": FORMAT, **shown(body)}, indent=1, ensure_ascii=False).encode() + b"\n")
    own = {} if body.round else _write_own(body, read, content if body.overlaid else None, weights)
    return {
        "job": job,
        "state": body.state,
        "numbers": body.numbers,
        "rounds": body.rounds,
        "digest": body.digest,
        "metrics": str(metrics),
        "weights": str(weights) if content is not None else None,
        "weights_bytes": len(content) if content is not None else 0,
        **({"by_node": shown(body.status.by_node)} if body.status.by_node and not body.round else {}),
        **own,
    }


def _write_own(body: JobResult, read: Callable[[str], memoryview], shared: memoryview | None, weights: Path) -> dict[str, Any]:
    """Write the whole model of each node, and remove an older file of a node without one; returns their part of --json."""
    if body.model is None or not body.status.own_models:
        return {}
    from fog_learning.job.groups import job_of
    from fog_learning.job.sections import JobFile
    from fog_learning.models.card import own_file, own_path

    job, groups = msgspec.convert(body.status.spec, JobFile), {slot.slot: slot.model for slot in body.status.slots}
    paths = {model.node: own_path(weights, model.node) for model in body.status.own_models}
    for model in body.status.own_models:
        if model.digest:
            paths[model.node].parent.mkdir(exist_ok=True)
            write_whole(paths[model.node], own_file(body.model, model.node, job_of(job, groups[model.slot]).model, read(model.digest), shared))
        else:
            paths.pop(model.node).unlink(missing_ok=True)
    missing = {model.node: LACKS[model.lack] for model in body.status.own_models if model.lack is not None}
    return {"own_models": {node: str(path) for node, path in paths.items()}, "without_model": missing}


def _weights(client: Client, digest: str) -> memoryview:
    store = MemoryFiles()
    fetch_into(client, digest, store)
    return memoryview(store.contents[digest])


def check_folder(folder: Path) -> None:
    """ConfigError if a file is in the way of --out."""
    if blocked := next((place for place in (folder, *folder.parents) if place.exists() and not place.is_dir()), None):
        raise ConfigError(f"--out {folder}: {blocked} is not a folder")


def described(content: memoryview, card: ModelCard | None) -> tuple[bytes | memoryview, ...]:
    """The weights with the description of their model; as they are if they hold no tensors (a backend that stands in for torch)."""
    from fog_learning.models.card import result_metadata

    try:
        return tensors.labelled(content, result_metadata(card)) if card is not None else (content,)
    except WireError:
        return (content,)


def write_whole(path: Path, *parts: bytes | memoryview) -> None:
    """Write a file, whole or not at all."""
    draft = path.with_name(path.name + ".part")
    with open(draft, "wb") as file:
        for part in parts:
            file.write(part)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)
