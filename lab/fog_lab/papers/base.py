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
from fog_common.wire.api.slots import PairMatrixInfo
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
    log: Callable[[str], None] = field(default=lambda text: None, name="say")
    """Called with a line for a person about the present step."""
    env: Mapping[str, str] = field(default_factory=lambda: os.environ)
    run_live: Callable[[dict[str, Any], int, int], dict[str, Any]] | None = field(default=None, name="live")
    """Runs a job on real processes of this machine: (job, agents, sites with a broker of their own) -> its STATUS at the end. None: no live
    run."""
    runner: Runner = field(default_factory=Runner)

    def seed_range(self, full: int, quick: int = 2) -> range:
        """The seeds to run."""
        return range(self.seeds if self.seeds is not None else quick if self.quick else full)

    def run_all(self, runs: Mapping[_Case, partial[_T]], title: str = "") -> dict[_Case, _T]:
        """The results of independent runs, which may be made in other processes or come from a command that was stopped.

        A key is a text or a tuple, and names its run for a person; fog_sim.runs.call has the rules for a value. Each call of this method has
        its own estimate of the time left, so an experiment hands over all that it can at once. title: tells several calls apart.
        """
        return dict(
            zip(
                runs,
                self.runner.results(title, [(_case_label(case), call) for case, call in runs.items()]),
                strict=True,
            )
        )

    def run_per_seed(
        self, cases: Mapping[_Case, partial[_T]], seeds: Sequence[int], title: str = ""
    ) -> dict[_Case, list[_T]]:
        """As `run_all`, with one run per case and seed: `run_per_seed({"fog": partial(play, job)}, seeds)` calls `play(job, seed=seed)`."""
        results = self.run_all(
            {(case, f"seed {seed}"): partial(call, seed=seed) for seed in seeds for case, call in cases.items()}, title
        )
        return {case: [results[case, f"seed {seed}"] for seed in seeds] for case in cases}


def _case_label(case: object) -> str:
    return ", ".join(map(_case_label, case)) if isinstance(case, tuple) else str(case)


class TableRow(Struct, frozen=True, kw_only=True):
    """One figure of ours beside the paper's. None: the paper has no such figure, or it was not run (`note` gives the reason)."""

    row: str
    column: str
    paper: float | None = None
    ours: float | None = None
    std: float | None = None
    unit: str = ""
    note: str = ""
    extra_json: dict[str, Any] = field(default={}, name="more")
    """Further keys of the row in JSON."""

    def as_json(self) -> dict[str, Any]:
        fields = {name: getattr(self, name) for name in ("row", "column", "paper", "ours", "std", "unit", "note")}
        return {**fields, **self.extra_json}


class ResultTable(Struct, frozen=True):
    """A table of the report, beside the rows."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


class PlotLine(Struct, frozen=True):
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
    lines: Sequence[PlotLine]
    log_x: bool = False


class HeatMap(Struct, frozen=True):
    name: str
    """Part of the file's name."""
    pairs: PairMatrixInfo

    @property
    def title(self) -> str:
        return self.pairs.title


class ImageGallery(Struct, frozen=True):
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


class ExperimentOutcome(Struct, kw_only=True):
    """Content of a report. Every sentence is for a person."""

    rows: list[TableRow] = []
    tables: list[ResultTable] = []
    plots: list[Plot | HeatMap | ImageGallery] = []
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
    has_live_run: bool = field(default=False, name="live")
    """A part of the experiment can also run live, see `ExperimentSettings.run_live`."""
    alias: str = field(default="", name="short")
    """A further name by which it is run."""
    has_animations: bool = field(default=False, name="animated")
    """Its outcome has animations."""
    always_writes_plots: bool = field(default=False, name="pictures")
    """Its pictures are the result, so they are written even if no folder is named."""

    def check_settings(self, settings: ExperimentSettings) -> None:
        """ConfigError for missing data files, or a live run that does not exist."""
        if settings.run_live is not None and not self.has_live_run:
            raise ConfigError(
                f"--live: {self.name} runs in the simulator only; fog-vs-fl and split-inference have live parts"
            )
        for group in self.data:
            find_dataset(group, settings.env)

    def run(self, settings: ExperimentSettings) -> ExperimentOutcome:
        """Run the experiment; errors as `check_settings`."""
        self.check_settings(settings)
        outcome: ExperimentOutcome = import_module(f"fog_lab.papers.{self.module}").run(settings)
        return outcome


