"""Prepares the UCI human activity recognition (HAR) data of Anguita et al. 2013.

It serves the experiment on federated multi-task learning. It extracts features from each window of sensor readings
(128 samples of 3 sensors with 3 axes each), and splits each person's windows by time. A row is a window's index.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from msgspec import Struct

from fog_common.errors import ConfigError
from fog_learning.core.arrays import Array
from fog_learning.data import dataset_search_paths

FILE: Final = "uci-har-windows.npz"
ACTIVITIES: Final = 6
BANDS: Final = (1, 4, 8, 16, 32)
"""The first FFT bin of each frequency band. A bin is 0.39 Hz wide."""
GAP_WINDOWS: Final = 1
"""The windows left out between training and test, because a window shares half its samples with each neighbour."""
FEATURES_NOTE: Final = (
    "129 features of a window: for each of the 9 channels and the magnitudes of the 3 sensors its mean, "
    "standard deviation, minimum, maximum, skewness and the logarithm of its power in 5 bands (from 0.4, "
    "1.6, 3.1, 6.3, 12.5 Hz); for each sensor the 3 correlations of its axes. "
    "All are scaled to mean 0 and standard deviation 1 by the training windows of all persons."
)


class Windows(NamedTuple):
    """The windows, sorted by person. Those of one person and activity are in chronological order."""

    x: Array
    activity: Array
    person: Array


def extract_features(signals: Array) -> Array:
    """Turn signals of shape (windows, 9, 128) into the 129 features per window that FEATURES_NOTE describes."""
    # Add each sensor's magnitude to the 9 channels.
    channels = np.concatenate([signals, np.linalg.norm(signals.reshape(len(signals), 3, 3, -1), axis=2)], axis=1)
    mean = channels.mean(2)
    deviation = channels.std(2)
    standardised = (channels - mean[..., None]) / (deviation[..., None] + 1e-9)
    # `reduceat` sums the spectrum within each band.
    power = np.add.reduceat(np.abs(np.fft.rfft(channels)) ** 2, BANDS, axis=2).reshape(len(signals), -1)
    correlations = [
        (standardised[:, first_axis + a] * standardised[:, first_axis + b]).mean(1)
        for first_axis in (0, 3, 6)
        for a, b in ((0, 1), (0, 2), (1, 2))
    ]
    skewness = (standardised * standardised * standardised).mean(2)
    return np.column_stack(
        [mean, deviation, channels.min(2), channels.max(2), skewness, np.log(power + 1e-6), *correlations]
    )


def har_file(env: Mapping[str, str]) -> str:
    """Return the path of the data file. Raise ConfigError if the data set's folder lacks it."""
    files = [folder / FILE for folder in dataset_search_paths("uci-har", {}, env) if (folder / FILE).is_file()]
    if not files:
        raise ConfigError(
            f"the folder uci-har in FOGLEARN_DATA has no {FILE}; see `fogctl docs federated-methods` for what it holds"
        )
    return str(files[0])


@lru_cache(maxsize=1)
def read_windows(file: str) -> Windows:
    with np.load(Path(file)) as stored:
        # The file stores readings in units of 1/1024.
        x = np.concatenate([extract_features(part / 1024) for part in np.array_split(stored["x"], 16)])
        return Windows(x, stored["y"].astype(np.int64), stored["subject"])


class TimeSplit(Struct, frozen=True):
    """A split that holds out a contiguous part of each person's windows of each activity for testing."""

    test_share: float
    from_start: bool = False
    """Whether the test part lies towards the beginning of the recording instead of its end."""
    offset_share: float = 0.0
    """The share of the windows between the test part and the nearer end. These are also used for training."""
    max_train_windows: int | None = None
    """If set, only this many windows are used for training, namely those farthest from the test part."""

    def split_rows(self, windows: Windows, validating: bool) -> list[tuple[Array, Array]]:
        """Return each person's training rows and evaluation rows.

        If `validating`, the test part is unused, and the nearest sixth of the windows on its longer side is evaluated
        instead.
        """
        rows_by_person = []
        for person in np.unique(windows.person):
            train_rows = []
            test_rows = []
            for activity in range(ACTIVITIES):
                rows = np.flatnonzero((windows.person == person) & (windows.activity == activity))
                if self.from_start:
                    rows = rows[::-1]
                test_end = len(rows) - int(self.offset_share * len(rows))
                test_start = test_end - int(self.test_share * len(rows))
                before_test = rows[: test_start - GAP_WINDOWS]
                held_out = rows[test_start:test_end]
                after_test = rows[test_end + GAP_WINDOWS :]
                if validating:
                    validation_start = len(before_test) - len(before_test) // 6
                    held_out = before_test[validation_start:]
                    before_test = before_test[: validation_start - GAP_WINDOWS]
                train_rows.append(np.concatenate([before_test, after_test])[: self.max_train_windows])
                test_rows.append(held_out)
            rows_by_person.append((np.concatenate(train_rows), np.concatenate(test_rows)))
        return rows_by_person


def standardise_features(windows: Windows, rows: list[tuple[Array, Array]]) -> Array:
    """The features of all windows, scaled by the training rows."""
    train_features = windows.x[np.concatenate([train_rows for train_rows, _ in rows])]
    x: Array = ((windows.x - train_features.mean(0)) / train_features.std(0)).astype(np.float32)
    return x
