"""A camera's learning period on disk: an even sample of its photos."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Final

import msgspec

from fog_common.wire.serving.deployment import Signature
from fog_learning.array_type import Array
from fog_learning.sums.baseline.teaching.samples import KeptInput
from fog_learning.sums.baseline.teaching.stored_inputs import pack_inputs

MAX_PHOTOS: Final = 150
_decode = msgspec.msgpack.Decoder(KeptInput).decode


class PhotoSampler:
    """A `PeriodSampler` in which each photo draws a priority, and the lowest stay. A part's `at` is the source's time."""

    min_count = 15
    max_bytes = 40_000_000

    def __init__(self, count: int) -> None:
        self.count = count
        self._rng = random.Random(count)
        self._parts: list[bytes] = []

    def add(self, time: float, inputs: Mapping[str, Array], signature: Signature) -> None:
        self.count += 1
        if (priority := self._rng.random()) < 1.2 * MAX_PHOTOS / self.count:  # the others would hardly stay
            self._parts.append(msgspec.msgpack.encode(KeptInput(priority, time, pack_inputs(inputs, signature))))

    def take(self) -> list[bytes]:
        parts, self._parts = self._parts, []
        return parts

    def compact(self, parts: Sequence[bytes], max_bytes: int, signature: Signature) -> list[bytes]:
        ranked = sorted(parts, key=lambda part: _decode(part).priority)[:MAX_PHOTOS]
        return ranked[: max(self.min_count, sum(total <= max_bytes for total in accumulate(map(len, ranked))))]


def photos_in(parts: Sequence[bytes]) -> list[KeptInput]:
    """Return the sample in the order of its times."""
    return sorted(sorted(map(_decode, parts), key=lambda each: each.priority)[:MAX_PHOTOS], key=lambda each: each.at)
