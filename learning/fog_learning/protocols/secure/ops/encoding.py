"""Encodes a model update as fixed-point integers for secure aggregation, and decodes the sum of such updates.

Uniform random masks hide the integers completely, and their sum over all members (the nodes that contribute) cannot
overflow. An encoded update has three arrays:

| array   | holds                                                        | modulo       | resolution                  |
|---------|--------------------------------------------------------------|--------------|-----------------------------|
| values  | change of the trained weights × the node's share of the rows | 2³² each     | bound / (2³¹ − 1 − nodes)   |
| buffers | the same for large counters and running statistics           | 2⁶⁴ each     | 2⁻²⁸                        |
| metrics | sums and counts, packed into one big integer                 | its length   | 2⁻⁹⁶ for sums, 1 for counts |

A *digit* is one signed bit field of that big integer. Each metric has a digit for its sum, and one, named with
ROWS_PREFIX, for the rows behind that sum. The digit MEMBERS counts the updates, which shows whether the masks have
cancelled. The digit CLIPPED_COUNT_METRIC counts the values that were clipped. A detector's histograms are one wide
digit.

It also converts a detector's histograms of scores to and from a table of fixed size, which secure aggregation can sum.

Masked counts add up only if all members use the same bins, and all bins are sent, since the empty ones would tell about
a node's data. The bins are equally wide in the logit of the score. To keep the table small, it counts hits only at the
first level of overlap, so it gives `map50` and not `map50_95`.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Final

import numpy as np

from fog_common.errors import OpError
from fog_common.wire.data.boxes import DEFAULT_MIN_SCORE
from fog_learning.core.arrays import Array, Arrays, cast_to, to_float64
from fog_learning.core.evaluation.anomaly_scores import HIGHEST_BIN, LOWEST_BIN, SCORES_PREFIX
from fog_learning.core.evaluation.baselines import BASELINE_PREFIX
from fog_learning.core.evaluation.box_histograms import (
    BOXES_PREFIX,
    MAX_BOX_CLASSES,
    Bin,
    ClassHistogram,
    pack_histograms,
    unpack_histograms,
    without_box_histograms,
)
from fog_learning.core.evaluation.class_counts import COUNT_PREFIX, MAX_CLASSES, MAX_MATRIX_CLASSES, ClassTotals
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES, TARGET_PREFIX, VARIANCE_PREFIX, is_number_in_range
from fog_learning.job.privacy import MAX_MASKED_BUFFER
from fog_learning.privacy.noise import BLOCK_VALUES
from fog_learning.protocols.secure.channel import CLIPPED_COUNT_METRIC
from fog_learning.protocols.secure.messages import EncodingScale, LocalUpdate, SummedMetrics
from fog_learning.protocols.secure.metric_choice import EVALUATION_PREFIX, TRAINING_PREFIX

CLASS_COUNT_BY_TABLE: Final = {f"{BOXES_PREFIX}{count}": count for count in range(1, MAX_BOX_CLASSES + 1)}
_MAX_BINS_PER_CLASS, _MAX_BINS = 1024, 16_384
_LOWEST_LOGIT, _HIGHEST_LOGIT = -5.0, 16.0
"""From just below the lowest score that is evaluated, to about the highest float32 below 1."""
_CELL: Final = np.dtype(">u4")


def table_name(class_count: int) -> str:
    return f"{BOXES_PREFIX}{class_count}"


def table_bits(class_count: int) -> int:
    """Return the size of the table. Each class has a row: its objects, the boxes of each bin, and their hits."""
    return 8 * _CELL.itemsize * class_count * (1 + 2 * len(_lower_edges(class_count)))


def table_from_histograms(histograms: Sequence[ClassHistogram]) -> int:
    """Return the table as one big integer, so that the sum of such integers is the sum of the tables."""
    edges = _lower_edges(len(histograms))
    rows = []
    for histogram in histograms:
        indices = np.searchsorted(edges, [entry.key for entry in histogram.bins], side="right") - 1
        boxes = np.bincount(indices, [entry.boxes for entry in histogram.bins], len(edges))
        hits = np.bincount(indices, [entry.hits[0] for entry in histogram.bins], len(edges))
        rows.append(np.concatenate([[histogram.objects], boxes, hits]))
    return int.from_bytes(np.array(rows).astype(_CELL).tobytes(), "big")


def histograms_from_table(table: int, class_count: int) -> list[ClassHistogram]:
    edges = _lower_edges(class_count).tolist()
    bits = table_bits(class_count)
    cells = np.frombuffer((table % (1 << bits)).to_bytes(bits // 8, "big"), _CELL)
    histograms = []
    for objects, *counts in cells.reshape(class_count, -1).tolist():
        columns = zip(edges, counts[: len(edges)], counts[len(edges) :], strict=True)
        bins = [Bin(key, boxes, (hits,)) for key, boxes, hits in columns if boxes]
        histograms.append(ClassHistogram(objects, bins[::-1], levels=1))
    return histograms


def _lower_edges(class_count: int) -> Array:
    """Return the `score_key` at which each bin begins, in rising order. One begins at DEFAULT_MIN_SCORE."""
    bin_count = min(_MAX_BINS_PER_CLASS, _MAX_BINS // class_count)
    width = (_HIGHEST_LOGIT - _LOWEST_LOGIT) / bin_count
    served_logit = math.log(DEFAULT_MIN_SCORE / (1 - DEFAULT_MIN_SCORE))
    served_bin = round((served_logit - _LOWEST_LOGIT) / width)
    scores = 1 / (1 + np.exp(-served_logit - width * (np.arange(bin_count) - served_bin)))
    scores[0], scores[served_bin] = 0.0, DEFAULT_MIN_SCORE
    return np.asarray(scores.astype(np.float32).view(np.int32))


VALUES, BUFFERS, METRICS = "values", "buffers", "metrics"
VECTORS: Final = (VALUES, BUFFERS)
BUFFER_BOUND, BUFFER_STEP = MAX_MASKED_BUFFER, 2.0**-28
"""The magnitude at which the change of a buffer is clipped, and its resolution."""
SUM_BITS, COUNT_BITS, SUM_UNIT = 352, 48, 2**96
"""The widths of a digit that holds a sum and of one that holds a count, and the integer for 1.0 in a sum."""
ROWS_PREFIX, MEMBERS = "n:", "members"
COUNT_TABLES: Final = {
    "confusion": [
        f"{COUNT_PREFIX}confusion/{true}/{predicted}"
        for true in range(MAX_MATRIX_CLASSES)
        for predicted in range(MAX_MATRIX_CLASSES)
    ],
    "classes": [f"{COUNT_PREFIX}{kind}/{number}" for kind in ClassTotals._fields for number in range(MAX_CLASSES)],
    "scores": [f"{SCORES_PREFIX}{number}" for number in range(LOWEST_BIN, HIGHEST_BIN + 1)],
}
"""Tables of counts that are always sent in full, because the entries that a node has would reveal its data.

