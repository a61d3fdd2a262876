"""Types of all experiments: settings, rows beside the paper's, tables, plots, outcome."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib import import_module
from math import sqrt
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any, Final, TypeVar

from msgspec import Struct, field

from fog_common.errors import ConfigError
from fog_common.wire.api.slots import PairsShown
from fog_sim.runs.runner import Runner

if TYPE_CHECKING:
    from fog_learning.research.environments.animation.flight import FlightRecord

_Case = TypeVar("_Case")
_T = TypeVar("_T")


class ExperimentSettings(Struct, frozen=True, kw_only=True):
    quick: bool = False
    """Fewer steps, seeds and points, for minutes on two cores. The bars apply to the full run."""
    seeds: int | None = None
    """Number of repetitions; None: the experiment's own."""
    say: Callable[[str], None] = lambda text: None
    """Called with a line for a person about the present step."""
    env: Mapping[str, str] = field(default_factory=lambda: os.environ)
    live: Callable[[dict[str, Any], int, int], dict[str, Any]] | None = None
    """Runs a job on real processes of this machine: (job, agents, sites with a broker of their own) -> its STATUS at the end. None: no live
    run."""
    runner: Runner = field(default_factory=Runner)

    def repeat(self, full: int, quick: int = 2) -> range:
        """The seeds to run."""
        return range(self.seeds if self.seeds is not None else quick if self.quick else full)

    def gather(self, runs: Mapping[_Case, partial[_T]], title: str = "") -> dict[_Case, _T]:
        """The results of independent runs, which may be made in other processes or come from a command that was stopped.

        A key is a text or a tuple, and names its run for a person; fog_sim.runs.call has the rules for a value. Each call of this method has
        its own estimate of the time left, so an experiment hands over all that it can at once. title: tells several calls apart.
        """
        return dict(zip(runs, self.runner.results(title, [(_label(case), call) for case, call in runs.items()]), strict=True))

    def by_seed(self, cases: Mapping[_Case, partial[_T]], seeds: Sequence[int], title: str = "") -> dict[_Case, list[_T]]:
        """As `gather`, with one run per case and seed: `by_seed({"fog": partial(play, job)}, seeds)` calls `play(job, seed=seed)`."""
        results = self.gather({(case, f"seed {seed}"): partial(call, seed=seed) for seed in seeds for case, call in cases.items()}, title)
        return {case: [results[case, f"seed {seed}"] for seed in seeds] for case in cases}


def _label(case: object) -> str:
    return ", ".join(map(_label, case)) if isinstance(case, tuple) else str(case)


class TableRow(Struct, frozen=True, kw_only=True):
    """One figure of ours beside the paper's. None: the paper has no such figure, or it was not run (`note` gives the reason)."""

    row: str
    column: str
    paper: float | None = None
    ours: float | None = None
    std: float | None = None
    unit: str = ""
    note: str = ""
    more: dict[str, Any] = {}
    """Further keys of the row in JSON."""

    def as_json(self) -> dict[str, Any]:
        known = {name: getattr(self, name) for name in ("row", "column", "paper", "ours", "std", "unit", "note")}
        return {**known, **self.more}


class ResultTable(Struct, frozen=True):
    """A table of the report, beside the rows."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


class Line(Struct, frozen=True):
    label: str
    points: Sequence[tuple[float, float]]
    dashed: bool = False
    """A line of the paper."""


class Plot(Struct, frozen=True, kw_only=True):
    name: str
    """Part of the file's name."""
    title: str
    x: str
    y: str
    lines: Sequence[Line]
    log_x: bool = False


class HeatMap(Struct, frozen=True):
    name: str
    """Part of the file's name."""
    pairs: PairsShown

    @property
    def title(self) -> str:
        return self.pairs.title


class Gallery(Struct, frozen=True):
    name: str
    """Part of the file's name."""
    title: str
    rows: Mapping[str, Sequence[bytes]]
    """Label -> square images, one byte for each grey pixel."""


class Animation(Struct, frozen=True):
    name: str
    """Part of the file's name."""
    title: str
    flight: FlightRecord


class Outcome(Struct, kw_only=True):
    """Content of a report. Every sentence is for a person."""

    rows: list[TableRow] = []
    tables: list[ResultTable] = []
    plots: list[Plot | HeatMap | Gallery] = []
    animations: list[Animation] = []
    setting: dict[str, Any] = {}
    """Sizes, steps, rates and seeds of the run."""
    assumptions: list[str] = []
    """Our choices where the paper leaves them open."""
    simulated: list[str] = []
    """Parts that are real, simulated or modelled."""
    findings: list[str] = []
    """Bars and shapes with their verdicts."""


