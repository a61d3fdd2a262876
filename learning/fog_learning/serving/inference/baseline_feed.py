"""Makes the inputs of the graph of `baseline` from those of a request."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fog_common.wire.data.baselines import HISTORY_INPUT, MACHINE_INPUT
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.text import printable
from fog_learning.array_type import Array
from fog_learning.data.errors import DataError
from fog_learning.sums.baseline.outputs import window_features, without_spikes


def baseline_feed(signature: Signature, arrays: Mapping[str, Array]) -> dict[str, Array]:
    """The latest rows of a window are the short one. If it has enough rows, it gives the long window too."""
    baselines, (spec,) = signature.baselines, signature.inputs
    assert baselines
    numbers = np.full(len(arrays[spec.name]), baselines.number_of(""), np.int64)
    if MACHINE_INPUT in arrays:
        names = arrays[MACHINE_INPUT].ravel().tolist()
        by_name = {name: baselines.number_of(name) for name in {*names}}
        numbers[:] = [by_name[name] for name in names]
    if signature.image:
        return {spec.name: arrays[spec.name], MACHINE_INPUT: numbers}
    windows = arrays[spec.name].astype(np.float64, copy=False)
    if signature.missing_numbers:
        windows = np.where(np.isin(windows, signature.missing_numbers), np.nan, windows)
    history = arrays.get(HISTORY_INPUT)
    if history is None:
        history = np.full((len(windows), 2 * spec.shape[1]), np.nan)
        for number in set(numbers.tolist()):
            if 0 < (rows := baselines.machine(number).long_rows) <= windows.shape[2]:
                history[numbers == number] = window_features(without_spikes(windows[numbers == number, :, -rows:]))
    short = np.ascontiguousarray(windows[:, :, -spec.shape[2] :])
    if baselines.optional:
        is_absent = np.isnan(short[:, :, -1])
        for number in set(numbers.tolist()):
            is_absent[np.ix_(numbers == number, baselines.machine(number).lacks)] = False
        for row, column in np.argwhere(is_absent & (numbers > 0)[:, None])[:1].tolist():
            name = printable(signature.features[column], 128)
            raise DataError(f"row {row + 1}: its machine was learned with {name!r}, so that column needs numbers")
    return {spec.name: short, MACHINE_INPUT: numbers, HISTORY_INPUT: history}
