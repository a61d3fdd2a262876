"""Runs a job with the model `detector` on one node, with numpy and without torch.

The node's rows are the features that the frozen base gives for its photos, and only the head is trained and sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_common.runtime.machine import Metrics
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation.box_histograms import check_class_count
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES
from fog_learning.detection.head import detect, initial_weights
from fog_learning.detection.training import step_count, train_round
from fog_learning.strategies.fedavg import round_to_grid
from fog_learning.strategies.update_checks import is_finite, require_matching_tensors
from fog_learning.training.backends.array_rows import ArrayExamples
from fog_learning.training.backends.numpy_models import NumpyModelBackend
from fog_learning.training.box_metrics import EVALUATION_MIN_SCORE, boxes_partial_result
from fog_learning.training.throttling import pause_if_throttled


class DetectorBackend(NumpyModelBackend):
    def initial_arrays(self) -> Arrays:
        return round_to_grid(Arrays(initial_weights(self.spec, self.job.seed)))

    def _check_data(self, slots: set[int], evaluates_here: bool) -> list[str]:
        check_class_count(self.spec.classes)
        return super()._check_data(slots, evaluates_here)

    def _train(self, received: Arrays, slot: int, params: Mapping[str, Any]) -> OpResult:
        require_matching_tensors(received, self.initial_arrays())
        rows, train = self.rows.train(slot), self.job.train
        round_number = int(params["round"])
        epochs = train.local_epochs or 1.0
        with np.errstate(all="ignore"):
            weights, loss = train_round(
                self.spec,
                received,
                rows.x,
                rows.y,
                round_number=round_number,
                rounds=train.rounds,
                epochs=epochs,
                batch_size=train.batch_size,
                lr=train.lr,
                seed=(self.job.seed, slot),
                between_steps=pause_if_throttled,
            )
        if not all(map(is_finite, weights.values())):
            raise OpError(public(f"training diverged; lower train.lr ({train.lr:g})"))
        steps = step_count(len(rows), epochs, train.batch_size)
        # On a fixed grid, the server's sum does not depend on the order of the updates.
        update = round_to_grid(Arrays(weights))
        return {"weights": update}, {EXAMPLES: float(len(rows)), "loss": loss, "steps": float(steps)}

    def _evaluate(self, received: Arrays, rows: ArrayExamples, with_answers: bool = False) -> Metrics:
        require_matching_tensors(received, self.initial_arrays())
        if not len(rows):
            return {EXAMPLES: 0.0}
        spec = self.spec
        found = (
            detections._replace(boxes=detections.boxes.clip(0, 1))  # as they are when served
            for index in rows.batch_indices()
            for detections in detect(spec, received, np.asarray(rows.x[index]), EVALUATION_MIN_SCORE)
        )
        return boxes_partial_result(found, list(rows.y), spec.classes)
