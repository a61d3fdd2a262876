"""Fetch of a job's result: the weights come as a stored file, the figures with the reply."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import msgspec

from fog_common.errors import ConfigError, WireError
from fog_common.files.store import MemoryFiles
from fog_common.wire import tensors
from fog_common.wire.api.jobs import CARD, ModelCard
from fog_common.wire.api.shown import shown
from fog_common.wire.api.verbs import FetchResult
from fogctl.client import Client
from fogctl.files import fetch_into


def fetch(client: Client, job: str, folder: Path, round_: str = "") -> dict[str, Any]:
    """Write JOB.json and, if the job has weights, JOB.safetensors; returns the data of --json. round_: see FetchResult; its number is in the names.

    Errors of the coordinator (JobFailed, ConfigError …); TimedOut if the weights stop coming.
    """
    check_folder(folder)
    body = client.ask(FetchResult(job, round_))
    name = f"{job}.{body.round}" if body.round else job
    metrics, weights = folder / f"{name}.json", folder / f"{name}.safetensors"
    content = _weights(client, body.digest) if body.digest else None
    folder.mkdir(parents=True, exist_ok=True)
    if content is not None:
        write_whole(weights, *described(content, body.model))
    write_whole(metrics, json.dumps(shown(body), indent=1, ensure_ascii=False).encode() + b"\n")
    return {
        "job": job,
        "state": body.state,
        "numbers": body.numbers,
        "rounds": body.rounds,
        "digest": body.digest,
        "metrics": str(metrics),
        "weights": str(weights) if content is not None else None,
        "weights_bytes": len(content) if content is not None else 0,
    }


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
    try:
        return tensors.labelled(content, {CARD: msgspec.json.encode(card).decode()}) if card is not None else (content,)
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
