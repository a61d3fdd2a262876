"""The model `baseline` as a torch module for `foglearn.load`. It calls numpy, and has no gradient."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn

from fog_common.wire.data.inputs import Inputs
from fog_learning.models.baseline import BASELINES_TENSOR, FleetBaselines
from fog_learning.models.photo_baseline import PHOTO_BASELINES_TENSOR, PhotoBaselines
from fog_learning.sums.baseline.outputs import scores_of, window_features, without_spikes
from fog_learning.sums.baseline.photos.outputs import SceneScorer, patches_of


class BaselineModule(nn.Module):
    """Scores raw windows of the named machine. Any other name gets the fleet's baseline."""

    def __init__(self, model: FleetBaselines, stored: Tensor, inputs: Inputs, machine: str) -> None:
        super().__init__()
        self.register_buffer(BASELINES_TENSOR, stored)
        number = model.for_signature().number_of(machine)
        self._baseline = model.baseline_of(model.machines[number - 1]) if number else model.fleet
        self._states, self._long_states = model.states_of(number)
        self._quantities, self._length = inputs.shape
        self._required = [column for column in range(self._quantities) if column not in model.optional]

    def forward(self, rows: Tensor) -> Tensor:
        if rows.dim() != 3 or rows.shape[1] != self._quantities or rows.shape[2] < self._length:
            raise ValueError(
                f"expected windows of shape (rows, {self._quantities}, {self._length} or more), got {tuple(rows.shape)}"
            )
        windows, baseline = rows.double().numpy(force=True), self._baseline
        features = window_features(windows[:, :, -self._length :])
        scores = scores_of(self._states, features)
        if baseline.long and windows.shape[2] >= baseline.long_rows:
            long_features = window_features(without_spikes(windows[:, :, -baseline.long_rows :]))
            scores = np.maximum(scores, scores_of(self._long_states, long_features))
        scores[np.isnan(features[:, self._required]).any(1) | np.isnan(features).all(1)] = np.nan
        return torch.from_numpy(scores).to(rows.device)


class PhotoBaselineModule(nn.Module):
    """Gives the (photos, places) scores of a base's patches, for the named camera."""

    def __init__(self, model: PhotoBaselines, stored: Tensor, camera: str) -> None:
        super().__init__()
        self.register_buffer(PHOTO_BASELINES_TENSOR, stored)
        self._scorer = SceneScorer(model.scenes_of(model.for_signature().number_of(camera)))

    def forward(self, features: Tensor) -> Tensor:
        scores = [self._scorer.patch_scores(patches_of(each)) for each in features.numpy(force=True)]
        return features.new_tensor(np.reshape(scores, (-1, self._scorer.means.shape[1])))
