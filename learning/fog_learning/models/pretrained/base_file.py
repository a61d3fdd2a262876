"""Define, find and read the file that holds a base, which is a pretrained network without its output layer.

A job that fine-tunes a Hugging Face model sends it to the nodes as this one file. It is a safetensors file with the
checkpoint's tensors under their original names. One extra tensor holds a `BaseDescription` as JSON. This module does
not import torch.

A frozen base, which only computes the features of a model from sums, has an ONNX graph in place of the checkpoint's
tensors (see `frozen_graph`).
"""

from __future__ import annotations

import mmap
import os
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
from blake3 import blake3
from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.errors import ConfigError, WireError
from fog_common.files.folder import FolderFileStore
from fog_common.wire import tensors
from fog_common.wire.api.models import Provenance
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.job.pretrained import PatchCount, Pretrained

DESCRIPTION_TENSOR: Final = "foglearn.pretrained.1"
"""The name of the extra tensor, ending in the format version. A tokenizer would not fit into the file's header."""


BaseForm = Literal["plain", "lean", "shortened"]
"""How a frozen base is exported. `lean` is faster, and gives only the pooled features. `shortened` also ends early,
and is for patches.

A stored result names its base by digest, so the jobs that have always had `plain` must keep it.
"""


class Preprocessing(Struct, frozen=True):
    """The model's input is (pixels - shift) / divide, for each channel."""

    image: ImageInput
    shift: tuple[float, ...]
    divide: tuple[float, ...]
    bgr: bool = False
    """The order of the channels is reversed first."""


class GraphDescription(Struct, frozen=True):
    """What the ONNX graph of a frozen base takes and gives."""

    input_shape: tuple[int, ...]
    """The shape of one example's pixels or token ids."""
    precision: Literal["float32", "int8"]
    flops: Annotated[int, Meta(ge=0)]
    """The floating-point operations for one example."""
    patches: tuple[Annotated[int, Meta(ge=1, le=1 << 16)], PatchCount, PatchCount] | None = None
    """The width, rows and columns of the features of an image's patches, if the network has such."""
    for_detector: bool | UnsetType = UNSET
    """The graph gives only the patches, in the form that the model `detector` reads."""
    is_shortened: bool | UnsetType = UNSET
    """The network lacks its last blocks, which suits only the model `baseline`."""


class BaseDescription(Struct, frozen=True):
    """Everything besides the weights that is needed to build a base and prepare its inputs."""

    config: dict[str, Any]
    """The checkpoint's `config.json`."""
    preprocessing: Preprocessing | None = None
    tokenizer: str = ""
    """The content of a `tokenizer.json`, for a model without `preprocessing`."""
    width: Annotated[int, Meta(ge=0, le=1 << 16)] = 0
    """The number of features that the base produces for one example."""
    provenance: Provenance | UnsetType = UNSET
    """Where the checkpoint came from, and its licence.

    It is only set in a file that is made for the coordinator's model registry. A simulation's file has none, so that
    any machine can produce the same bytes again. A frozen base always has it, so that it is exported only once.
    """
    graph: GraphDescription | UnsetType = UNSET
    """It is set in a frozen base only."""


def base_cache() -> FolderFileStore:
    """Return the cache of base files that were made or downloaded on this machine, for simulating and loading."""
    return FolderFileStore(
        Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "foglearn" / "bases"
    )


def hash_file(file: Path) -> StoredFile:
    hasher = blake3()
    with file.open("rb") as stream:
        while chunk := stream.read(1 << 20):
            hasher.update(chunk)
        return StoredFile(hasher.hexdigest(), stream.tell())


def file_matches(file: Path, expected: StoredFile) -> bool:
    return os.path.isfile(file) and os.access(file, os.R_OK) and hash_file(file) == expected


def find_base(section: Pretrained, files: Mapping[str, str]) -> Path:
    """Find the exact base file with which a job was submitted.

    Args:
        section: The job's `model` section. Its `source` is a name on the Hugging Face Hub, a folder, or NAME:VERSION in
            the coordinator's model registry. Its `pinned` holds the digest that was recorded at submission.
        files: The paths of weight files that the caller supplies, by model name.

    Raises:
        ConfigError: The file is not on this machine.
    """
    expected = section.pinned.file
    name, _, version = section.source.partition(":")
    configured_paths = [Path(files[key]).expanduser() for key in (section.source, name) if key in files]
    pulled_paths = [Path(f"{name}.v{version}.safetensors")] if section.in_registry else []
    for path in (*configured_paths, base_cache().path(expected.digest), *pulled_paths):
        if file_matches(path, expected):
            return path
    if configured_paths:
        raise ConfigError(
            f"{configured_paths[0]} is missing, or is not the base {section.source} with which the model was trained"
        )
    if pulled_paths:
        remedy = f"run `fogctl model pull {section.source}` in this folder"
    else:
        remedy = "simulate a job with that source here"
    raise ConfigError(
        f"the pretrained base {section.source} is not on this machine; "
        f"{remedy}, or in Python pass weights={{{name!r}: PATH}}"
    )


def store_base(write: Callable[[Path], object]) -> StoredFile:
    """Put the file that `write` makes at the given path into `base_cache`."""
    cache = base_cache()
    cache.folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache.folder) as scratch:
        temporary_file = Path(scratch, "base")
        write(temporary_file)
        stored = hash_file(temporary_file)
        temporary_file.replace(cache.path(stored.digest))
    return stored


def read_description(file: Path, title: str) -> BaseDescription:
    """Read a base file's description. Raise `ConfigError`, naming the file as `title`, if it is not a base."""
    return parse_description(mapped_file(file), title)


def mapped_file(file: Path) -> memoryview:
    """Return a file's content, of which only the pages that are used get read."""
    with file.open("rb") as stream:
        return memoryview(mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_READ))


def parse_description(content: tensors.Buffer, title: str) -> BaseDescription:
    """Do as `read_description` does, with the content of the file."""
    try:
        return msgspec.json.decode(
            {tensor.name: tensor.buffer for tensor in tensors.unpack(content)}[DESCRIPTION_TENSOR], type=BaseDescription
        )
    except (KeyError, WireError, msgspec.MsgspecError, RecursionError):
        raise ConfigError(
            f"{title} is not a pretrained base that this version of foglearn can read; "
            "give a name on the hub or a folder as the source, and an earlier result as model.weights"
        ) from None
