"""Formulas for the uplink of a simulated LTE cell on one resource block: SINR, rate, packet errors and power.

SINR is the signal to interference and noise ratio. P is the transmit power, h the channel gain, I the interference, B
the block's bandwidth and N0 the noise density. The formulas have no side effects, and take numbers or arrays that
broadcast.

Source: Chen et al. 2021, "A joint learning and communications framework for federated learning over wireless networks",
section II.
"""

from __future__ import annotations

import math
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from fog_learning.protocols.offload.movement.problem import Floats
from fog_sim.links import RAYLEIGH_QUADRATURE, CellModel, dbm_to_watts

ScalarOrArray: TypeAlias = float | Floats
BISECTION_STEPS: Final = 50
"""Steps of the search for a power, each of which halves its interval."""


class Channel:
    """The uplink channel of a cell.

    The model's `expectation` says where the mean over Rayleigh fading is taken. With "inside", the formulas use the
    mean SINR. With "outside", their results are averaged over a quadrature of fading gains.
    """

    def __init__(self, model: CellModel) -> None:
        self.block_hz = model.bandwidth_hz / model.blocks
        self.max_power_w = dbm_to_watts(model.up_dbm)  # a node's uplink power on one resource block
        self.noise_w = dbm_to_watts(model.noise_dbm_hz) * self.block_hz
        """The noise power on one block, without interference."""
        self._path_loss = model.path_loss  # the exponent of the distance
        gains_and_weights = [(1.0, 1.0)] if model.expectation == "inside" else RAYLEIGH_QUADRATURE
        self._fading, self._weights = np.array(gains_and_weights).T

    def gain(self, distance_m: ScalarOrArray) -> Floats:
        """Return the ratio of received to transmitted power, averaged over fading."""
        return np.asarray(np.maximum(distance_m, 1.0) ** -self._path_loss, dtype=np.float64)

    def sinr(self, power_w: ScalarOrArray, distance_m: ScalarOrArray, interference_w: ScalarOrArray) -> Floats:
        """Return the SINR, P h / (I + B N0), averaged over fading."""
        return np.asarray(
            np.multiply(power_w, self.gain(distance_m)) / np.add(interference_w, self.noise_w), dtype=np.float64
        )

    def bytes_s(self, sinr: ScalarOrArray) -> Floats:
        """Return the rate in bytes per second, B log2(1 + SINR) / 8."""
        return np.asarray(np.log1p(self._apply_fading(sinr)) @ self._weights * self.block_hz / math.log(2) / 8)

    def error_probability(self, sinr: ScalarOrArray, waterfall_db: float) -> Floats:
        """Return the probability that an update is lost.

        This is 1 - exp(-m / SINR), the probability that a Rayleigh channel is below the threshold m, which is
        `waterfall_db` as a ratio. With "outside", it is averaged over a further Rayleigh gain, as in the paper.
        """
        with np.errstate(divide="ignore", over="ignore"):
            threshold = 10 ** (waterfall_db / 10)
            return np.asarray(np.minimum(1.0, -np.expm1(-threshold / self._apply_fading(sinr)) @ self._weights))

    def max_power_within(self, unit_sinr: ScalarOrArray, size_bytes: ScalarOrArray, joules: ScalarOrArray) -> Floats:
        """Return the highest power in watts, up to `max_power_w`, that sends `size_bytes` with at most `joules`.

        The result is 0 if no power does. `unit_sinr` is the SINR at 1 W. The energy P x size / rate(P) grows with P, so
        bisection finds the answer.
        """

        def fits(power_w: Floats) -> NDArray[np.bool_]:
            return np.asarray(power_w * size_bytes <= self.bytes_s(power_w * unit_sinr) * joules)

        high = np.full(np.broadcast(unit_sinr, size_bytes, joules).shape, self.max_power_w)
        low = np.where(fits(high), high, 0.0)
        if low.all():  # the maximum power fits everywhere
            return low
        for _ in range(BISECTION_STEPS):
            middle = (low + high) / 2
            within = fits(middle)
            low, high = np.where(within, middle, low), np.where(within, high, middle)
        return low

    def _apply_fading(self, sinr: ScalarOrArray) -> Floats:
        return np.asarray(np.multiply.outer(sinr, self._fading), dtype=np.float64)
