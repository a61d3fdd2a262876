"""Encodes image files, audio recordings and texts as inference requests to a served model, on the client's side."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import prod
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.data.images.pixels import Framing, decode_photo
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.checks import FILE_MAGIC_BYTES, ITEM_BYTES, MAX_MEDIA_ITEMS
from fog_learning.serving.inference.fitted_photos import fitted_png
from fog_learning.serving.inference.media import decode_files, naming_the_file
from fog_learning.serving.inference.messages import InferTensor, pack_bytes, pack_texts

MAX_REQUEST_VALUES: Final = 1 << 17
MAX_REQUEST_TEXTS: Final = 4
"""These two limit the pixel values, audio samples or texts in one request, so that a slow node answers in time."""


class Encoding(NamedTuple):
    """The inputs of one request."""

    inputs: list[InferTensor]
    framings: Sequence[Framing] = ()
    """For images that were decoded here, how each was fitted."""
    pieces: Sequence[int] = ()
    """For files that were decoded here, the number of rows of each."""


def media_array(rows: Any, signature: Signature) -> Array | None:
    """Return the examples in `rows` as an object array if they are texts, file paths or file contents, or else None."""
    if not signature.takes_media:
        return None
    if signature.text and hasattr(rows, "keys") and signature.text.column in rows:
        rows = rows[signature.text.column]
    item_types = (str, bytes, os.PathLike) if signature.takes_files else (str,)
    is_sequence = isinstance(rows, list | tuple) or getattr(rows, "ndim", 0) == 1
    if isinstance(rows, item_types):
        items = [rows]
    elif is_sequence:
        items = list(rows)
    else:
        return None
    return np.array(items, object) if items and all(isinstance(item, item_types) for item in items) else None


def media_requests(examples: Array, signature: Signature) -> Iterator[Iterator[Encoding]]:
    """Split the examples into requests, and yield each request's possible encodings with the smallest first.

    Unless the model takes batches (`signature.batches`), each example is a request of its own. A file that cannot be
    read raises ConfigError.
    """
    if signature.text:
        max_examples = MAX_REQUEST_TEXTS
    else:
        values_per_example = prod(signature.file_row_shape)
        max_examples = min(MAX_MEDIA_ITEMS, MAX_REQUEST_VALUES // values_per_example)
    batch_size = max(1, max_examples) if signature.batches and not signature.sound else 1  # a recording may be long
    return (
        _request_encodings(examples[start : start + batch_size], start, signature)
        for start in range(0, len(examples), batch_size)
    )


def _request_encodings(examples: Array, offset: int, signature: Signature) -> Iterator[Encoding]:
    """Yield the encodings of one request. `offset` is the index of its first example, for error messages.

    Files are offered as they are only if they are smaller than their decoded tensor. The fallback, also for files that
    the node cannot decode, is to decode them here in the same way as the node would. A detector then gets the fitted
    pixels as files again, because it answers only files with boxes.
    """
    spec = signature.inputs[0]
    if not signature.takes_files:
        yield Encoding([InferTensor(spec.name, "BYTES", (len(examples),), pack_texts(examples))])
        return
    decoded_bytes = len(examples) * prod(spec.shape[1:]) * ITEM_BYTES[spec.datatype]
    detector_image = signature.accepted_image if signature.detector else None
    if detector_image:
        decoded_bytes = len(examples) * prod(detector_image.shape)
    sources = [source if isinstance(source, bytes) else Path(source).expanduser() for source in examples]
    files = []
    with suppress(OSError):  # decoding, below, reports an unreadable file by its name
        file_bytes = sum(len(source) if isinstance(source, bytes) else source.stat().st_size for source in sources)
        if file_bytes < decoded_bytes:
            files = [source if isinstance(source, bytes) else source.read_bytes() for source in sources]
    if files and all(file.startswith(FILE_MAGIC_BYTES) for file in files):
        yield Encoding([InferTensor(spec.name, "BYTES", (len(files),), pack_bytes(files))])
    if detector_image:
        photos = []
        for index, source in enumerate(sources, offset):
            with naming_the_file(source, index, signature):
                photos.append(decode_photo(source, detector_image))
        content = pack_bytes(fitted_png(pixels, detector_image) for pixels, _ in photos)
        yield Encoding([InferTensor(spec.name, "BYTES", (len(photos),), content)], [framing for _, framing in photos])
    else:
        rows, framings, pieces = decode_files(sources, signature, offset)
        yield Encoding([array_tensor(spec, rows)], framings, pieces)
