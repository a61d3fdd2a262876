"""Measures how soon the drift detector reports shifted images, and how often it raises a false alarm.

A local fleet trains a digit classifier, which then scores the test images shifted by 0, 1 and 2 pixels. The detector
compares each window (a batch of requests) with a reference that it has learned from unshifted images. For each shift,
it gets 20 random references, with 50 random windows after each.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_learning.job.drift_settings import Drift
from fog_learning.serving.drift_statistics import DriftDetector, features_of
from foglearn.demo.retraining_loop import ShiftScenario, capture_options, demo_data, shift_images
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import brief_status

REFERENCES: Final = 20
WINDOWS: Final = 50


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    """Yield a result for each shift.

    `differing` counts the windows that differ from the reference, and `in_alarm` those after which the detector reports
    drift. `first_alarms` has the number of the first such window, for each reference that led to an alarm.
    """
    data = demo_data()
    rng = np.random.default_rng(0)
    with LocalFleet(folder, 4, agent_options=capture_options(data.name)) as fleet, fleet.client(120.0) as client:
        fleet.wait_for_nodes(client, 5, 300.0)
        scenario = ShiftScenario(client, data)
        scenario.train_and_serve()
        signature = brief_status(client, scenario.job).serving.signature
        features_by_shift = {}
        for pixels in (0, 1, 2):
            images = shift_images(data.test_x, pixels)
            features_by_shift[pixels] = features_of(signature, {"input": images}, scenario.scores(1, images))

    def sample_features(pixels: int, windows: int) -> dict[str, Any]:
        rows = rng.integers(len(data.test_y), size=windows * Drift().window_rows)
        return {name: values[rows] for name, values in features_by_shift[pixels].items()}

    for pixels in features_by_shift:
        differing = 0
        alarms = np.zeros((REFERENCES, WINDOWS), bool)
        for alarmed in alarms:
            detector = DriftDetector(Drift().window_rows, Drift().reference_windows)
            detector.add(sample_features(0, Drift().reference_windows))
            for window in range(WINDOWS):
                differing += sum(detector.add(sample_features(pixels, 1)))
                alarmed[window] = detector.record.drift_state.state == "drifting"
        yield {
            "data": data.name,
            "shift": pixels,
            "accuracy": float((features_by_shift[pixels]["predicted class"] == data.test_y).mean()),
            "windows": alarms.size,
            "differing": differing,
            "in_alarm": int(alarms.sum()),
            "first_alarms": sorted(int(alarmed.argmax()) + 1 for alarmed in alarms if alarmed.any()),
        }
