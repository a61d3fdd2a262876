"""Weights that a job begins with instead of drawn ones: a safetensors file that the nodes have under one name, or fetch from the registry."""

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
"""Key of the metadata of a file that has all tensors of a model: names of those that are not trained, as JSON."""
FROZEN_METADATA_KEY = "foglearn.frozen"
"""Key of the same metadata: names of the tensors that training never changes, as JSON."""


class StoredWeights(Struct, frozen=True):
    arrays: Arrays
    digest: str
    """Of the file."""
    untrained: frozenset[str] | None
    """Names of the tensors that are not trained; None unless the file says that it has the whole model."""
    frozen: frozenset[str] = frozenset()


def encode_full_model(
    arrays: Arrays, untrained: Collection[str], frozen: Collection[str] = ()
) -> bytearray | memoryview:
    """Content of a file with all that a node without torch must know of a model."""
    names_by_key = {UNTRAINED_METADATA_KEY: untrained, **({FROZEN_METADATA_KEY: frozen} if frozen else {})}
    return arrays.encode({key: msgspec.json.encode(sorted(each)).decode() for key, each in names_by_key.items()})


def candidate_paths(name: str, paths: Mapping[str, str], env: Mapping[str, str]) -> list[Path]:
    """Files on this node that may hold weights of that name. Where no registry has supplied `NAME:N`, the local file NAME stands for it."""
    name = name if name in paths else local_name(name)
    if name in paths:
        return [Path(paths[name]).expanduser()]
    return [Path(env["FOGLEARN_DATA"]).expanduser() / f"{name}{FILE_SUFFIX}"] if env.get("FOGLEARN_DATA") else []


def load_weights(name: str, paths: Mapping[str, str], env: Mapping[str, str]) -> StoredWeights:
    """The file of that name. paths: the agent's `weights:`; env: for FOGLEARN_DATA.

    ConfigError: the file is missing or malformed, or has an unknown format version.
    """
    candidates = candidate_paths(name, paths, env)
    file = next((path for path in candidates if path.is_file()), None)
    if file is None:
        explanation = (
            f"not found: no file {', '.join(map(str, candidates))}"
            if candidates
            else "not found: neither weights: in the agent's configuration nor $FOGLEARN_DATA gives its location"
        )
        raise ConfigError(f"model.weights {name} {explanation}; put the same file on every node of the job")
    try:
        check_size(file, MAX_BLOB_BYTES)
        with file.open("rb") as stream:
            tensors.unpack(content := map_file(stream))
        if not re.fullmatch("[0-9a-f]{64}", file.name):  # only the registry's files never change while they are mapped
            content = memoryview(file.read_bytes())
        hasher = hashlib.sha256()
        for chunk in iter_chunks(content):
            hasher.update(chunk)
        metadata = tensors.metadata(content)
        check_format_version(f"model.weights {name}: {file}", metadata)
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
    """All tensors of a model's `state`: the given ones, in its dtypes, and of blocks that the file does not have, its own.

    ConfigError: a name that the model lacks, another shape, a value that is trained and not finite, no tensor at all, the whole of another model.
    """
    stored_arrays = stored.arrays
    if not stored_arrays:
        raise ConfigError(f"model.weights {name} holds no tensor")
    merged = dict(state)
    for key, tensor in stored_arrays.items():
        if key not in state:
            raise ConfigError(
                f"model.weights {name} holds {key!r}, which model {model_name} does not have (it has {', '.join(list(state)[:4])} …)"
            )
        if tensor.shape != state[key].shape:
            raise ConfigError(
                f"model.weights {name}: {key!r} has shape {tuple(tensor.shape)}, model {model_name} needs {tuple(state[key].shape)}"
            )
        merged[key] = tensor if tensor.dtype == state[key].dtype else cast_to(to_float64(tensor), state[key].dtype)
        if key not in untrained and not is_finite(merged[key]):
            raise ConfigError(f"model.weights {name}: {key!r} holds values that are not finite")
    if stored.untrained is not None and (stored_arrays.keys() != state.keys() or stored.untrained != set(untrained)):
        raise ConfigError(
            f"model.weights {name} belongs to another version of model {model_name}; write it again with `fogctl models init`"
        )
    return Arrays(merged, frozen=True)