They are the confusion matrix, the totals of each class, and the histogram of anomaly scores.
"""
_TABLE_OF: Final = {name: table for table, names in COUNT_TABLES.items() for name in names}


def metric_names(update: LocalUpdate) -> tuple[str, ...]:
    """Return the names of exactly the metrics to which a member adds a value. It tells them to the aggregator."""
    return tuple(
        sorted({_TABLE_OF.get(digit, digit) for digit in _metric_digits(update) if not digit.startswith(ROWS_PREFIX)})
    )


def add_to_big_int(big_int_bytes: Array, addend: int) -> None:
    """Add to the big-endian integer in these bytes, in place and with wrap-around."""
    size = len(big_int_bytes)
    total = (int.from_bytes(big_int_bytes.tobytes(), "big") + addend) & ((1 << 8 * size) - 1)
    big_int_bytes[:] = np.frombuffer(total.to_bytes(size, "big"), np.uint8)


class FixedPointEncoding:
    """Converts between updates and their integer form, in the same way for all members of one sum.

    Args:
        template: The weights with which the round began. It is empty if the round only evaluates.
        untrained: The names of the tensors that no gradient changes.
        scale: The number of members, their total examples, and the names of the metrics to be summed.
        bound: The magnitude at which the change of a trained weight is clipped.
    """

    def __init__(
        self, template: Mapping[str, Array], untrained: Container[str], scale: EncodingScale, bound: float = 1.0
    ) -> None:
        self._template = template
        self._scale = scale
        self._vector_by_tensor = {
            name: BUFFERS if name in untrained or template[name].dtype.kind != "f" else VALUES
            for name in sorted(template)
        }
        self._bound = {VALUES: bound, BUFFERS: BUFFER_BOUND}
        # Rounding may add one step per member, so that many steps of the int32 range are kept free.
        self._step_size = {VALUES: bound / (2**31 - 1 - scale.members), BUFFERS: BUFFER_STEP}
        # MEMBERS is wide so that masks that fail to cancel do not give the right count by chance.
        self._digit_bits = {MEMBERS: 128, CLIPPED_COUNT_METRIC: COUNT_BITS}
        for name in scale.metrics:
            if name in COUNT_TABLES:
                self._digit_bits |= dict.fromkeys(COUNT_TABLES[name], COUNT_BITS)
            elif name in CLASS_COUNT_BY_TABLE:
                self._digit_bits[name] = table_bits(CLASS_COUNT_BY_TABLE[name])
            else:
                self._digit_bits |= {name: SUM_BITS, ROWS_PREFIX + name: COUNT_BITS}

    def zeros(self) -> Arrays:
        layout = {
            VALUES: ("<i4", self._vector_length(VALUES)),
            BUFFERS: ("<i8", self._vector_length(BUFFERS)),
            METRICS: ("u1", sum(self._digit_bits.values()) // 8),
        }
        return Arrays.packed({name: (np.dtype(dtype), (length,)) for name, (dtype, length) in layout.items()})

    def _vector_length(self, vector: str) -> int:
        return sum(self._template[name].size for name in self._template if self._vector_by_tensor[name] == vector)

    def encode(self, weights: Mapping[str, Array], update: LocalUpdate, rng: np.random.Generator) -> Arrays:
        """Encode the change from the template to `weights`, and the metrics. Rounding is stochastic, to avoid bias."""
        encoded = self.zeros()
        clipped_count = 0
        dither = rng.random(min(BLOCK_VALUES, sum(tensor.size for tensor in weights.values())))
        for name, vector, span, block in self._blocks(encoded):
            new = weights[name].reshape(-1)[span]
            old = self._template[name].reshape(-1)[span]
            bound = self._bound[vector]
            change = np.subtract(new, old, dtype=np.float64) if vector == VALUES else to_float64(new) - to_float64(old)
            if not -bound <= change.min() <= change.max() <= bound:  # also true if there is a NaN
                change[new == old] = 0.0  # a buffer may hold infinity, and inf - inf is NaN
                clipped_count += int(np.count_nonzero(np.abs(change) > bound))
                np.clip(change, -bound, bound, out=change)
            change *= update.examples / self._scale.examples / self._step_size[vector]
            change += dither[: len(change)]
            block[:] = np.floor(change, out=change)
        digits = {MEMBERS: 1, CLIPPED_COUNT_METRIC: clipped_count, **_metric_digits(update)}
        packed = 0
        for name, bits in self._digit_bits.items():
            packed = (packed << bits) + digits.get(name, 0)
        add_to_big_int(encoded[METRICS], packed)
        return encoded

    def decode_mean(self, total: Arrays, examples: int) -> Arrays:
        """Return the mean model of an unmasked sum whose members have `examples` examples in total."""
        weights = Arrays({name: array.copy() for name, array in self._template.items()})
        for name, vector, span, block in self._blocks(total):
            if block.any():
                values = weights[name].reshape(-1)[span]
                values[:] = cast_to(
                    block * (self._step_size[vector] * self._scale.examples / examples) + values, values.dtype
                )
        return weights

    def decode_metrics(self, total: Arrays, members: int) -> SummedMetrics:
        """Return the metrics of an unmasked sum. Raise OpError if masks are left in it."""
        packed = int.from_bytes(total[METRICS].tobytes(), "big")
        digits = {}
        for name, bits in reversed(self._digit_bits.items()):
            half = 1 << (bits - 1)
            digits[name] = ((packed + half) & (2 * half - 1)) - half  # the lowest bits, read as a signed number
            packed = (packed - digits[name]) >> bits
        if digits[MEMBERS] != members:
            raise OpError(
                "the masks do not cancel: a node has sent a wrong update or share, "
                "and secure aggregation hides which one"
            )
        return _metrics_from_digits(digits)

    def _blocks(self, encoded: Arrays) -> Iterator[tuple[str, str, slice, Array]]:
        """Yield the tensors in blocks of at most BLOCK_VALUES values.

        Each item is (tensor name, name of its array in `encoded`, slice of the flat tensor, view into `encoded`).
        """
        starts = dict.fromkeys(VECTORS, 0)
        for name, vector in self._vector_by_tensor.items():
            flat = encoded[vector][starts[vector] :][: self._template[name].size]
            starts[vector] += len(flat)
            for start in range(0, len(flat), BLOCK_VALUES):
                yield name, vector, slice(start, start + BLOCK_VALUES), flat[start : start + BLOCK_VALUES]


def _is_mean(digit: str) -> bool:
    return digit != EVALUATION_PREFIX + EXAMPLES and not digit.startswith(EVALUATION_PREFIX + COUNT_PREFIX)


def _squared_mean(variance_name: str, metrics: Mapping[str, Fraction]) -> Fraction | int:
    """Return the square of the mean that belongs to a variance of regression targets, or 0 if it is missing.

    That mean is the metric of the same name with TARGET_PREFIX.
    """
    return metrics.get(variance_name.replace(VARIANCE_PREFIX, TARGET_PREFIX), 0) ** 2


def _metric_digits(update: LocalUpdate) -> dict[str, int]:
    """Return an update's metrics as digits. A variance is sent as the mean square, which can be summed over nodes."""
    digits = {}
    metrics = update.metrics
    test_rows = metrics.evaluation.get(EXAMPLES, 0.0)
    if box_histograms := unpack_histograms(metrics.evaluation, test_rows):
        digits[table_name(len(box_histograms))] = table_from_histograms(box_histograms)
    evaluation = without_box_histograms(metrics.evaluation)
    for prefix, values, rows in (
        (TRAINING_PREFIX, metrics.training, update.examples),
        (EVALUATION_PREFIX, evaluation, int(test_rows) if is_number_in_range(test_rows) else 0),
    ):
        exact = {name: Fraction(value) for name, value in values.items() if rows > 0 and is_number_in_range(value)}
        for name, value in exact.items():
            if name in _TABLE_OF:
                digits[name] = round(value)
                continue
            squared_mean = _squared_mean(name, exact) if name.startswith(VARIANCE_PREFIX) else 0
            weight = rows if _is_mean(prefix + name) else 1
            digits[prefix + name] = round((value + squared_mean) * weight * SUM_UNIT)
            digits[ROWS_PREFIX + prefix + name] = rows
    return digits


