"""Works out the whole cycle of a machine that starts and stops, from the part of it that an alarm has shown."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from fog_learning.array_type import Array
from fog_learning.models.baseline import Baseline, Gaussian
from fog_learning.sums.baseline.gaussians import reaches_of
from fog_learning.sums.baseline.machine import MAX_STEADY_SHARE
from fog_learning.sums.baseline.outputs import arrays_of, features_of_moments

MAX_LOW_SHARE: Final = 0.2
"""Most quantities of a resting machine are within this share of the way from its low state to its high one."""


class CycleChange(NamedTuple):
    """Each reading x has become gains * x + offsets, with `noise` more variance.

    `seen` has the steady windows of the high and of the low state.
    """

    gains: Array
    offsets: Array
    noise: Array
    seen: tuple[Array, Array]

    @classmethod
    def of(cls, base: Baseline, features: Array) -> CycleChange | None:
        """In a state that was not seen, only the quantities that do not follow the cycle are taken to have changed."""
        if len(base.states) < 3:
            return None
        levels, spreads = np.hsplit(features, 2)
        high, low, reach = (
            each[: levels.shape[1]]
            for each in (*(arrays_of(state)[0] for state in base.states[:2]), reaches_of(base.states[0]))
        )
        follows = abs(high - low) > reach
        if not follows.any():
            return None
        steps = (high - low)[follows]
        is_steady = np.median(spreads[:, follows] ** 2 / abs(steps), 1) < MAX_STEADY_SHARE / 2
        is_low = np.median((levels - low)[:, follows] / steps, 1) < MAX_LOW_SHARE
        seen = (
            _typical(features[is_steady & ~is_low], base.states[0]),
            _typical(features[is_steady & is_low], base.states[1]),
        )
        rises = [
            np.nan_to_num(each.mean(0)[: len(old)] - old) if len(each) else 0 * old
            for each, old in zip(seen, (high, low), strict=True)
        ]
        high_rise, low_rise = (
            rise if len(each) else other * ~follows for rise, other, each in zip(rises, rises[::-1], seen, strict=True)
        )
        gains = (1 + np.divide(high_rise - low_rise, high - low, np.zeros(len(high)), where=follows)).clip(0.1, 10)
        noises = (
            np.median(each, 0) ** 4 - arrays_of(state)[0] ** 4
            for each, state in zip(seen, base.states, strict=False)
            if len(each)
        )
        noise = np.nan_to_num([np.zeros(features.shape[1]), *noises]).max(0)[len(high) :]
        return cls(gains, high + high_rise - gains * high, noise, seen)

    def applied(self, state: Gaussian) -> Gaussian:
        (mean, whitening), factors = arrays_of(state), np.append(self.gains, np.sqrt(self.gains))
        levels, spreads = np.split(factors * mean, 2)
        mean = features_of_moments(levels + self.offsets, spreads**4 + self.noise)
        return replace(state, mean=mean.tobytes(), whitening=(whitening / factors[:, None]).tobytes())


def _typical(features: Array, state: Gaussian) -> Array:
    """Leave out the windows in which the change itself happened."""
    if len(features) < 2:
        return features[:0]
    distances = np.square(np.nan_to_num(features - np.median(features, 0)) @ arrays_of(state)[1]).sum(1)
    return np.asarray(features[distances <= max(1.0, 9 * np.median(distances))])