class Experiment(Struct, frozen=True):
    """An experiment of the table; module: its file in this package, with `run(settings) -> Outcome`."""

    name: str
    title: str
    source: str
    module: str
    data: tuple[tuple[str, ...], ...] = ()
    """Groups of data sets; the experiment needs the files of one set of each group."""
    live: bool = False
    """A part of the experiment can also run live, see `ExperimentSettings.live`."""
    short: str = ""
    """A further name by which it is run."""
    animated: bool = False
    """Its outcome has animations."""
    pictures: bool = False
    """Its pictures are the result, so they are written even if no folder is named."""

    def check(self, settings: ExperimentSettings) -> None:
        """ConfigError for missing data files, or a live run that does not exist."""
        if settings.live is not None and not self.live:
            raise ConfigError(f"--live: {self.name} runs in the simulator only; fog-vs-fl and split-inference have live parts")
        for group in self.data:
            find_data(group, settings.env)

    def run(self, settings: ExperimentSettings) -> Outcome:
        """Run the experiment; errors as `check`."""
        self.check(settings)
        outcome: Outcome = import_module(f"fog_lab.papers.{self.module}").run(settings)
        return outcome


def find_data(names: Sequence[str], env: Mapping[str, str]) -> str:
    """The first of these data sets whose files exist. ConfigError names the files that are needed, and their folder."""
    from fog_learning.data import places

    present = [name for name in names if any(place.exists() for place in places(name, {}, env))]
    if present:
        return present[0]
    files = {
        "mnist": "train-images-idx3-ubyte.gz, train-labels-idx1-ubyte.gz, t10k-images-idx3-ubyte.gz, t10k-labels-idx1-ubyte.gz",
        "emnist-byclass-subset": "idx files of images and labels, train and test; or those of emnist-byclass, renamed",
        "uci-har": "uci-har-windows.npz (see `fogctl docs federated-methods`)",
        "cifar10": "one *train*.npz and one *test*.npz, each with x (uint8, N x 3 x 32 x 32) and y",
    }
    where = env.get("FOGLEARN_DATA")
    at = f"not found in {where}" if where else "FOGLEARN_DATA is not set"
    raise ConfigError(
        f"this experiment needs the data set {' or '.join(names)}: {at}; set FOGLEARN_DATA to a folder that holds {names[0]}/ with "
        f"{files.get(names[0], 'its files')}"
    )


def mean_std(values: Sequence[float]) -> tuple[float, float | None]:
    """(mean, sample standard deviation or None for a single value)."""
    return fmean(values), stdev(values) if len(values) > 1 else None


def mean_row(
    row: str, column: str, values: Sequence[float], unit: str = "", paper: float | None = None, note: str = "", more: Mapping[str, Any] = {}
) -> TableRow:
    """The row of one value for each seed: their mean and standard deviation, and in JSON the values after the keys of `more`."""
    mean, std = mean_std(values)
    return TableRow(row=row, column=column, paper=paper, ours=mean, std=std, unit=unit, note=note, more={**more, "values": list(values)})


def held(what: str, holds: bool, how: str) -> str:
    """One line of `findings`. what: the claim; how: the figures."""
    return f"{'holds' if holds else 'DOES NOT HOLD'}: {what} ({how})"


STUDENT: Final = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)
"""97.5 % quantile of Student's t with 1, 2, 3 … degrees of freedom."""


def difference(ours: Sequence[float], others: Sequence[float]) -> tuple[float, float, float]:
    """(mean, lower, upper end) of the paired differences with their 95 % interval by Student's t, which is infinite for one pair."""
    pairs = [a - b for a, b in zip(ours, others, strict=True)]
    if len(pairs) < 2:
        return pairs[0], float("-inf"), float("inf")
    half = STUDENT[min(len(pairs) - 1, len(STUDENT)) - 1] * stdev(pairs) / sqrt(len(pairs))
    return fmean(pairs), fmean(pairs) - half, fmean(pairs) + half


def interval(values: Sequence[float], digits: int = 3) -> str:
    """'0.94 ± 0.01': the mean and half of its 95 % interval."""
    mean, _, high = difference(values, [0.0] * len(values))
    return f"{mean:.{digits}g}" + (f" ± {high - mean:.2g}" if len(values) > 1 else "")


def seeded_row(row: str, column: str, values: Sequence[float], unit: str = "") -> TableRow:
    """As `mean_row`, with the 95 % interval of the mean."""
    _, low, high = difference(values, [0.0] * len(values))
    return mean_row(row, column, values, unit, note=f"95 % interval {low:.4g} to {high:.4g}" if len(values) > 1 else "")


def above(what: str, ours: Sequence[float], others: Sequence[float], unit: str = "", scale: float = 1.0, least: float = 0.0) -> str:
    """Verdict that `ours` is above `others` by more than `least`, with the whole interval; one seed is judged by its difference."""
    mean, low, high = (scale * each for each in difference(ours, others))
    if len(ours) < 2:
        return held(what, mean > least, f"{mean:+.3g}{unit}, one seed")
    return held(what, low > least, f"{mean:+.3g}{unit}, 95 % interval {low:+.3g} to {high:+.3g}, {len(ours)} seeds")


def points_above(claim: str, ours: Sequence[float], others: Sequence[float], least: float = 0.0) -> str:
    """As `above`, for accuracies. least: in points."""
    return above(claim, ours, others, " points", 100.0, least)
