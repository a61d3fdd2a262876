"""Samples the rows that a served model has answered, for drift detection and for capture.

This module also converts a row's inputs to and from their compact stored form.
"""

from __future__ import annotations

import itertools
import time
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from random import Random
from typing import Final

import numpy as np
from msgspec.structs import replace

from fog_agent.shared.captured_rows import CapturedRow
from fog_common.system.token_bucket import TokenBucket
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.array_type import Array
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.checks import DTYPES, is_media
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.media import decode_media
from fog_learning.serving.inference.messages import InferTensor, InferTensors, pack_bytes, unpack_bytes
from fog_learning.serving.inference.request_sample import AnsweredRequest
from fog_learning.serving.inference.scores import class_probabilities

EXTRA_CANDIDATE_REQUESTS: Final = 16
"""The sampler looks at this many requests, plus two for each row that it may capture."""


class AnsweredRows:
    """The rows of several requests that one model version has answered, numbered consecutively from 0."""

    def __init__(self, requests: Sequence[AnsweredRequest], signature: Signature) -> None:
        self.requests = requests
        self.signature = signature
        # A detector's output may have a line for each box.
        by_row = [request.inputs[0] if signature.detector else request.outputs[0] for request in requests]
        self._row_offsets = [0, *accumulate([tensor.shape[0] for tensor in by_row])]

    def __len__(self) -> int:
        return self._row_offsets[-1]

    def by_request(self, chosen_rows: Iterable[int]) -> Iterator[tuple[AnsweredRequest, list[int]]]:
        """Yield each request that contains some of these rows, in order, with the rows' indices within it.

        A request comes once for each of its photos, since no memory is reserved for decoding them together.
        """
        for request_index, row_numbers in itertools.groupby(sorted(chosen_rows), self._request_index_of):
            indices = [row_number - self._row_offsets[request_index] for row_number in row_numbers]
            for part in [[index] for index in indices] if self.signature.accepted_image else [indices]:
                yield self.requests[request_index], part

    def _request_index_of(self, row_number: int) -> int:
        return bisect_right(self._row_offsets, row_number) - 1

    def confidences(self) -> Array:
        """Return each row's highest probability of a class other than `unknown`. The model must be a classifier."""
        first = self.requests[0].outputs[0]
        data = b"".join([request.outputs[0].data for request in self.requests])
        scores = replace(first, shape=(len(self), *first.shape[1:]), data=data)
        # `signature.probabilities` says whether the scores are probabilities already, and so need no softmax.
        probabilities = class_probabilities(tensor_array(scores), self.signature.probabilities)
        if self.signature.ends_with_unknown:
            probabilities = probabilities[:, :-1]
        return np.asarray(np.nan_to_num(probabilities.max(1)))

    def inputs(self, request: AnsweredRequest, row_indices: list[int]) -> dict[str, Array]:
        """Return some rows of a request, by input name. Image and sound files are decoded, and texts are not.

        The middle clip stands for a long recording.
        """
        signature = self.signature
        first = request.inputs[0]
        if not is_media(request.inputs, signature):
            return {tensor.name: tensor_array(tensor)[row_indices] for tensor in request.inputs}
        files = unpack_bytes(first.data, first.shape[0])
        chosen_tensor = replace(
            first, shape=(len(row_indices),), data=pack_bytes(files[index] for index in row_indices)
        )
        if signature.takes_files:
            rows, _, pieces = decode_media(chosen_tensor, signature, None)
            return {signature.inputs[0].name: rows[np.cumsum(pieces) - (np.array(pieces) + 1) // 2]}
        return {signature.inputs[0].name: tensor_array(chosen_tensor)}


class CaptureSampler:
    """Chooses the rows to capture, within a rate limit.

    Half of them are drawn at random, and half are those on which the model is least confident. If the limit allows all
    rows to be captured, they all count as random, because none was preferred.
    """

    def __init__(self, rows_per_minute: float) -> None:
        self._token_bucket = TokenBucket(rows_per_minute / 60, max(1.0, rows_per_minute))
        self._rng = Random()
        self._chosen_count = 0

    def requests_needed(self, when: float) -> int:
        """Return how many requests the sampler needs in order to choose at the time `when`."""
        return EXTRA_CANDIDATE_REQUESTS + 2 * int(self._token_bucket.available(when))

    def choose(self, now: float, rows: AnsweredRows) -> list[tuple[CapturedRow, InferTensors]]:
        """Return a record of each chosen row, whose `use` says why it was chosen, and the row's inputs for storage."""
        count = self._token_bucket.take(now, len(rows))
        if not count:
            return []
        self._chosen_count += count
        # The parity of the running total decides which half gets the odd row.
        random_count = count if count == len(rows) else (count + self._chosen_count % 2) // 2
        random_rows = set(self._rng.sample(range(len(rows)), random_count))
        confidences = rows.confidences()
        captured: list[tuple[CapturedRow, InferTensors]] = []
        uncertain_rows = [
            row_number for row_number in np.argsort(confidences)[:count].tolist() if row_number not in random_rows
        ]
        row_numbers = sorted([*random_rows, *uncertain_rows[: count - len(random_rows)]])
        for request, row_indices in rows.by_request(row_numbers):
            inputs = rows.inputs(request, row_indices)
            answers = flat_answers(rows.signature, request.outputs, rows=request.outputs[0].shape[0], max_values=0)
            for index, row_index in enumerate(row_indices):
                row_number = row_numbers[len(captured)]  # the rows come in the order of `row_numbers`
                row = CapturedRow(
                    key=f"row-{self._rng.getrandbits(64):016x}",
                    at=time.time(),
                    device=request.device,
                    id=request.id or None,
                    row=row_index if len(answers) > 1 else None,
                    version=request.version,
                    answer=answers[row_index]["class"] or "",
                    confidence=float(confidences[row_number]),
                    use="random" if row_number in random_rows else "unsure",
                )
                tensors = tuple(
                    _compact_tensor(spec, inputs[spec.name][index : index + 1]) for spec in rows.signature.inputs
                )
                captured.append((row, tensors))
        return captured


def _compact_tensor(spec: TensorSpec, array: Array) -> InferTensor:
    """Convert a row for storage. Values that fit into one byte, such as pixels, are stored as UINT8."""
    if array.dtype == object:
        return array_tensor(replace(spec, datatype="BYTES"), array)
    with np.errstate(invalid="ignore"):
        as_uint8 = array.astype(np.uint8)
    if (as_uint8 == array).all():
        return array_tensor(replace(spec, datatype="UINT8"), as_uint8)
    return array_tensor(spec, array)


def to_model_inputs(stored: InferTensors, signature: Signature) -> InferTensors:
    """Convert a stored row back to the datatypes that the model takes."""
    pairs = zip(signature.inputs, stored, strict=True)
    return tuple(
        array_tensor(spec, tensor_array(tensor).astype(DTYPES[spec.datatype])) if tensor.datatype == "UINT8" else tensor
        for spec, tensor in pairs
    )
