"""The test oracle that checks over-the-air aggregation after a simulation with injected faults.

All nodes transmit at once, so that the radio channel itself sums their updates. A node whose channel gain is below a
cutoff stays silent. The job's history names the nodes in each round by slot, the number of their part of the training
data. That history and the channel's random draws of fading and noise must reproduce the final weights.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

import numpy as np

from fog_common.wire.control.slots import Slots
from fog_learning.core.arrays import Arrays
from fog_sim.links import dbm_to_watts
from fog_sim.radio.air import AirUplink
from fog_sim.world import Simulation
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.campaigns.oracles.vectors import BUFFER_NAME, SHAPES, VectorOracle
from fog_testkit.standins.shares_ops import examples

TOLERANCE: Final = 1e-9


class OverTheAirOracle(VectorOracle):
    """Checks a job in float64 on nodes that do not move.

    The model has the trained tensors in SHAPES, which go over the air, and one untrained tensor, BUFFER_NAME.
    """

    world: Simulation
    """The simulation, which the caller must set before `verify`."""

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Rebuild the model round by round from the slots that the history names, and compare it with the result."""
        core = self.world.coordinator.core
        station = self.world.station
        cell = self.world.links.cell
        assert core and station and station.air and cell and cell.air
        # `station.air` is the simulated uplink, and `cell.air` its settings.
        air = station.air
        records = [closed_round.record for closed_round in core.job_table[status["job"]].history.rounds_after(0)]
        min_gain = cell.air.cutoff * cell.radius_m**-cell.path_loss
        # `up_dbm` is the limit on one resource block, and a transmission uses all of the cell's `blocks`.
        max_total_power_w = dbm_to_watts(cell.up_dbm) * cell.blocks * (1 + TOLERANCE)
        violations = [
            f"slot {slot} trained in round {round_number}, below the cutoff"
            for slot, round_number in self.trainings
            if _gain(air, slot, round_number) < min_gain
        ]
        violations += [
            f"round {transmission.round} broke the power limit"
            for transmission in air.log
            if max(transmission.radiated_j.values()) > max_total_power_w * transmission.seconds
        ]
        # Each is (round, *slots that sent). `radiated_j` holds the energy of each sender by its slot.
        transmissions = {(transmission.round, *transmission.radiated_j) for transmission in air.log}
        model = self.initial_arrays()
        # Whether every round has counted exactly the slots above the cutoff.
        all_counted = True
        for record in records:
            counted = Slots.from_bits(record.slots).members
            slots_above_cutoff = {
                slot for slot in slots if slot in air.channel.nodes and _gain(air, slot, record.round) >= min_gain
            }
            all_counted &= set(counted) == slots_above_cutoff
            if counted and (record.round, *counted) not in transmissions:
                violations.append(f"round {record.round}: slots {list(counted)} are counted, and never sent together")
            if counted:
                model = self._next_model(model, counted, record.round, air, dbm_to_watts(cell.up_dbm))
        error = max(float(np.abs(tensor - model[name]).max()) for name, tensor in self.decode(weights).items())
        if error > TOLERANCE:
            violations.append(f"the final weights are {error:.3g} away from those of the history")
        # A task mentions refused updates in its status note, and there should be none.
        violations += [task["note"] for task in status["tasks"] if "refused" in task["note"]]
        return Verdict(violations, all_counted)

    def _next_model(
        self, model: Arrays, slots: tuple[int, ...], round_number: int, air: AirUplink, max_power_w: float
    ) -> Arrays:
        """Return the weighted mean plus the round's noise, which is divided by eta and the number of examples.

        eta is the largest amplitude scale at which every sender stays within `max_power_w`, the limit on one resource
        block. A slot's weight in the mean is `examples(slot)`, its number of training examples.
        """
        trained = {slot: self.train_step(model, slot, round_number) for slot in slots}
        total_examples = sum(map(examples, slots))
        result = Arrays(
            {
                name: np.sum([examples(slot) * trained[slot][name] for slot in slots], axis=0) / total_examples
                for name in (*SHAPES, BUFFER_NAME)
            }
        )
        # Each complex symbol carries two values.
        symbols = sum(model[name].size for name in SHAPES) // 2
        squared_norms = {
            slot: sum(np.square(examples(slot) * (trained[slot][name] - model[name])).sum() for name in SHAPES)
            for slot in slots
        }
        eta = min(
            math.sqrt(max_power_w * symbols * _gain(air, slot, round_number) / squared_norms[slot]) for slot in slots
        )
        noise = air.channel.noise(round_number, symbols).view(np.float64) / (eta * total_examples)
        for name in sorted(SHAPES):
            result[name] += noise[: model[name].size].reshape(SHAPES[name])
            noise = noise[model[name].size :]
        return result


def _gain(air: AirUplink, slot: int, round_number: int) -> float:
    """Return the power gain of a slot's channel in a round."""
    node = air.channel.nodes[slot]
    return abs(air.channel.coefficient(round_number, node.node, node.distance_m)) ** 2
