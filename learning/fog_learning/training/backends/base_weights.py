"""Loads the weights that a job starts from instead of random ones (`model.weights`).

They are a safetensors file, which the nodes either hold under a common name or fetch from the coordinator's model
registry. Untrained tensors are those that no optimiser steps, such as running statistics. Frozen ones never change.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from fog_common.buffers import MAX_BLOB_BYTES, iter_chunks, map_file
from fog_common.compat.formats import FormatError
from fog_common.errors import ConfigError, FogError
from fog_common.system.bounded_reads import check_size
from fog_common.wire import tensors
from fog_learning.core.arrays import Arrays, cast_to, to_float64
from fog_learning.core.model_card import check_format_version
from fog_learning.job.base_weights import local_name
from fog_learning.strategies.update_checks import is_finite

FILE_SUFFIX = ".safetensors"
UNTRAINED_METADATA_KEY = "foglearn.untrained"
"""The metadata key that lists the untrained tensors as JSON. Only a file with a full model has it."""
FROZEN_METADATA_KEY = "foglearn.frozen"
"""The metadata key that lists, as JSON, the tensors that training never changes."""


class StoredWeights(Struct, frozen=True):
    """The content of a weights file."""

    arrays: Arrays
    digest: str
    untrained: frozenset[str] | None
    """The names of the tensors that are not trained, or None unless the file declares that it holds a full model."""
    frozen: frozenset[str] = frozenset()


def encode_full_model(
    arrays: Arrays, untrained: Collection[str], frozen: Collection[str] = ()
) -> bytearray | memoryview:
    """Encode a weights file with everything that a node without torch needs to know about the model."""
    names_by_key = {UNTRAINED_METADATA_KEY: untrained, **({FROZEN_METADATA_KEY: frozen} if frozen else {})}
    return arrays.encode({key: msgspec.json.encode(sorted(names)).decode() for key, names in names_by_key.items()})


def candidate_paths(name: str, paths: Mapping[str, str], env: Mapping[str, str]) -> list[Path]:
    """Return the local files that may hold these weights.

    `NAME:N` is version N of a model in the registry. If `paths` lacks it, the local file NAME is used instead.
    """
    name = name if name in paths else local_name(name)
    if name in paths:
        return [Path(paths[name]).expanduser()]
    return [Path(env["FOGLEARN_DATA"]).expanduser() / f"{name}{FILE_SUFFIX}"] if env.get("FOGLEARN_DATA") else []


def load_weights(
    name: str, paths: Mapping[str, str], env: Mapping[str, str], skip: Collection[str] | None = None
) -> StoredWeights:
    """Load the weights file of that name.

    Args:
        paths: The file of each name, from the section `weights:` in the agent's configuration.
        env: The environment, from which FOGLEARN_DATA is read.
        skip: The names of tensors not to read, for a node that has a part of the model.

    Raises:
        ConfigError: The file is missing or malformed, or has an unknown format version.
    """
    candidates = candidate_paths(name, paths, env)
    file = next((path for path in candidates if path.is_file()), None)
    if file is None:
        explanation = "not found: neither weights: in the agent's configuration nor $FOGLEARN_DATA gives its location"
        if candidates:
            explanation = f"not found: no file {', '.join(map(str, candidates))}"
        raise ConfigError(f"model.weights {name} {explanation}; put the same file on every node of the job")
    try:
        check_size(file, MAX_BLOB_BYTES)
        with file.open("rb") as stream:
            content = map_file(stream)
            tensors.unpack(content)  # only to validate it
        # The registry's files are named by their digest and never change. Any other could change while it is mapped.
        if skip is None and not re.fullmatch("[0-9a-f]{64}", file.name):
            content = memoryview(file.read_bytes())
        hasher = hashlib.sha256()
        for chunk in iter_chunks(content):
            hasher.update(chunk)
        metadata = tensors.metadata(content)
        check_format_version(f"model.weights {name}: {file}", metadata)
        if skip is not None:
            part = {key: array.copy() for key, array in Arrays.decode(content).items() if key not in skip}
            return StoredWeights(Arrays(part), hasher.hexdigest()[:16], None)
        untrained = msgspec.json.decode(metadata.get(UNTRAINED_METADATA_KEY, "null"), type=frozenset[str] | None)
        frozen = msgspec.json.decode(metadata.get(FROZEN_METADATA_KEY, "[]"), type=frozenset[str])
        return StoredWeights(Arrays.decode(content), hasher.hexdigest()[:16], untrained, frozen)
    except FormatError:
        raise
    except (OSError, FogError, msgspec.DecodeError) as error:
        raise ConfigError(f"model.weights {name}: {file} cannot be read as safetensors: {error}") from None


def merge_stored_weights(
    name: str, stored: StoredWeights, state: Arrays, model_name: str, untrained: Collection[str] = ()
) -> Arrays:
    """Return the model's `state` with the stored tensors in place of its own, cast to the model's dtypes.

    Raises:
        ConfigError: The file is empty, has an unknown name or a wrong shape, holds a trainable value that is not
            finite, or is the full file of a different model.
    """
    if not stored.arrays:
        raise ConfigError(f"model.weights {name} holds no tensor")
    merged = dict(state)
    for key, tensor in stored.arrays.items():
        if key not in state:
            others = f" (it has {', '.join(list(state)[:4])} …)" if state else ""
            raise ConfigError(f"model.weights {name} holds {key!r}, which model {model_name} does not have{others}")
        if tensor.shape != state[key].shape:
            raise ConfigError(
                f"model.weights {name}: {key!r} has shape {tuple(tensor.shape)}, "
                f"model {model_name} needs {tuple(state[key].shape)}"
            )
        merged[key] = tensor if tensor.dtype == state[key].dtype else cast_to(to_float64(tensor), state[key].dtype)
        if key not in untrained and not is_finite(merged[key]):
            raise ConfigError(f"model.weights {name}: {key!r} holds values that are not finite")
    if stored.untrained is not None and (stored.arrays.keys() != state.keys() or stored.untrained != set(untrained)):
        raise ConfigError(
            f"model.weights {name} belongs to another version of model {model_name}; "
            "write it again with `fogctl architectures init`"
        )
    return Arrays(merged, frozen=True)  # here `frozen` only means that the arrays' memory is read-only
