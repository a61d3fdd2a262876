"""The link mode `cell.air`: over-the-air computation with truncated channel inversion (docs/methods/wireless.md). Pure.

Source: Zhu, Wang and Huang 2020, "Broadband analog aggregation for low-latency federated edge learning".
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from random import Random

import numpy as np
from msgspec import Struct

from fog_learning.core.arrays import Array
from fog_sim.links import CellModel
from fog_sim.radio.channel import Channel
from fog_sim.radio.grants import Applicant, Grant


class Superposed(Struct, frozen=True, kw_only=True):
    """One transmission of all nodes together. `squares`, `error` and `formula` are sums over all values."""

    round: int
    symbols: int
    """Channel uses: complex symbols of two values each."""
    seconds: float
    radiated_j: dict[int, float]
    """By slot."""
    squares: float
    """Of the exact sum."""
    error: float
    """Squares of the received sum's difference to the exact one."""
    formula: float
    """Expectation of `error` over the noise."""


class AirChannel:
    """A LinkMode. Fading and noise depend on seed, round and node alone, so that a round that is played again has the same draws."""

    def __init__(self, model: CellModel, seed: int) -> None:
        assert model.air is not None
        self._channel, self._seed, self._hz = Channel(model), seed, model.bandwidth_hz
        self._noise_w = self._channel.noise_w + model.up_interference_w
        self._least = model.air.cutoff * float(self._channel.gain(model.radius_m))
        self.nodes: dict[int, Applicant] = {}
        """Slot -> the newest facts of its node."""
        self.idle_s = 2 * model.latency_s
        self.silent: dict[int, set[int]] = {}
        """Round -> slots whose channel was too weak."""

    def coefficient(self, number: int, node: str, distance_m: float) -> complex:
        """h of a node in a round: circular Gaussian, and its mean square is the path's gain."""
        dice, deviation = Random(f"air-{self._seed}-{number}-{node}"), math.sqrt(self._channel.gain(distance_m) / 2)
        return complex(dice.gauss(0.0, deviation), dice.gauss(0.0, deviation))

    def noise(self, number: int, symbols: int) -> Array:
        """z of a round: complex, (symbols,); its mean square is the power of noise and interference on a block."""
        dice = np.random.default_rng(Random(f"air-{self._seed}-{number}").getrandbits(64))
        return dice.normal(0.0, math.sqrt(self._noise_w / 2), 2 * symbols).view(np.complex128)

    def grants(self, number: int, applicants: Sequence[Applicant]) -> list[Grant]:
        """No grant has bytes or a block of its own: the reports take the shared band."""
        self.nodes |= {each.slot: each for each in applicants}
        weak = {each.slot for each in applicants if abs(self.coefficient(number, each.node, each.distance_m)) ** 2 < self._least}
        self.silent.setdefault(number, set()).update(weak)
        return [
            Grant(slot=each.slot, block=0, power_w=self._channel.most_w, bytes=0, bytes_s=math.inf) for each in applicants if each.slot not in weak
        ]

    def superposed(self, number: int, signals: Mapping[int, tuple[float, Array]]) -> tuple[Array, Superposed]:
        """The sum of n x values as the eNB receives it. signals: slot of a granted node -> (n, values (d,)); at least one.

        Node i sends p_i s_i with p_i = eta / h_i and s_i = n_i x values; eta is the largest that keeps all within the power limit.
        """
        size = len(next(iter(signals.values()))[1])
        symbols = (size + 1) // 2
        h = {slot: self.coefficient(number, self.nodes[slot].node, self.nodes[slot].distance_m) for slot in sorted(signals)}
        need = max(_squares(_symbols(*signals[slot])) / abs(h[slot]) ** 2 for slot in h)
        eta = math.sqrt(self._channel.most_w * symbols / need) if need else 0.0
        y, exact, radiated_j = self.noise(number, symbols), np.zeros(symbols, np.complex128), {}
        for slot, coefficient in h.items():
            signal = _symbols(*signals[slot])
            sent = eta / coefficient * signal
            radiated_j[slot] = _squares(sent) / self._channel.block_hz  # a symbol lasts 1 / B on its block
            y += coefficient * sent
            exact += signal
        total = exact.view(np.float64)[:size]
        received = (y / eta).view(np.float64)[:size] if eta else total  # the reports tell that all values are 0
        return received, Superposed(
            round=number,
            symbols=symbols,
            seconds=symbols / self._hz,
            radiated_j=radiated_j,
            squares=_squares(total),
            error=_squares(received - total),
            formula=size * self._noise_w / (2 * eta**2) if eta else 0.0,
        )


def _symbols(n: float, values: Array) -> Array:
    """n x values as complex symbols, (ceil(d / 2),)."""
    padded = np.zeros(len(values) + len(values) % 2)
    padded[: len(values)] = values
    return (n * padded).view(np.complex128)


def _squares(values: Array) -> float:
    return float(np.vdot(values, values).real)