def _is_partial_baseline(name: str, digits: Mapping[str, int]) -> bool:
    """Whether this is a baseline to which some members that have evaluated the model have added nothing."""
    test_rows = digits.get(ROWS_PREFIX + EVALUATION_PREFIX + EXAMPLES)
    return name.startswith(EVALUATION_PREFIX + BASELINE_PREFIX) and digits[ROWS_PREFIX + name] != test_rows


def _metrics_from_digits(digits: Mapping[str, int]) -> SummedMetrics:
    exact = {
        name: Fraction(value, SUM_UNIT * (rows if _is_mean(name) else 1))
        for name, value in digits.items()
        if (rows := digits.get(ROWS_PREFIX + name, 0)) > 0 and not _is_partial_baseline(name, digits)
    }
    for name, value in exact.items():
        if name.startswith(EVALUATION_PREFIX + VARIANCE_PREFIX):
            exact[name] = max(Fraction(0), value - _squared_mean(name, exact))
    training, evaluation = (
        {name.removeprefix(prefix): float(value) for name, value in exact.items() if name.startswith(prefix)}
        for prefix in (TRAINING_PREFIX, EVALUATION_PREFIX)
    )
    counts = {name: float(count) for name, count in digits.items() if count and name in _TABLE_OF}
    if box_table := next((name for name in digits if name in CLASS_COUNT_BY_TABLE), None):
        counts |= pack_histograms(histograms_from_table(digits[box_table], CLASS_COUNT_BY_TABLE[box_table]))
    if digits[CLIPPED_COUNT_METRIC]:
        training[CLIPPED_COUNT_METRIC] = float(digits[CLIPPED_COUNT_METRIC])
    return SummedMetrics(training, evaluation | counts)
