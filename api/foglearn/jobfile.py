"""Reads a job from a YAML file or a dict, and validates it as far as that is possible without the nodes.

This runs on the user's machine before a job is submitted or simulated. A `Document` is the parsed YAML with the origin
of each value, for error messages. A `spec` is the validated job as a plain dict.
"""

from __future__ import annotations

import inspect
import math
import os
import traceback
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeAlias

from fog_common import config
from fog_common.config.reader import MAX_BYTES
from fog_common.config.validation import MAX_DEPTH
from fog_common.errors import ConfigError
from fog_learning.job.sections import Nodes
from fog_learning.validation.job_reader import job_from_document, stated_spec
from fog_learning.validation.job_warnings import collect_warnings
from foglearn.bundled_files import bundled_files

JobSource: TypeAlias = str | os.PathLike[str] | Mapping[str, Any]


def read_document(path: Path) -> config.Document:
    """Read a job file, or raise ConfigError. For a missing bundled example, the error says how to get it."""
    if not os.path.lexists(path) and path in bundled_files():
        raise ConfigError(
            f"{path}: cannot read: no such file here; "
            "`fogctl examples` writes it and the other examples into this folder"
        )
    return config.read(path)


def document_of(job: JobSource) -> config.Document:
    if isinstance(job, Mapping):
        return config.Document(to_yaml_types(job, ()), "")
    if isinstance(job, str | os.PathLike):
        return read_document(Path(job).expanduser())
    raise ConfigError(f"job: expected the path of a job file or a dict, got {type(job).__name__}")


def checked_spec(
    job: JobSource,
    name: str | None = None,
    changes: Mapping[str, Any] | None = None,
    is_single_site: bool = False,
    grid: Mapping[str, Any] = {},
) -> dict[str, Any]:
    """Validate a job, and return it in the form that the coordinator takes.

    Each key that has no effect causes a UserWarning.

    Args:
        job: A job file, or the same keys as a dict.
        name: Overrides the job's name.
        changes: Values that replace the job's, by dotted key.
        is_single_site: Whether all nodes will be of one kind and on one local network, which affects the warnings.
        grid: The values of one point of a sweep, which are applied after `changes`.

    Raises:
        ConfigError: The job is invalid. The message names the key and, for a file, the line.
    """
    document = document_of(job)
    if changes is not None and not isinstance(changes, Mapping):
        raise ConfigError(f"changes: expected a dict such as {{'train.lr': 0.05}}, got {type(changes).__name__}")
    document = document.with_overrides("changes", to_yaml_types(changes or {}, ("changes",)))
    document = document.with_overrides("grid", grid)
    if name is not None:
        document = document.with_override("argument", "name", name)
    job_file = job_from_document(document, require_startable=True)
    for text in collect_warnings(document, job_file, is_single_site):
        warnings.warn(text, stacklevel=_caller_stacklevel())
    return stated_spec(document, job_file)


def _caller_stacklevel() -> int:
    """Return the `stacklevel` that attributes the caller's warning to the first frame outside this package."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return next((level for level, module in enumerate(modules) if module.partition(".")[0] != __package__), 1)


def to_yaml_types(value: Any, path: config.KeyPath) -> Any:
    """Copy a value into the types that a YAML file can hold. Paths become text, and numpy's numbers become Python's."""
    if len(path) > MAX_DEPTH:
        raise ConfigError(f"{config.format_key_path(path[:2])}: nested deeper than {MAX_DEPTH} levels")
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    elif hasattr(value, "tolist"):
        if math.prod(getattr(value, "shape", ())) > MAX_BYTES:
            raise ConfigError(
                f"{config.format_key_path(path)}: too large for a job; "
                "give the nodes a data set, or push weights to the registry"
            )
        value = value.tolist()
    if isinstance(value, Mapping):
        if bad_keys := [key for key in value if not isinstance(key, str)]:
            raise ConfigError(f"{config.format_key_path(path) or 'job'}: a key must be text, got {bad_keys[0]!r}")
        return {str(key): to_yaml_types(item, (*path, key)) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_yaml_types(item, (*path, index)) for index, item in enumerate(value)]
    if isinstance(value, float) and not math.isfinite(value):
        raise ConfigError(f"{config.format_key_path(path)}: expected a finite number, got {value}")
    if isinstance(value, int) and not -(2**63) <= value < 2**63:
        raise ConfigError(f"{config.format_key_path(path)}: integer of more than 64 bits")
    if value is None or isinstance(value, str | int | float):
        return value
    raise ConfigError(
        f"{config.format_key_path(path)}: expected text, a number, a list or a dict, got {type(value).__name__}"
    )


def refuse_registry_models(spec: dict[str, Any], simulated: bool = False) -> None:
    """Raise ConfigError if the job needs a model from the coordinator's registry, which is empty in a new fleet.

    It is for commands that start their own fleet. With `simulated`, `retrain.model` (the version to continue training)
    is allowed, because a local file stands in.
    """
    if "retrain" in spec and not simulated:
        raise ConfigError(
            "retrain: this command starts a new fleet, which has no version to start from; "
            "use `fogctl sim` or `fogctl submit`"
        )
    if "registry" in spec["model"]:
        raise ConfigError(
            f"model.registry: this command starts a new fleet, which has no {spec['model']['registry']}; "
            "`fogctl demo --stay` trains a model and leaves its fleet running for `fogctl submit`"
        )


def without_labels(spec: dict[str, Any]) -> dict[str, Any]:
    """Stop the job from selecting its nodes by their labels (key-value tags), which newly started nodes do not have.

    The job then selects its nodes by tier.
    """
    select = dict(spec.get("nodes", {}).get("select", {}))
    if not select.pop("labels", None):
        return spec
    select["tier"] = select.get("tier") or Nodes().select.tier
    return {**spec, "nodes": {**spec["nodes"], "select": select}}
