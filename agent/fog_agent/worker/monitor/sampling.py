"""Which of the answered rows are counted for drift and captured, and their inputs as they are stored."""

from __future__ import annotations

import itertools
import math
import time
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from random import Random
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from fog_agent.shared.captured_rows import CapturedRow
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.checks import DTYPES, is_media
from fog_learning.serving.inference.media import media_rows
from fog_learning.serving.inference.messages import InferTensor, InferTensors, packed_bytes, unpacked_bytes
from fog_learning.serving.inference.request_sample import Answered
from fog_learning.serving.inference.scores import class_probabilities

Array = np.ndarray[Any, Any]


CANDIDATES: Final = 16
"""Requests that are looked at beyond twice the rows that may be kept."""


class Allowance:
    """A token bucket of rows, which begins full."""

    def __init__(self, per_s: float, most: float) -> None:
        self.per_s, self._most, self._left, self._at = per_s, most, most, -math.inf

    def left(self, now: float) -> float:
        return min(self._most, self._left + (now - self._at) * self.per_s)

    def take(self, now: float, wanted: int) -> int:
        self._left, self._at = self.left(now), now
        granted = min(wanted, int(self._left))
        self._left -= granted
        return granted


class AnsweredRows:
    """The rows of some requests to one version, numbered from 0."""

    def __init__(self, requests: Sequence[Answered], signature: Signature) -> None:
        self.requests, self.signature = requests, signature
        self._starts = [0, *accumulate([each.outputs[0].shape[0] for each in requests])]

    def __len__(self) -> int:
        return self._starts[-1]

    def by_request(self, chosen: Iterable[int]) -> Iterator[tuple[Answered, list[int]]]:
        """Yield the requests of these rows in order, each with their places in it."""
        for at, numbers in itertools.groupby(sorted(chosen), lambda number: bisect_right(self._starts, number) - 1):
            yield self.requests[at], [number - self._starts[at] for number in numbers]

    def confidences(self) -> Array:
        """Return the top probability of each row of a classifier."""
        first = self.requests[0].outputs[0]
        scores = replace(first, shape=(len(self), *first.shape[1:]), data=b"".join([each.outputs[0].data for each in self.requests]))
        return np.asarray(np.nan_to_num(class_probabilities(tensor_array(scores), self.signature.probabilities).max(1)))

    def inputs(self, request: Answered, places: list[int]) -> dict[str, Array]:
        """Return some rows of a request by the names of the model's inputs. Files become what the model takes, and texts stay texts."""
        signature, first = self.signature, request.inputs[0]
        if not is_media(request.inputs, signature):
            return {tensor.name: tensor_array(tensor)[places] for tensor in request.inputs}
        files = unpacked_bytes(first.data, first.shape[0])
        chosen = replace(first, shape=(len(places),), data=packed_bytes(files[at] for at in places))
        return {signature.inputs[0].name: media_rows(chosen, signature, None) if signature.takes_files else tensor_array(chosen)}


class Sampler:
    """Chooses the rows to capture. While all are kept, all count as random, because none was preferred."""

    def __init__(self, rows_per_minute: float) -> None:
        self._allowance, self._random = Allowance(rows_per_minute / 60, max(1.0, rows_per_minute)), Random()
        self._chosen = 0

    def wanted(self, at: float) -> int:
        """Return how many requests it needs for a choice at that time."""
        return CANDIDATES + 2 * int(self._allowance.left(at))

    def choose(self, now: float, rows: AnsweredRows) -> list[tuple[CapturedRow, InferTensors]]:
        if not (count := self._allowance.take(now, len(rows))):
            return []
        self._chosen += count
        drawn = set(self._random.sample(range(len(rows)), count if count == len(rows) else (count + self._chosen % 2) // 2))
        confidences, kept = rows.confidences(), list[tuple[CapturedRow, InferTensors]]()
        unsure = [number for number in np.argsort(confidences)[:count].tolist() if number not in drawn]
        numbers = sorted([*drawn, *unsure[: count - len(drawn)]])
        for request, places in rows.by_request(numbers):
            inputs, answers = rows.inputs(request, places), classes_named(rows.signature, [*map(tensor_array, request.outputs)])
            for at, place in enumerate(places):
                number = numbers[len(kept)]
                row = CapturedRow(
                    key=f"row-{self._random.getrandbits(64):016x}",
                    at=time.time(),
                    device=request.device,
                    id=request.id or None,
                    row=place if len(answers) > 1 else None,
                    version=request.version,
                    answer=answers[place],
                    confidence=float(confidences[number]),
                    use="random" if number in drawn else "unsure",
                )
                kept.append((row, tuple(_packed(spec, inputs[spec.name][at : at + 1]) for spec in rows.signature.inputs)))
        return kept


def classes_named(signature: Signature, outputs: Sequence[Array]) -> list[str]:
    """Return the class that a client is told for each row."""
    if label := signature.label:
        return label.names(outputs[[spec.name for spec in signature.outputs].index(label.output)].ravel().tolist(), signature.classes)
    return [signature.classes[column] for column in outputs[0].argmax(1)]


def _packed(spec: TensorSpec, array: Array) -> InferTensor:
    """Pixels take one byte each, whatever the model's type."""
    if array.dtype == object:
        return array_tensor(replace(spec, datatype="BYTES"), array)
    with np.errstate(invalid="ignore"):
        narrow = array.astype(np.uint8)
    return array_tensor(replace(spec, datatype="UINT8"), narrow) if (narrow == array).all() else array_tensor(spec, array)


def as_request(stored: InferTensors, signature: Signature) -> InferTensors:
    """Return a stored row in the model's types."""
    pairs = zip(signature.inputs, stored, strict=True)
    return tuple(array_tensor(spec, tensor_array(each).astype(DTYPES[spec.datatype])) if each.datatype == "UINT8" else each for spec, each in pairs)
