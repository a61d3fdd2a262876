"""The model of a new job, looked up in the registry: a tag that moves, or a newer version, changes no job. Pure."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from fog_common.wire.serving import StoredFile
from fog_coordinator.models.registry import ModelRegistry
from fog_learning.job.registered import registered_model
from fog_learning.job.sections import JobFile
from fog_learning.methods.base import Method


def pin(file: JobFile, method: Method, models: ModelRegistry) -> tuple[JobFile, tuple[StoredFile, ...]]:
    """(the job with the number of its model's version, the files that its workers need to start). ConfigError for an unknown model or version."""
    if (wanted := registered_model(file)) is None:
        return file, ()
    version = models.resolve(wanted.registry)
    return replace(file, model={**file.model, "registry": version.ref}), () if method.serves else (version.source,)


def unpinned(spec: dict[str, Any]) -> dict[str, Any]:
    """What a job file and the same job after `pin` have in common."""
    model = spec["model"]
    return {**spec, "model": {**model, "registry": model["registry"].partition(":")[0]}} if "registry" in model else spec
