"""Detects drift in the inputs and outputs of a model that a node serves. Needs only numpy.

The rows (single examples) of answered requests are collected into windows of a fixed size. The first windows on a node
form the reference. Each later window is compared with it, feature by feature, using a chi-squared test and the total
variation distance. A model's `Signature` describes its inputs and outputs.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
from msgspec import Struct, field

from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_common.wire.serving.monitoring import DriftState
from fog_common.wire.text import printable
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.serving.inference.checks import is_classifier
from fog_learning.serving.inference.scores import class_probabilities

Array = np.ndarray[Any, Any]

BINS: Final = 10
SIGNIFICANCE_LEVEL: Final = 0.01
"""The significance level for all tests of a window together (Bonferroni correction)."""
MIN_DISTANCE: Final = 0.15
"""The total variation that a feature must exceed. The test alone also finds differences too small to matter."""
WINDOWS_TO_CHANGE_STATE: Final = 3
"""The number of consecutive windows that raise a drift alarm, or clear it."""
MIN_EXPECTED_COUNT: Final = 5
MAX_COLUMNS: Final = 256
"""The most columns monitored per tensor. A wider tensor is sampled at evenly spaced columns."""


def chi2_survival(statistic: float, degrees: int) -> float:
    """Return P(X >= statistic) for a chi-squared distribution with integer degrees of freedom.

    Uses the finite series of Abramowitz and Stegun, 26.4.4 and 26.4.5. With h = statistic / 2, it is the sum of
    h^p exp(-h) / Γ(p + 1) over `degrees // 2` powers p. For even degrees these are 0, 1, 2 …. For odd degrees they are
    1/2, 3/2 …, and erfc(√h) is added. Each term is computed from its logarithm, so that it cannot overflow.
    """
    if statistic <= 0 or degrees < 1:
        return 1.0
    half_statistic = statistic / 2
    is_odd = degrees % 2
    powers = (index + is_odd / 2 for index in range(degrees // 2))
    terms = (math.exp(power * math.log(half_statistic) - half_statistic - math.lgamma(power + 1)) for power in powers)
    return is_odd * math.erfc(math.sqrt(half_statistic)) + sum(terms)


def compare_histograms(reference: Array, window: Array) -> tuple[float, float]:
    """Return the p-value and the total variation of two histograms. Bins too rare for the test are merged."""
    table = np.array([reference, window], float)
    sizes = table.sum(1, keepdims=True)
    rare = table.sum(0) * sizes.min() / sizes.sum() < MIN_EXPECTED_COUNT
    table = np.column_stack([table[:, ~rare], table[:, rare].sum(1)])
    table = table[:, table.any(0)]
    expected = sizes * table.sum(0) / sizes.sum()
    distance = float(np.abs(np.diff(table / sizes, axis=0)).sum() / 2)
    statistic = float(((table - expected) ** 2 / expected).sum())
    return chi2_survival(statistic, table.shape[1] - 1), min(1.0, distance)


def features_of(signature: Signature, inputs: Mapping[str, Array], first_output: Array) -> dict[str, Array]:
    """Return the monitored features by name, each with one value per row: a float, or an integer for a category.

    Time columns are left out, since they always drift.
    """
    features = {}
    if is_classifier(signature):
        features["predicted class"] = first_output.argmax(1)
        # `signature.probabilities` says whether the output needs no softmax.
        features["top probability"] = class_probabilities(first_output, signature.probabilities).max(1)
    else:
        features |= _column_features(signature.outputs[0], first_output, ())
    columns_by_input = {spec.name: columns for spec, columns in column_inputs(signature)}
    if not signature.text:  # the tokens of a text are not monitored
        for spec in signature.inputs:
            features |= _column_features(spec, inputs[spec.name], columns_by_input.get(spec.name, ()))
    return features


def _column_features(spec: TensorSpec, array: Array, columns: Sequence[ServedColumn]) -> dict[str, Array]:
    """Return one feature for each monitored column, which is a position along the tensor's second axis.

    The feature is the mean over all further axes. A tensor without a fixed second axis counts as one column, and
    strings are hashed into `BINS**2` categories.
    """
    width = max(1, spec.shape[1]) if len(spec.shape) > 1 else 1
    step = math.ceil(width / MAX_COLUMNS)
    sampled = array.reshape(len(array), width, -1)[:, ::step]
    if array.dtype == object:
        values = np.array([[zlib.crc32(word.encode()) % BINS**2 for word in row] for row in sampled[:, :, 0]])
    else:
        with np.errstate(all="ignore"):
            values = sampled.sum(2, dtype=float) / sampled.shape[2]
    columns = columns or [ServedColumn(f"{spec.name}[{index}]" if width > 1 else spec.name) for index in range(width)]
    return {
        column.name: column_values
        for column, column_values in zip(columns[::step], values.T, strict=True)
        if column.kind != "time"
    }


class DriftRecord(Struct):
    """The state of a detector that survives a restart of its process."""

    edges: dict[str, list[float]] = {}
    """The bin edges of each numeric feature, which are the deciles of the first window."""
    reference: dict[str, list[int]] = {}
    """The histogram of each feature over the reference windows."""
    contradicting_windows: int = field(default=0, name="against")
    """The number of consecutive windows whose result contradicts the current state."""
    drift_state: DriftState = field(default=DriftState(), name="shown")
    """The result that the node reports: the state, the number of windows, and the feature that differs most."""


class DriftDetector:
    """Detects drift in the rows that one version of a model receives on one node.

    The first `reference_windows` windows build the reference histograms. After that the state is "steady" or
    "drifting", and it changes only when `WINDOWS_TO_CHANGE_STATE` consecutive windows contradict it. A partly filled
    window is not in `record`, so a restart loses it.
    """

    def __init__(self, window_rows: int, reference_windows: int, record: DriftRecord | None = None) -> None:
        self.record = record or DriftRecord()
        self._window_rows = window_rows
        self._reference_windows = reference_windows
        self._window: dict[str, Array] = {}
        self._filled_rows = 0

    def add(self, features: Mapping[str, Array]) -> list[bool]:
        """Count rows, and return for each window that they close whether it differs from the reference."""
        if not self._window:
            self._window = {name: np.empty(self._window_rows, values.dtype) for name, values in features.items()}
        rows = len(next(iter(features.values())))
        consumed_rows = 0
        window_results = []
        while count := min(rows - consumed_rows, self._window_rows - self._filled_rows):
            destination = slice(self._filled_rows, self._filled_rows + count)
            for name, values in features.items():
                self._window[name][destination] = values[consumed_rows : consumed_rows + count]
            consumed_rows += count
            self._filled_rows = (self._filled_rows + count) % self._window_rows
            if not self._filled_rows:
                window_results.append(self._close_window())
        return window_results

    def _close_window(self) -> bool:
        record = self.record
        windows = record.drift_state.windows + 1
        histograms = {name: self._histograms(name, values) for name, values in self._window.items()}
        if windows <= self._reference_windows:
            record.reference = {name: (reference + window).tolist() for name, (reference, window) in histograms.items()}
            record.drift_state = DriftState(windows=windows)
            return False
        tests = {name: compare_histograms(*pair) for name, pair in histograms.items()}
        # Report the feature with the largest distance, preferring those that differ significantly.
        differs, distance, feature = max(
            (p_value < SIGNIFICANCE_LEVEL / len(tests) and variation > MIN_DISTANCE, variation, name)
            for name, (p_value, variation) in tests.items()
        )
        drifting = record.drift_state.state == "drifting"
        record.contradicting_windows = record.contradicting_windows + 1 if differs != drifting else 0
        if record.contradicting_windows >= WINDOWS_TO_CHANGE_STATE:
            drifting = differs
            record.contradicting_windows = 0
        record.drift_state = DriftState(
            "drifting" if drifting else "steady", windows, distance, printable(feature, 100)
        )
        return differs

    def _histograms(self, name: str, values: Array) -> tuple[Array, Array]:
        """Return the reference histogram and the window's histogram of a feature, padded to the same length."""
        if values.dtype.kind == "f":
            finite = np.isfinite(values)
            if name not in self.record.edges:
                sorted_values = np.sort(values[finite]) if finite.any() else np.zeros(1)
                self.record.edges[name] = sorted_values[np.arange(1, BINS) * len(sorted_values) // BINS].tolist()
            edges = self.record.edges[name]
            # A value equal to several edges gets the middle bin, so a constant column has bins on both sides.
            # NaN and infinity get an extra bin.
            bin_indices = (np.searchsorted(edges, values, "left") + np.searchsorted(edges, values, "right")) // 2
            values = np.where(finite, bin_indices, BINS)
        reference = self.record.reference.get(name, [])
        window = np.bincount(values, minlength=len(reference))
        return np.array(reference + [0] * (len(window) - len(reference))), window
