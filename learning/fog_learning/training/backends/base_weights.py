"""Weights that a job begins with instead of drawn ones: a safetensors file that the nodes have under one name, or fetch from the registry."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from fog_common.buffers import MOST_BYTES, map_file, pieces
from fog_common.compat.formats import FormatError
from fog_common.errors import ConfigError, FogError
from fog_common.system.bounded_reads import check_size
from fog_common.wire import tensors
from fog_learning.core.arrays import Arrays, narrowed, widened
from fog_learning.core.model_card import check_mark
from fog_learning.job.base_weights import local_name
from fog_learning.strategies.update_checks import is_finite

SUFFIX = ".safetensors"
UNTRAINED = "foglearn.untrained"
"""Key of the metadata of a file that has all tensors of a model: names of those that are not trained, as JSON."""
FROZEN = "foglearn.frozen"
"""Key of the same metadata: names of the tensors that training never changes, as JSON."""


class StoredWeights(Struct, frozen=True):
    arrays: Arrays
    digest: str
    """Of the file."""
    untrained: frozenset[str] | None
    """Names of the tensors that are not trained; None unless the file says that it has the whole model."""
    frozen: frozenset[str] = frozenset()


def whole_file(arrays: Arrays, untrained: Collection[str], frozen: Collection[str] = ()) -> bytearray | memoryview:
    """Content of a file with all that a node without torch must know of a model."""
    names = {UNTRAINED: untrained, **({FROZEN: frozen} if frozen else {})}
    return arrays.encode({key: msgspec.json.encode(sorted(each)).decode() for key, each in names.items()})


def places(name: str, paths: Mapping[str, str], env: Mapping[str, str]) -> list[Path]:
    """Files on this node that may hold weights of that name. Where no registry has supplied `NAME:N`, the local file NAME stands for it."""
    name = name if name in paths else local_name(name)
    if name in paths:
        return [Path(paths[name]).expanduser()]
    return [Path(env["FOGLEARN_DATA"]).expanduser() / f"{name}{SUFFIX}"] if env.get("FOGLEARN_DATA") else []


def load_weights(name: str, paths: Mapping[str, str], env: Mapping[str, str]) -> StoredWeights:
    """The file of that name. paths: the agent's `weights:`; env: for FOGLEARN_DATA.

    ConfigError: the file is missing or malformed, or has an unknown format version.
    """
    looked = places(name, paths, env)
    file = next((place for place in looked if place.is_file()), None)
    if file is None:
        where = (
            f"not found: no file {', '.join(map(str, looked))}"
            if looked
            else "not found: neither weights: in the agent's configuration nor $FOGLEARN_DATA gives its location"
        )
        raise ConfigError(f"model.weights {name} {where}; put the same file on every node of the job")
    try:
        check_size(file, MOST_BYTES)
        with file.open("rb") as stream:
            tensors.unpack(content := map_file(stream))
        if not re.fullmatch("[0-9a-f]{64}", file.name):  # only the registry's files never change while they are mapped
            content = memoryview(file.read_bytes())
        hashed = hashlib.sha256()
        for piece in pieces(content):
            hashed.update(piece)
        metadata = tensors.metadata(content)
        check_mark(f"model.weights {name}: {file}", metadata)
        untrained = msgspec.json.decode(metadata.get(UNTRAINED, "null"), type=frozenset[str] | None)
        frozen = msgspec.json.decode(metadata.get(FROZEN, "[]"), type=frozenset[str])
        return StoredWeights(Arrays.decode(content), hashed.hexdigest()[:16], untrained, frozen)
    except FormatError:
        raise
    except (OSError, FogError, msgspec.DecodeError) as error:
        raise ConfigError(f"model.weights {name}: {file} cannot be read as safetensors: {error}") from None


def fitted(name: str, stored: StoredWeights, state: Arrays, model: str, untrained: Collection[str] = ()) -> Arrays:
    """All tensors of a model's `state`: the given ones, in its dtypes, and of blocks that the file does not have, its own.

    ConfigError: a name that the model lacks, another shape, a value that is trained and not finite, no tensor at all, the whole of another model.
    """
    given = stored.arrays
    if not given:
        raise ConfigError(f"model.weights {name} holds no tensor")
    chosen = dict(state)
    for key, tensor in given.items():
        if key not in state:
            raise ConfigError(f"model.weights {name} holds {key!r}, which model {model} does not have (it has {', '.join(list(state)[:4])} …)")
        if tensor.shape != state[key].shape:
            raise ConfigError(f"model.weights {name}: {key!r} has shape {tuple(tensor.shape)}, model {model} needs {tuple(state[key].shape)}")
        chosen[key] = tensor if tensor.dtype == state[key].dtype else narrowed(widened(tensor), state[key].dtype)
        if key not in untrained and not is_finite(chosen[key]):
            raise ConfigError(f"model.weights {name}: {key!r} holds values that are not finite")
    if stored.untrained is not None and (given.keys() != state.keys() or stored.untrained != set(untrained)):
        raise ConfigError(f"model.weights {name} belongs to another version of model {model}; write it again with `fogctl models init`")
    return Arrays(chosen, frozen=True)
