"""A sensor's learning period on disk: a bounded sample of its earlier rows, followed by the later rows themselves."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Final

import msgspec
import numpy as np
from msgspec import Struct

from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import Signature
from fog_learning.array_type import Array
from fog_learning.data.series.machines import GroupRows
from fog_learning.sums.baseline.sampling import MachineSample, StoredSample

MIN_SAMPLED_WINDOWS: Final = 200


class _Part(Struct, frozen=True, array_like=True):
    features: tuple[str, ...]
    rows: bytes
    """Each one's time and values, as float64."""
    sample: StoredSample | None = None


class RowSampler:
    """A `PeriodSampler` that takes from each window the rows that the one before did not have."""

    min_count = 20
    max_bytes = 8_000_000

    def __init__(self, count: int) -> None:
        self.count = count
        self._time = -inf
        self._rows: dict[tuple[str, ...], bytearray] = {}

    def add(self, time: float, inputs: Mapping[str, Array], signature: Signature) -> None:
        assert signature.windows
        period = signature.windows.period or 1.0
        window = inputs[signature.inputs[0].name][0]
        count = max(1, round(min(window.shape[1], abs(time - self._time) / period)))
        rows = np.vstack([time - period * np.arange(count)[::-1], window[:, -count:]])
        self._rows.setdefault(signature.features, bytearray()).extend(rows.T.tobytes())
        self.count, self._time = self.count + count, time

    def take(self) -> list[bytes]:
        rows, self._rows = self._rows, {}
        return [msgspec.msgpack.encode(_Part(features, bytes(each))) for features, each in rows.items()]

    def compact(self, parts: Sequence[bytes], max_bytes: int, signature: Signature) -> list[bytes]:
        assert signature.windows
        limit = sample_limit(max_bytes, len(signature.features))
        sample = sample_of(parts, signature.windows, signature.features, limit)
        return [msgspec.msgpack.encode(_Part(signature.features, b"", sample.stored()))]


def sample_limit(size_bytes: int, quantities: int) -> int:
    """Short windows, long ones and buckets each get a third."""
    return max(MIN_SAMPLED_WINDOWS, size_bytes // (3 * 8 * (2 * quantities + 4)))


def sample_of(
    parts: Sequence[bytes], windowing: Windowing, features: tuple[str, ...], limit: int, first: Sequence[GroupRows] = ()
) -> MachineSample:
    """`first` are the few rows from before the parts, which no longer matter once those were compacted."""
    sample = MachineSample(windowing, len(features))
    tables = [np.column_stack([each.times, each.values]) for each in first]
    for part in (msgspec.msgpack.decode(each, type=_Part) for each in parts):
        if part.features == features and part.sample:
            sample.restore(part.sample)
            tables = []
        elif part.features == features:
            tables.append(np.frombuffer(part.rows).reshape(-1, 1 + len(features)))
    if tables:
        rows = np.vstack(tables)
        runs = np.append(0, abs(np.diff(rows[:, 0])) > (windowing.longest_row_distance or inf)).cumsum()
        sample.add(GroupRows("", "", np.arange(len(rows)), rows[:, 0], rows[:, 1:], runs), limit)
    sample.shrink(limit)
    return sample
