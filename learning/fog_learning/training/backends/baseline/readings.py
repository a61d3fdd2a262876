"""Runs a job of the model `baseline` on the readings of one node, with numpy."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import cached_property
from itertools import compress
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from fog_common.disclosure import Problem, problem_of
from fog_common.errors import FogError, OpError
from fog_common.wire.serving.sources import MAX_MACHINES
from fog_learning.core.arrays import Arrays
from fog_learning.job.sensor_choices import unknown_conditions_text
from fog_learning.models.baseline import BASELINES_TENSOR, FleetBaselines, MachineBaseline
from fog_learning.sums.baseline.fleet import FleetSums, histograms_of
from fog_learning.training.backends.baseline.recording import NodeMachines, condition_columns
from fog_learning.training.backends.baseline.rounds import BaselineRounds
from fog_learning.training.backends.data_checks import counter_problems


class BaselineBackend(BaselineRounds[MachineBaseline]):
    """Simulated nodes share one backend, which then deals the machines of its table out to their slots."""

    _offers = msgspec.msgpack.Decoder(Annotated[list[MachineBaseline], Meta(max_length=MAX_MACHINES + 1)])
    _result_tensor = BASELINES_TENSOR

    @cached_property
    def _machines(self) -> NodeMachines:
        return NodeMachines(self.job, self._paths, os.environ, self._place)

    @property
    def _fleet(self) -> FleetSums:
        return FleetSums(self._job_inputs, condition_columns(self.job, self._job_inputs.features))

    def preflight(self) -> list[str]:
        if not (slots := sorted(self._slots.values())):
            return []
        try:
            machines = self._machines
        except FogError as error:
            return [problem_of(error)]
        self.examples = machines.summary({slot: self.count_rows(slot) for slot in slots}, self.job.data.min_rows)
        self.notes = dict.fromkeys(slots, tuple(machines.notes))
        self.warnings = {text: {slots[0]} for text in machines.warnings()}
        return counter_problems(self.job, machines.counters)

    def count_rows(self, slot: int) -> int:
        return max(1, sum(self._machines.fits[name].rows for name in self._names_in(slot)))

    def _names_in(self, slot: int) -> list[str]:
        slots = sorted({slot, *self._slots.values()})
        return sorted(self._machines.fits)[slots.index(slot) :: len(slots)]

    def _empty_sums(self) -> Mapping[str, Any]:
        return self._fleet.empty()

    def _local_sums(self, slot: int, first: Arrays | None) -> tuple[Mapping[str, Any], list[MachineBaseline]]:
        fleet = self._fleet
        sums, offers = fleet.empty(), []
        models = fleet.gaussians(first) if first else []
        shares_scores = "rating" not in self._withhold
        for name in self._names_in(slot):
            fit = self._machines.fits[name]
            own = None if "own_model" in self._withhold else fit.baseline
            coverage = self._machines.coverage(fit, shares_scores and own is not None)
            if first is None:
                fleet.add(sums, fit, coverage)
                continue
            sums["histograms"] += histograms_of(fit, models) * shares_scores
            offers.append(MachineBaseline(name, coverage, fit.lacks, own, own is not None))
        return sums, offers

    def _is_valid(self, offer: MachineBaseline) -> bool:
        return offer.fits(len(self._job_inputs.features))

    def _join(self, first: Arrays, second: Mapping[str, Any], offers: list[MachineBaseline]) -> FleetBaselines:
        features = self._job_inputs.features
        known = [*compress(features, first["lacking"] < first["machines"][0] - 0.5)]
        if unknown := [name for name in self.job.data.conditions or () if name not in known]:
            raise OpError(Problem(text := unknown_conditions_text(unknown, known), unsealed=text))
        return self._fleet.baselines(first, second["histograms"], offers)
