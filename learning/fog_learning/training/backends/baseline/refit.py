"""Runs a refit of the model `baseline` on the readings of one node (ADR 100)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import numpy as np
from msgspec import Meta
from msgspec.structs import replace

from fog_common.errors import FogError
from fog_common.wire.data.baselines import MAX_LEARNED_MACHINES
from fog_common.wire.serving.verdicts import AFTER_RESTORE
from fog_learning.core.arrays import Arrays
from fog_learning.data.job_options import load_options
from fog_learning.data.series.machines import GroupRows, MachineReader
from fog_learning.data.series.windows import find_series_files
from fog_learning.models.baseline import BASELINES_TENSOR, Coverage, FleetBaselines, MachineBaseline, read_baselines
from fog_learning.sums.baseline.fitter import ReadingsFitter
from fog_learning.sums.baseline.fleet import BIN_COUNT, FleetSums, histograms_of
from fog_learning.sums.baseline.machine import MachineFit
from fog_learning.sums.baseline.outputs import scores_of
from fog_learning.sums.baseline.period import MIN_SAMPLED_WINDOWS
from fog_learning.sums.baseline.teaching.refit import MachineRefit
from fog_learning.sums.baseline.teaching.samples import MachineData
from fog_learning.training.backends.baseline.recording import MACHINE_VALUES, NODE_VALUES
from fog_learning.training.backends.baseline.rounds import BaselineRounds

NEWCOMER_SHARE: Final = 0.25
"""A machine that resembles the fleet keeps its baseline until it has this share of the rows of an average machine."""
MAX_ALARM_SHARE: Final = 0.05


class RefitBackend(BaselineRounds[MachineBaseline]):
    """`parent` is the file of the version that is refitted."""

    _offers = msgspec.msgpack.Decoder(Annotated[list[MachineBaseline], Meta(max_length=MAX_LEARNED_MACHINES)])
    _result_tensor = BASELINES_TENSOR

    def __init__(self, *arguments: Any, parent: str, machines: Callable[[], list[MachineData]], **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._parent_file, self._read_machines = Path(parent), machines
        self._follows_recordings = bool(self.job.retrain and self.job.retrain.old_rows)

    @cached_property
    def _parent(self) -> FleetBaselines:
        return read_baselines("the parent version", self._parent_file.read_bytes(), self._job_inputs)

    @cached_property
    def _first_rows(self) -> list[GroupRows]:
        """The first recording may have been deleted, and a node that has joined later has none."""
        name, options = self.job.data.name, load_options(self.job, self.job.data)
        with suppress(FogError, KeyError, OSError):
            reader = MachineReader(find_series_files(name, Path(self._paths[name]), options).train, options)
            if {*reader.features} >= {*self._job_inputs.features}:
                columns = [*map(reader.features.index, self._job_inputs.features)]
                return [found._replace(values=found.values[:, columns]) for found in reader.groups()]
        return []

    @cached_property
    def _refitted(self) -> list[tuple[MachineBaseline, MachineFit | None]]:
        """The machines that have changed, each with its fit if that counts for the fleet's baseline."""
        machines, signature = self._read_machines(), self._parent.for_signature()
        values = min(MACHINE_VALUES, NODE_VALUES // max(1, sum(bool(data.recording) for data in machines)))
        limit = max(MIN_SAMPLED_WINDOWS, values // (2 * len(self._job_inputs.features) + 4))
        known, changed = {each.name: each for each in self._parent.machines}, {}
        for data in machines:
            name = data.name_in(signature)
            machine = known.get(name) or MachineBaseline(name, Coverage())
            if result := self._refit(machine, data, limit):
                known[name], changed[name] = result[0], result
        return [*changed.values()]

    def _refit(
        self, machine: MachineBaseline, data: MachineData, limit: int
    ) -> tuple[MachineBaseline, MachineFit | None] | None:
        windowing = self._job_inputs.windows
        assert windowing
        fitter = ReadingsFitter(
            windowing,
            self._job_inputs.features,
            limit,
            lambda: [each for each in self._first_rows if each.machine == data.series],
            self._parent.conditions,
        )
        is_later = self.job.data.name == AFTER_RESTORE and machine.coverage.rows > 0
        refit = MachineRefit(
            fitter, self._parent.baseline_of(machine), machine.taught, machine.teaching, data, is_later
        )
        fitter.is_safe = refit.is_safe
        if not refit.run(self._follows_recordings):
            return None
        was_own, machine = machine.uses_own, replace(machine, taught=tuple(refit.taught), teaching=refit.teaching)
        if refit.has_no_base:
            return replace(machine, own=None, uses_own=False), None
        if not (refit.has_new_base and (fit := fitter.fit)):
            if machine.coverage.rows:
                return machine, None
            has_news = refit.teaching.outcomes or refit.teaching.lasting
            return (replace(machine, lacks=fitter.lacks(data.lessons)), None) if has_news else None
        coverage = fit.coverage(windowing.period, "rating" not in self._withhold)
        uses_own = was_own or refit.teaching.is_complete or not self._is_similar_newcomer(fit) or _has_verdicts(machine)
        machine = replace(machine, coverage=coverage, lacks=fit.lacks, own=refit.base, uses_own=uses_own)
        return machine, fit if self._follows_recordings else None

    def _is_similar_newcomer(self, fit: MachineFit) -> bool:
        parent = self._parent
        alarm_share = np.average(scores_of(parent.fleet.states, fit.short.features) > 1, weights=fit.short.weights)
        return bool(
            fit.rows * parent.machine_count < NEWCOMER_SHARE * parent.coverage.rows and alarm_share < MAX_ALARM_SHARE
        )

    def count_rows(self, slot: int) -> int:
        return 1

    def _empty_sums(self) -> Mapping[str, Any]:
        """`machines` must never be 0, so here it counts the nodes. A verdict's refit has no other sums."""
        sums = FleetSums(self._job_inputs).empty() if self._follows_recordings else {"coverage": np.zeros(3)}
        return sums | {"machines": np.ones(1), "fitted": np.zeros(1)}

    def _local_sums(self, slot: int, first: Arrays | None) -> tuple[Mapping[str, Any], list[MachineBaseline]]:
        fleet = FleetSums(self._job_inputs, self._parent.conditions)
        sums = {**self._empty_sums(), "machines": np.zeros(1)}
        models = fleet.gaussians(first) if first and self._follows_recordings else []
        for machine, fit in self._refitted:
            if fit and first is None:
                fleet.add(sums, fit, machine.coverage)
            elif fit:
                sums["histograms"] += histograms_of(fit, models) * ("rating" not in self._withhold)
        return sums | {"machines": np.ones(1), "fitted": sums["machines"]}, [machine for machine, _ in self._refitted]

    def _is_valid(self, offer: MachineBaseline) -> bool:
        return offer.fits(len(self._job_inputs.features))

    def _join(self, first: Arrays, second: Mapping[str, Any], offers: list[MachineBaseline]) -> FleetBaselines:
        histograms = second.get("histograms", np.zeros((2, BIN_COUNT)))
        sums = {**first, "machines": first["fitted"], "coverage": first["coverage"] * self._follows_recordings}
        return FleetSums(self._job_inputs, self._parent.conditions).refitted(self._parent, sums, histograms, offers)


def _has_verdicts(machine: MachineBaseline) -> bool:
    return any(each.at >= machine.teaching.since or each.effect == "test" for each in machine.teaching.outcomes)