def find_dataset(names: Sequence[str], env: Mapping[str, str]) -> str:
    """The first of these data sets whose files exist. ConfigError names the files that are needed, and their folder."""
    from fog_learning.data import dataset_search_paths

    present = [name for name in names if any(path.exists() for path in dataset_search_paths(name, {}, env))]
    if present:
        return present[0]
    expected_files = {
        "mnist": "train-images-idx3-ubyte.gz, train-labels-idx1-ubyte.gz, t10k-images-idx3-ubyte.gz, t10k-labels-idx1-ubyte.gz",
        "emnist-byclass-subset": "idx files of images and labels, train and test; or those of emnist-byclass, renamed",
        "uci-har": "uci-har-windows.npz (see `fogctl docs federated-methods`)",
        "cifar10": "one *train*.npz and one *test*.npz, each with x (uint8, N x 3 x 32 x 32) and y",
    }
    data_folder = env.get("FOGLEARN_DATA")
    problem = f"not found in {data_folder}" if data_folder else "FOGLEARN_DATA is not set"
    raise ConfigError(
        f"this experiment needs the data set {' or '.join(names)}: {problem}; set FOGLEARN_DATA to a folder that holds {names[0]}/ with "
        f"{expected_files.get(names[0], 'its files')}"
    )


def mean_std(values: Sequence[float]) -> tuple[float, float | None]:
    """(mean, sample standard deviation or None for a single value)."""
    return fmean(values), stdev(values) if len(values) > 1 else None


def mean_row(
    row: str,
    column: str,
    values: Sequence[float],
    unit: str = "",
    paper: float | None = None,
    note: str = "",
    extra_json: Mapping[str, Any] = {},
) -> TableRow:
    """The row of one value for each seed: their mean and standard deviation, and in JSON the values after the keys of `extra_json`."""
    mean, std = mean_std(values)
    return TableRow(
        row=row,
        column=column,
        paper=paper,
        ours=mean,
        std=std,
        unit=unit,
        note=note,
        extra_json={**extra_json, "values": list(values)},
    )


def format_verdict(claim: str, holds: bool, evidence: str) -> str:
    """One line of `findings`. what: the claim; how: the figures."""
    return f"{'holds' if holds else 'DOES NOT HOLD'}: {claim} ({evidence})"


STUDENT_T_QUANTILES: Final = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)
"""97.5 % quantile of Student's t with 1, 2, 3 … degrees of freedom."""


def paired_difference(ours: Sequence[float], others: Sequence[float]) -> tuple[float, float, float]:
    """(mean, lower, upper end) of the paired differences with their 95 % interval by Student's t, which is infinite for one pair."""
    differences = [a - b for a, b in zip(ours, others, strict=True)]
    if len(differences) < 2:
        return differences[0], float("-inf"), float("inf")
    half_width = (
        STUDENT_T_QUANTILES[min(len(differences) - 1, len(STUDENT_T_QUANTILES)) - 1]
        * stdev(differences)
        / sqrt(len(differences))
    )
    return fmean(differences), fmean(differences) - half_width, fmean(differences) + half_width


def format_mean_interval(values: Sequence[float], digits: int = 3) -> str:
    """'0.94 ± 0.01': the mean and half of its 95 % interval."""
    mean, _, high = paired_difference(values, [0.0] * len(values))
    return f"{mean:.{digits}g}" + (f" ± {high - mean:.2g}" if len(values) > 1 else "")


def mean_row_with_interval(row: str, column: str, values: Sequence[float], unit: str = "") -> TableRow:
    """As `mean_row`, with the 95 % interval of the mean."""
    _, low, high = paired_difference(values, [0.0] * len(values))
    return mean_row(row, column, values, unit, note=f"95 % interval {low:.4g} to {high:.4g}" if len(values) > 1 else "")


def verdict_above(
    claim: str, ours: Sequence[float], others: Sequence[float], unit: str = "", scale: float = 1.0, margin: float = 0.0
) -> str:
    """Verdict that `ours` is above `others` by more than `least`, with the whole interval; one seed is judged by its difference."""
    mean, low, high = (scale * each for each in paired_difference(ours, others))
    if len(ours) < 2:
        return format_verdict(claim, mean > margin, f"{mean:+.3g}{unit}, one seed")
    return format_verdict(
        claim, low > margin, f"{mean:+.3g}{unit}, 95 % interval {low:+.3g} to {high:+.3g}, {len(ours)} seeds"
    )


def verdict_accuracy_above(
    claim: str, ours: Sequence[float], others: Sequence[float], margin_points: float = 0.0
) -> str:
    """As `verdict_above`, for accuracies. least: in points."""
    return verdict_above(claim, ours, others, " points", 100.0, margin_points)
