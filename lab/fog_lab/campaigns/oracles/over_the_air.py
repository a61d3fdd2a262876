"""The book of a star whose updates add up over the air: the history and the channel's draws must give the final weights."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

import numpy as np

from fog_common.wire.control.slots import Slots
from fog_lab.campaigns.oracles.base import Verdict
from fog_lab.campaigns.oracles.vectors import BUFFER, SHAPES, VectorBook
from fog_learning.core.arrays import Arrays
from fog_sim.links import watts
from fog_sim.radio.air import AirUplink
from fog_sim.standins.shares_ops import examples
from fog_sim.world import Simulation

EXACT: Final = 1e-9


class AirBook(VectorBook):
    """For a job in float64 on nodes that stay in their places."""

    world: Simulation
    """Set before `verify`."""

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Make the model again, round by round, of the slots that the history names. status: as fogctl prints it."""
        core, station, cell = self.world.coordinator.core, self.world.station, self.world.links.cell
        assert core and station and station.air and cell and cell.air
        air, records = station.air, [item.record for item in core.book[status["job"]].history.after(0)]
        least, most_j = cell.air.cutoff * cell.radius_m**-cell.path_loss, watts(cell.up_dbm) * cell.blocks * (1 + EXACT)
        violations = [
            f"slot {slot} trained in round {number}, below the cutoff" for slot, number in self.trainings if _gain(air, slot, number) < least
        ]
        violations += [f"round {sent.round} broke the power limit" for sent in air.log if max(sent.radiated_j.values()) > most_j * sent.seconds]
        transmissions = {(sent.round, *sent.radiated_j) for sent in air.log}
        model, whole = self.first_arrays(), True
        for record in records:
            counted = Slots.from_bits(record.slots).members
            whole &= set(counted) == {slot for slot in slots if slot in air.channel.nodes and _gain(air, slot, record.round) >= least}
            if counted and (record.round, *counted) not in transmissions:
                violations.append(f"round {record.round}: slots {list(counted)} are counted, and never sent together")
            model = self._next(model, counted, record.round, air, watts(cell.up_dbm)) if counted else model
        if (off := max(float(np.abs(tensor - model[name]).max()) for name, tensor in self.decode(weights).items())) > EXACT:
            violations.append(f"the final weights are {off:.3g} away from those of the history")
        violations += [task["note"] for task in status["tasks"] if "refused" in task["note"]]
        return Verdict(violations, whole)

    def _next(self, model: Arrays, slots: tuple[int, ...], number: int, air: AirUplink, most_w: float) -> Arrays:
        """The weighted mean, plus the round's noise over eta and the examples."""
        trained, total = {slot: self.trained(model, slot, number) for slot in slots}, sum(map(examples, slots))
        result = Arrays({name: np.sum([examples(slot) * trained[slot][name] for slot in slots], axis=0) / total for name in (*SHAPES, BUFFER)})
        symbols = sum(model[name].size for name in SHAPES) // 2
        squares = {slot: sum(np.square(examples(slot) * (trained[slot][name] - model[name])).sum() for name in SHAPES) for slot in slots}
        eta = min(math.sqrt(most_w * symbols * _gain(air, slot, number) / squares[slot]) for slot in slots)
        noise = air.channel.noise(number, symbols).view(np.float64) / (eta * total)
        for name in sorted(SHAPES):
            result[name] += noise[: model[name].size].reshape(SHAPES[name])
            noise = noise[model[name].size :]
        return result


def _gain(air: AirUplink, slot: int, number: int) -> float:
    node = air.channel.nodes[slot]
    return abs(air.channel.coefficient(number, node.node, node.distance_m)) ** 2
