"""Reads a node's recording once, fits each of its machines, and words what was unusual in it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import Final

import numpy as np
from msgspec import UNSET

from fog_common.disclosure import Problem, public
from fog_common.wire.data.baselines import MAX_QUANTITIES, MachinePlace
from fog_common.wire.data.inputs import ExampleSummary, Moments
from fog_common.wire.data.notes import gist_of
from fog_common.wire.serving.sources import MAX_MACHINES
from fog_common.wire.text import format_list, printable
from fog_learning.data import DataError, dataset_search_paths
from fog_learning.data.job_options import load_options
from fog_learning.data.loading import load_dataset
from fog_learning.data.series.findings import series_counters, series_warnings, summarise_windows
from fog_learning.data.series.machines import MachineReader
from fog_learning.data.series.timeline import format_time
from fog_learning.data.series.windows import find_series_files
from fog_learning.data.tables.file_order import file_order
from fog_learning.job.sections import JobFile
from fog_learning.job.sensor_choices import NOTHING_TO_WATCH, proposal_text, unknown_conditions_text
from fog_learning.models.baseline import Coverage
from fog_learning.sums.baseline.machine import MIN_WINDOWS, Finding, MachineFit
from fog_learning.sums.baseline.period import MIN_SAMPLED_WINDOWS
from fog_learning.sums.baseline.sampling import MachineSample

NODE_VALUES: Final = 2_000_000
MACHINE_VALUES: Final = 400_000
"""The size of the samples of all machines together, and of one."""
MAX_NAMED_FINDINGS: Final = 5
MIN_EXPLAINING_ROWS, MIN_CORRELATION = 500, 1 / 3


def condition_columns(job: JobFile, features: Sequence[str]) -> tuple[int, ...]:
    return tuple(column for column, name in enumerate(features) if name in (job.data.conditions or ()))


class NodeMachines:
    """`fits` has the machines by the names under which they are learned. Raises DataError if there is none."""

    def __init__(self, job: JobFile, paths: Mapping[str, str], env: Mapping[str, str], place: MachinePlace) -> None:
        name, options = job.data.name, load_options(job, job.data)
        path = next((path for path in dataset_search_paths(name, paths, env) if path.exists()), None)
        if path is None:
            load_dataset(name, paths, env, options)  # it says where it has looked
            raise DataError(public(f"data set {name} is no time series"))
        files = find_series_files(name, path, options)
        reader = MachineReader(files.train, options)
        if absent := [name for name in dict.fromkeys(job.data.conditions or ()) if name not in reader.features]:
            found = reader.features
            reader = MachineReader(files.train, replace(options, features=(*found, *absent)))
            if unknown := [name for name in absent if name not in reader.first.features]:
                raise DataError(unknown_conditions_text(unknown, found), "data.conditions names an unknown quantity")
        if {*reader.features} <= {*(job.data.conditions or ())}:
            raise DataError(public(f"data.conditions: {NOTHING_TO_WATCH}"))
        first = reader.first
        self._features, self._windowing, self._time = reader.features, first.windowing, first.time
        self._has_timestamps = first.time is not None and first.time.kind == "time"
        self._conventions = reader.conventions
        self._file_order = file_order(path, options, self._features)
        if len(self._features) > MAX_QUANTITIES:
            raise DataError(
                public(
                    f"baseline watches up to {MAX_QUANTITIES} quantities; choose some with data.features, or use kmeans"
                )
            )
        self.counters = tuple(name for name in series_counters(first) if name not in (job.data.conditions or ()))
        self.notes = [*series_warnings(first, self._windowing.length, shares_scale=False), *files.notes, *first.notes]
        if files.test:
            self.notes.append(f"the test part of {name} is not used; try the model on it with `fogctl predict`")
        samples = self._read(reader, place)
        said = {*map(gist_of, self.notes)}
        self.notes += [
            note for gist, note in {gist_of(n): n for n in reader.later_warnings}.items() if gist not in said
        ]
        self.fits: dict[str, MachineFit] = {}
        self._too_short = []
        conditions = condition_columns(job, self._features)
        while samples:
            machine, sample = samples.popitem()
            if sample.short.points().weights.sum() >= MIN_WINDOWS:
                self.fits[machine] = MachineFit(sample, self._windowing, self._has_timestamps, conditions)
            else:
                self._too_short.append(machine)
        if not self.fits:
            summarise_windows(
                first, len(first.series.window_starts(self._windowing.length, 1)[0]), self._windowing.length
            )
            raise DataError(
                public(
                    f"no machine has {MIN_WINDOWS} complete windows; record for longer, or lower data.windows.length"
                )
            )
        watched = {*range(len(self._features))} - {*conditions}
        if conditions and (idle := sorted(name for name, fit in self.fits.items() if watched <= {*fit.lacks})):
            raise DataError(
                f"data.conditions: nothing else is measured on {format_list(idle)}, so nothing is left to watch; "
                "remove those rows, or name fewer conditions",
                "data.conditions: a machine has nothing else, so nothing is left to watch",
            )
        if job.data.conditions is UNSET and (proposal := proposal_text(self._features, self._explaining())):
            self.notes.append(Problem(proposal, unsealed=proposal))

    def _explaining(self) -> set[str]:
        """Return the quantities that another follows in some machine. All do in one that starts and stops itself."""
        names = set()
        for fit in self.fits.values():
            if fit.rows >= MIN_EXPLAINING_ROWS and not (fit.cycle and fit.cycle.switches):
                with np.errstate(all="ignore"):
                    correlations = np.corrcoef(np.hsplit(fit.short.features, 2)[0].T) - np.eye(len(self._features))
                names |= {*compress(self._features, (abs(correlations) > MIN_CORRELATION).any(1))}
        return names

    def _read(self, reader: MachineReader, place: MachinePlace) -> dict[str, MachineSample]:
        samples: dict[str, MachineSample] = {}
        quantities, limit = len(self._features), 0
        for found in reader.groups():
            machine = place.name_of(found.machine)
            if machine not in samples and len(samples) >= MAX_MACHINES:
                machine = place.name_of("")
                self.notes.append(public(f"beyond {MAX_MACHINES} machines, the others get the fleet's baseline"))
            if machine not in samples:
                samples[machine] = MachineSample(self._windowing, quantities)
                shares = 1 << (len(samples) - 1).bit_length()  # so that the others shrink only now and then
                limit = max(MIN_SAMPLED_WINDOWS, min(MACHINE_VALUES, NODE_VALUES // shares) // (2 * quantities + 4))
                for sample in samples.values():
                    sample.shrink(limit)
            samples[machine].add(found, limit)
        if self._windowing.is_recorded and len(samples) > 1:
            samples.pop(place.name_of(""), None)  # the readings from before the machines were told apart
        for sample in samples.values():
            sample.make_long_windows(limit)
        return samples

    def coverage(self, fit: MachineFit, with_scores: bool) -> Coverage:
        return fit.coverage(self._windowing.period * self._has_timestamps, with_scores)

    def summary(self, rows_by_slot: dict[int, int], min_rows: int) -> ExampleSummary:
        """The moments are those of what was learned, so that a glitch does not set the job's scale."""
        points = [fit.short for fit in self.fits.values()]
        weights = np.concatenate([each.weights for each in points])
        levels, spreads = np.hsplit(np.vstack([each.features for each in points]), 2)
        counts = (weights @ ~np.isnan(levels)).clip(1)
        mean = weights @ np.nan_to_num(levels) / counts
        variances = weights @ np.nan_to_num((levels - mean) ** 2 + spreads**4) / counts
        variances[variances < (1e-12 * mean) ** 2] = 0
        rows = sum(fit.rows for fit in self.fits.values())
        moments = Moments(rows, rows, tuple(mean.tolist()), tuple((rows * variances).tolist()))
        return ExampleSummary(
            (len(self._features), self._windowing.length),
            self._features,
            moments=moments if rows >= min_rows else None,
            rows=rows_by_slot,
            windows=self._windowing,
            conventions=self._conventions or UNSET,
            file_order=self._file_order or UNSET,
        )

    def warnings(self) -> Iterator[str]:
        """They name machines, quantities and times, but no reading."""
        found = [(name, finding) for name, fit in self.fits.items() for finding in fit.findings]
        found.sort(key=lambda pair: (pair[1].occurrences > 1, pair[1].start - pair[1].end, -pair[1].excess))
        texts = [self._finding_text(name, finding) for name, finding in found[:MAX_NAMED_FINDINGS]]
        if len(found) > MAX_NAMED_FINDINGS:
            texts.append(
                f"the recording has {len(found)} unusual stretches in all; "
                "`fogctl predict MODEL RECORDING --alarms` lists those that raise an alarm"
            )
        texts += [
            f"{self._subject(name, step.column)} steps to another level at {self._time_text(step.time)}, as with a new "
            "unit or set point; that was learned as normal, so if it was a fault, remove the rows from then on"
            for name, fit in self.fits.items()
            for step in fit.steps
        ][:MAX_NAMED_FINDINGS]
        if self._too_short:
            texts.append(f"too few readings to learn {format_list(sorted(self._too_short))}; record for longer")
        return (Problem(text, unsealed=text) for text in texts)

    def _subject(self, machine: str, column: int) -> str:
        return printable(self._features[column], 80) + (f" of {machine}" if len(self.fits) > 1 else "")

    def _finding_text(self, machine: str, finding: Finding) -> str:
        start, end = map(self._time_text, (finding.start, finding.end))
        when = f"at {start}" if start == end else f"from {start} to {end}"
        if finding.occurrences > 1:
            when = f"{finding.occurrences} times, first {when}"
        if not finding.is_left_out:
            outcome = "it was learned as normal, so if it was a fault, remove those rows or record again"
        elif finding.end == finding.start:
            outcome = "it was left out as a glitch"
        else:
            outcome = "it was left out as a fault, so if it is normal, record until it has happened twice"
        return f"{self._subject(machine, finding.column)} is unusual {when}; {outcome}"

    def _time_text(self, time: float) -> str:
        if self._time is None:
            return f"row {time:.0f}"
        return format_time(replace(self._time, values=np.round([time], 0 if self._time.kind == "time" else 6)), 0)
