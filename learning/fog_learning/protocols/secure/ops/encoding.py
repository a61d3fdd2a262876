"""An update as whole numbers that add up without overflow, so that uniform masks hide it completely.

| array   | holds                                                         | modulo         | step                       |
|---------|---------------------------------------------------------------|----------------|----------------------------|
| values  | change of the trained weights × the node's share of the rows  | 2³² each       | bound / (2³¹ − 1 − nodes)  |
| buffers | the same for counters and running statistics, which are large | 2⁶⁴ each       | 2⁻²⁸                       |
| metrics | sums and counts, as the signed digits of one long number      | its own length | 2⁻⁹⁶ for sums, 1 for counts |
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from fractions import Fraction
from typing import Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.core.anomaly_scores import HIGHEST, LOWEST, SCORES
from fog_learning.core.arrays import Array, Arrays, narrowed, widened
from fog_learning.core.class_counts import COUNT, MATRIX_CLASSES, MOST_CLASSES, ClassTotals
from fog_learning.core.evaluation_sums import EXAMPLES, TARGET, VARIANCE, credible
from fog_learning.privacy.noise import BLOCK
from fog_learning.protocols.secure.channel import CUT
from fog_learning.protocols.secure.messages import Metrics, OwnUpdate, Scale
from fog_learning.protocols.secure.metric_choice import EVALUATION, TRAINING

VALUES, BUFFERS, METRICS = "values", "buffers", "metrics"
VECTORS: Final = (VALUES, BUFFERS)
BUFFER_BOUND, BUFFER_STEP = 2.0**34, 2.0**-28
SUM_BITS, COUNT_BITS, SUM_UNIT = 352, 48, 2**96
ROWS, MEMBERS = "n:", "members"
"""The prefix of the digits for the rows behind a sum, and the digit that counts the members."""
TABLES: Final = {
    "confusion": [f"{COUNT}confusion/{true}/{said}" for true in range(MATRIX_CLASSES) for said in range(MATRIX_CLASSES)],
    "classes": [f"{COUNT}{kind}/{number}" for kind in ClassTotals._fields for number in range(MOST_CLASSES)],
    "scores": [f"{SCORES}{number}" for number in range(LOWEST, HIGHEST + 1)],
}
"""Counts that travel all together, because it would be telling which of them a node has."""
_TABLE_OF: Final = {name: table for table, names in TABLES.items() for name in names}


def metric_names(update: OwnUpdate) -> tuple[str, ...]:
    """Return what a member announces: exactly the metrics to which it adds a value."""
    return tuple(sorted({_TABLE_OF.get(digit, digit) for digit in _sums(update) if not digit.startswith(ROWS)}))


def add_whole(number: Array, other: int) -> None:
    """Add to the long number in these bytes, in place."""
    number[:] = np.frombuffer(((int.from_bytes(number.tobytes()) + other) & ((1 << 8 * len(number)) - 1)).to_bytes(len(number)), np.uint8)


class Encoding:
    """like: the weights with which the round began; empty if it only evaluates. untrained: the names of their buffers."""

    def __init__(self, like: Mapping[str, Array], untrained: Container[str], scale: Scale, bound: float = 1.0) -> None:
        self._like, self._scale = like, scale
        self._vector = {name: BUFFERS if name in untrained or like[name].dtype.kind != "f" else VALUES for name in sorted(like)}
        self._bound = {VALUES: bound, BUFFERS: BUFFER_BOUND}
        self._step = {VALUES: bound / (2**31 - 1 - scale.members), BUFFERS: BUFFER_STEP}
        self._digits = {MEMBERS: 128, CUT: COUNT_BITS}
        for name in scale.metrics:
            self._digits |= dict.fromkeys(TABLES[name], COUNT_BITS) if name in TABLES else {name: SUM_BITS, ROWS + name: COUNT_BITS}

    def zeros(self) -> Arrays:
        values, buffers = (sum(self._like[name].size for name, own in self._vector.items() if own == vector) for vector in VECTORS)
        sizes = {VALUES: ("<i4", values), BUFFERS: ("<i8", buffers), METRICS: ("u1", sum(self._digits.values()) // 8)}
        return Arrays.packed({name: (np.dtype(kind), (size,)) for name, (kind, size) in sizes.items()})

    def encode(self, weights: Mapping[str, Array], update: OwnUpdate, dice: np.random.Generator) -> Arrays:
        """Rounds at random, so that the sum has no bias."""
        encoded, cut, dither = self.zeros(), 0, dice.random(min(BLOCK, sum(each.size for each in weights.values())))
        for name, vector, part, block in self._blocks(encoded):
            new, old, bound = weights[name].reshape(-1)[part], self._like[name].reshape(-1)[part], self._bound[vector]
            change = np.subtract(new, old, dtype=np.float64) if vector == VALUES else widened(new) - widened(old)
            if not -bound <= change.min() <= change.max() <= bound:
                change[new == old] = 0.0  # a buffer may hold infinity
                cut += int(np.count_nonzero(np.abs(change) > bound))
                np.clip(change, -bound, bound, out=change)
            change *= update.examples / self._scale.examples / self._step[vector]
            change += dither[: len(change)]
            block[:] = np.floor(change, out=change)
        digits, whole = {MEMBERS: 1, CUT: cut, **_sums(update)}, 0
        for name, bits in self._digits.items():
            whole = (whole << bits) + digits.get(name, 0)
        add_whole(encoded[METRICS], whole)
        return encoded

    def mean(self, total: Arrays, examples: int) -> Arrays:
        """Return the mean model of an unmasked sum whose members have so many examples."""
        weights = Arrays({name: array.copy() for name, array in self._like.items()})
        for name, vector, part, block in self._blocks(total):
            if block.any():
                own = weights[name].reshape(-1)[part]
                own[:] = narrowed(block * (self._step[vector] * self._scale.examples / examples) + own, own.dtype)
        return weights

    def metrics(self, total: Arrays, members: int) -> Metrics:
        """Return the metrics of an unmasked sum. OpError if masks are left in it."""
        whole, digits = int.from_bytes(total[METRICS].tobytes()), {}
        for name, bits in reversed(self._digits.items()):
            half = 1 << (bits - 1)
            digits[name] = ((whole + half) & (2 * half - 1)) - half
            whole = (whole - digits[name]) >> bits
        if digits[MEMBERS] != members:
            raise OpError("the masks do not cancel: a node has sent a wrong update or share, and secure aggregation hides which one")
        return _means(digits)

    def _blocks(self, encoded: Arrays) -> Iterator[tuple[str, str, slice, Array]]:
        """Yield (tensor, its vector, a part of its flat values, their place in `encoded`)."""
        starts = dict.fromkeys(VECTORS, 0)
        for name, vector in self._vector.items():
            flat = encoded[vector][starts[vector] :][: self._like[name].size]
            starts[vector] += len(flat)
            for first in range(0, len(flat), BLOCK):
                yield name, vector, slice(first, first + BLOCK), flat[first : first + BLOCK]


def _is_mean(digit: str) -> bool:
    return digit != EVALUATION + EXAMPLES and not digit.startswith(EVALUATION + COUNT)


def _sums(update: OwnUpdate) -> dict[str, int]:
    """A variance travels as the mean square, which adds up over nodes."""
    digits, metrics = {}, update.metrics
    held_out = metrics.evaluation.get(EXAMPLES, 0.0)
    for prefix, numbers, rows in (
        (TRAINING, metrics.training, update.examples),
        (EVALUATION, metrics.evaluation, int(held_out) if credible(held_out) else 0),
    ):
        exact = {name: Fraction(value) for name, value in numbers.items() if rows > 0 and credible(value)}
        for name, value in exact.items():
            if name in _TABLE_OF:
                digits[name] = round(value)
                continue
            square = exact.get(name.replace(VARIANCE, TARGET), 0) ** 2 if name.startswith(VARIANCE) else 0
            digits[prefix + name] = round((value + square) * (rows if _is_mean(prefix + name) else 1) * SUM_UNIT)
            digits[ROWS + prefix + name] = rows
    return digits


def _means(digits: Mapping[str, int]) -> Metrics:
    exact = {
        name: Fraction(value, SUM_UNIT * (rows if _is_mean(name) else 1))
        for name, value in digits.items()
        if (rows := digits.get(ROWS + name, 0)) > 0
    }
    for name, value in exact.items():
        if name.startswith(EVALUATION + VARIANCE):
            exact[name] = max(Fraction(0), value - exact.get(name.replace(VARIANCE, TARGET), 0) ** 2)
    training, evaluation = (
        {name.removeprefix(prefix): float(value) for name, value in exact.items() if name.startswith(prefix)} for prefix in (TRAINING, EVALUATION)
    )
    counts = {name: float(count) for name, count in digits.items() if count and name in _TABLE_OF}
    return Metrics(training | ({CUT: float(digits[CUT])} if digits[CUT] else {}), evaluation | counts)
