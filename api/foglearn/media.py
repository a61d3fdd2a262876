"""Image files, recordings and texts on their way to a served model."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from math import prod
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.checks import FILE_STARTS, ITEM_BYTES, MOST_MEDIA
from fog_learning.serving.inference.media import file_rows
from fog_learning.serving.inference.messages import InferTensor, packed_bytes, packed_texts

REQUEST_VALUES: Final = 1 << 17
REQUEST_TEXTS: Final = 4
"""Pixel values, samples or texts of one request, so that a board answers it in time."""


def media_array(rows: Any, signature: Signature) -> Array | None:
    """The texts, or the paths or contents of files, that a caller has given, as an array of objects; None for anything else."""
    if not signature.takes_media:
        return None
    if signature.text and hasattr(rows, "keys") and signature.text.column in rows:
        rows = rows[signature.text.column]
    kinds = (str, bytes, os.PathLike) if signature.takes_files else (str,)
    listed = isinstance(rows, list | tuple) or getattr(rows, "ndim", 0) == 1
    given = [rows] if isinstance(rows, kinds) else list(rows) if listed else []
    return np.array(given, object) if given and all(isinstance(each, kinds) for each in given) else None


def media_requests(examples: Array, signature: Signature) -> Iterator[Iterator[list[InferTensor]]]:
    """For each request, the forms in which it can be sent, the smallest first. ConfigError names a file that cannot be read."""
    most = REQUEST_TEXTS if signature.text else min(MOST_MEDIA, REQUEST_VALUES // prod(signature.inputs[0].shape[1:]))
    step = max(1, most) if signature.batches else 1
    return (_forms(examples[first : first + step], first, signature) for first in range(0, len(examples), step))


def _forms(examples: Array, before: int, signature: Signature) -> Iterator[list[InferTensor]]:
    """A file that is larger than the numbers that it becomes, or that the node cannot decode, is decoded here in the same way."""
    spec = signature.inputs[0]
    if not signature.takes_files:
        yield [InferTensor(spec.name, "BYTES", (len(examples),), packed_texts(examples))]
        return
    decoded_bytes = len(examples) * prod(spec.shape[1:]) * ITEM_BYTES[spec.datatype]
    sources, files = [each if isinstance(each, bytes) else Path(each).expanduser() for each in examples], []
    with suppress(OSError):  # decoding names the file
        if sum(len(each) if isinstance(each, bytes) else each.stat().st_size for each in sources) < decoded_bytes:
            files = [each if isinstance(each, bytes) else each.read_bytes() for each in sources]
    if files and all(file.startswith(FILE_STARTS) for file in files):
        yield [InferTensor(spec.name, "BYTES", (len(files),), packed_bytes(files))]
    yield [array_tensor(spec, file_rows(sources, signature, before))]
