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
from fog_sim.radio.grants import Grant, GrantCandidate


class AirTransmission(Struct, frozen=True, kw_only=True):
    """One transmission of all nodes together. `signal_energy`, `squared_error` and `expected_error` are sums over all values."""

    round: int
    symbols: int
    """Channel uses: complex symbols of two values each."""
    seconds: float
    radiated_j: dict[int, float]
    """By slot."""
    signal_energy: float
    """Of the exact sum."""
    squared_error: float
    """Squares of the received sum's difference to the exact one."""
    expected_error: float
    """Expectation of `squared_error` over the noise."""


class AirChannel:
    """A LinkMode. Fading and noise depend on seed, round and node alone, so that a round that is played again has the same draws."""

    def __init__(self, model: CellModel, seed: int) -> None:
        assert model.air is not None
        self._channel, self._seed, self._hz = Channel(model), seed, model.bandwidth_hz
        self._noise_w = self._channel.noise_w + model.up_interference_w
        self._min_gain = model.air.cutoff * float(self._channel.gain(model.radius_m))
        self.nodes: dict[int, GrantCandidate] = {}
        """Slot -> the newest facts of its node."""
        self.idle_s = 2 * model.latency_s
        self.silent: dict[int, set[int]] = {}
        """Round -> slots whose channel was too weak."""

    def coefficient(self, round_number: int, node: str, distance_m: float) -> complex:
        """h of a node in a round: circular Gaussian, and its mean square is the path's gain."""
        rng, deviation = (
            Random(f"air-{self._seed}-{round_number}-{node}"),
            math.sqrt(self._channel.gain(distance_m) / 2),
        )
        return complex(rng.gauss(0.0, deviation), rng.gauss(0.0, deviation))

    def noise(self, round_number: int, symbols: int) -> Array:
        """z of a round: complex, (symbols,); its mean square is the power of noise and interference on a block."""
        rng = np.random.default_rng(Random(f"air-{self._seed}-{round_number}").getrandbits(64))
        return rng.normal(0.0, math.sqrt(self._noise_w / 2), 2 * symbols).view(np.complex128)

    def grants(self, round_number: int, candidates: Sequence[GrantCandidate]) -> list[Grant]:
        """No grant has bytes or a block of its own: the reports take the shared band."""
        self.nodes |= {candidate.slot: candidate for candidate in candidates}
        weak = {
            candidate.slot
            for candidate in candidates
            if abs(self.coefficient(round_number, candidate.node, candidate.distance_m)) ** 2 < self._min_gain
        }
        self.silent.setdefault(round_number, set()).update(weak)
        return [
            Grant(slot=candidate.slot, block=0, power_w=self._channel.max_power_w, bytes=0, bytes_s=math.inf)
            for candidate in candidates
            if candidate.slot not in weak
        ]

    def superpose(self, round_number: int, signals: Mapping[int, tuple[float, Array]]) -> tuple[Array, AirTransmission]:
        """The sum of n x values as the eNB receives it. signals: slot of a granted node -> (n, values (d,)); at least one.

        Node i sends p_i s_i with p_i = eta / h_i and s_i = n_i x values; eta is the largest that keeps all within the power limit.
        """
        size = len(next(iter(signals.values()))[1])
        symbols = (size + 1) // 2
        h = {
            slot: self.coefficient(round_number, self.nodes[slot].node, self.nodes[slot].distance_m)
            for slot in sorted(signals)
        }
        max_inverted_energy = max(_squared_norm(_to_symbols(*signals[slot])) / abs(h[slot]) ** 2 for slot in h)
        eta = math.sqrt(self._channel.max_power_w * symbols / max_inverted_energy) if max_inverted_energy else 0.0
        y, exact, radiated_j = self.noise(round_number, symbols), np.zeros(symbols, np.complex128), {}
        for slot, coefficient in h.items():
            signal = _to_symbols(*signals[slot])
            sent = eta / coefficient * signal
            radiated_j[slot] = _squared_norm(sent) / self._channel.block_hz  # a symbol lasts 1 / B on its block
            y += coefficient * sent
            exact += signal
        total = exact.view(np.float64)[:size]
        received = (y / eta).view(np.float64)[:size] if eta else total  # the reports tell that all values are 0
        return received, AirTransmission(
            round=round_number,
            symbols=symbols,
            seconds=symbols / self._hz,
            radiated_j=radiated_j,
            signal_energy=_squared_norm(total),
            squared_error=_squared_norm(received - total),
            expected_error=size * self._noise_w / (2 * eta**2) if eta else 0.0,
        )


def _to_symbols(n: float, values: Array) -> Array:
    """n x values as complex symbols, (ceil(d / 2),)."""
    padded = np.zeros(len(values) + len(values) % 2)
    padded[: len(values)] = values
    return (n * padded).view(np.complex128)


def _squared_norm(values: Array) -> float:
    return float(np.vdot(values, values).real)
