"""Simulates over-the-air aggregation with truncated channel inversion, for a radio cell with the section `cell.air`.

All nodes send their model updates at once as analogue signals, each scaled to cancel its own channel, so the base
station receives their sum plus noise. A node whose channel is too weak stays silent, and the others get a grant, the
permission to send.

See docs/methods/wireless.md. Source: Zhu, Wang and Huang 2020, "Broadband analog aggregation for low-latency federated
edge learning".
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
    """One transmission of all nodes together.

    `signal_energy`, `squared_error` and `expected_error` are sums over all values.
    """

    round: int
    symbols: int
    """The number of channel uses. Each is a complex symbol that carries two values."""
    seconds: float
    radiated_j: dict[int, float]
    """The energy radiated by each slot's node."""
    signal_energy: float
    """The squared norm of the exact sum."""
    squared_error: float
    """The squared norm of the difference between the received sum and the exact one."""
    expected_error: float
    """Expectation of `squared_error` over the noise."""


class AirChannel:
    """The way of carrying a round's updates (a `LinkMode`) in which all nodes with a strong channel transmit at once.

    A channel is too weak if its power gain is below `cutoff` times the mean gain at the cell's edge. The cell's band is
    divided into resource blocks, each `block_hz` wide.

    Fading and noise depend only on the seed, the round and the node, so a repeated round gets the same draws.
    """

    def __init__(self, model: CellModel, seed: int) -> None:
        assert model.air is not None
        self._channel = Channel(model)
        self._seed = seed
        self._bandwidth_hz = model.bandwidth_hz
        self._noise_w = self._channel.noise_w + model.up_interference_w
        self._min_gain = model.air.cutoff * float(self._channel.gain(model.radius_m))
        self.nodes: dict[int, GrantCandidate] = {}
        """The name and distance of each slot's node, as last passed to `grants`."""
        self.idle_s = 2 * model.latency_s
        """The duration of a round in which no node may send."""
        self.silent: dict[int, set[int]] = {}
        """For each round, the slots whose channel was too weak."""

    def coefficient(self, round_number: int, node: str, distance_m: float) -> complex:
        """Draw a node's channel coefficient h for a round, a circular Gaussian whose mean square is the path gain."""
        rng = Random(f"air-{self._seed}-{round_number}-{node}")
        deviation = math.sqrt(self._channel.gain(distance_m) / 2)
        return complex(rng.gauss(0.0, deviation), rng.gauss(0.0, deviation))

    def noise(self, round_number: int, symbols: int) -> Array:
        """Draw a round's complex noise z, whose mean square is the power of noise and interference on one block."""
        rng = np.random.default_rng(Random(f"air-{self._seed}-{round_number}").getrandbits(64))
        return rng.normal(0.0, math.sqrt(self._noise_w / 2), 2 * symbols).view(np.complex128)

    def grants(self, round_number: int, candidates: Sequence[GrantCandidate]) -> list[Grant]:
        """Grant every node whose channel is above the cutoff.

        A grant here reserves neither bytes nor a resource block. The only digital message that a node sends is a short
        report of its signal's norm, and that uses the shared band.
        """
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
        """Return the weighted sum of the signals as the base station receives it, and a record of the transmission.

        `signals` maps each granted slot to its weight n and its vector of values, and must not be empty. Node i sends
        p_i s_i, where p_i = eta / h_i inverts its channel and s_i = n_i x values. eta is the largest factor that keeps
        every node within the power limit.
        """
        _, first_values = next(iter(signals.values()))
        size = len(first_values)
        symbols = (size + 1) // 2
        coefficients = {
            slot: self.coefficient(round_number, self.nodes[slot].node, self.nodes[slot].distance_m)
            for slot in sorted(signals)
        }
        max_inverted_energy = max(
            _squared_norm(_to_symbols(*signals[slot])) / abs(coefficients[slot]) ** 2 for slot in coefficients
        )
        eta = math.sqrt(self._channel.max_power_w * symbols / max_inverted_energy) if max_inverted_energy else 0.0
        at_antenna = self.noise(round_number, symbols)
        exact = np.zeros(symbols, np.complex128)
        radiated_j = {}
        for slot, coefficient in coefficients.items():
            signal = _to_symbols(*signals[slot])
            sent = eta / coefficient * signal
            radiated_j[slot] = _squared_norm(sent) / self._channel.block_hz  # a symbol lasts 1 / block_hz seconds
            at_antenna += coefficient * sent
            exact += signal
        total = exact.view(np.float64)[:size]
        # eta is 0 only if all values are 0, which the base station knows from the reported norms.
        received = (at_antenna / eta).view(np.float64)[:size] if eta else total
        return received, AirTransmission(
            round=round_number,
            symbols=symbols,
            seconds=symbols / self._bandwidth_hz,
            radiated_j=radiated_j,
            signal_energy=_squared_norm(total),
            squared_error=_squared_norm(received - total),
            expected_error=size * self._noise_w / (2 * eta**2) if eta else 0.0,
        )


def _to_symbols(n: float, values: Array) -> Array:
    """Pack n x values into complex symbols of two values each, padding an odd length with a zero."""
    padded = np.zeros(len(values) + len(values) % 2)
    padded[: len(values)] = values
    return (n * padded).view(np.complex128)


def _squared_norm(values: Array) -> float:
    return float(np.vdot(values, values).real)
