"""The types and statistics shared by the experiments that reproduce the results of published papers.

An experiment takes ExperimentSettings and returns an ExperimentOutcome, which holds our results beside the paper's,
further tables, plots and verdicts. A verdict is a sentence that says whether a claim holds, and gives the evidence.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from importlib import import_module
from math import inf, sqrt
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any, Final, TypeVar

from msgspec import Struct, field
from msgspec.structs import asdict

from fog_common.errors import ConfigError
from fog_common.wire.api.slots import PairMatrixInfo
from fog_sim.runs.runner import Runner

if TYPE_CHECKING:
    from fog_learning.environments.animation.flight import FlightRecord

_Case = TypeVar("_Case")
_T = TypeVar("_T")


class ExperimentSettings(Struct, frozen=True, kw_only=True):
    """The options with which the user runs an experiment."""

    quick: bool = False
    """Whether to use fewer steps, seeds and points, so as to finish in minutes on two cores. The pass criteria are
    meant for the full run.
    """
    seeds: int | None = None
    """The number of repetitions, or None for the experiment's default."""
    log: Callable[[str], None] = lambda text: None
    """Receives a line that tells the user about the current step."""
    env: Mapping[str, str] = field(default_factory=lambda: os.environ)
    run_live: Callable[[dict[str, Any], int, int], dict[str, Any]] | None = None
    """Runs a job on real processes of this machine and returns its final status. None means that nothing runs live. Its
    arguments are the job, the number of agents, and the number of sites with their own MQTT broker.
    """
    runner: Runner = field(default_factory=Runner)
    """Executes the runs that an experiment passes to `run_all`."""

    def seed_range(self, full: int, quick: int = 2) -> range:
        """Return the seeds to run. `full` and `quick` are the experiment's default counts for the two modes."""
        if self.seeds is not None:
            return range(self.seeds)
        return range(quick if self.quick else full)

    def run_all(self, runs: Mapping[_Case, partial[_T]], title: str = "") -> dict[_Case, _T]:
        """Execute independent runs, and return their results under the same keys.

        A run may execute in another process, or its result may be reused from an interrupted command. Each call
        estimates its remaining time separately, so an experiment should pass as many runs at once as it can.

        Args:
            runs: The calls to make, which must follow the rules in `fog_sim.runs.call`. A key is a string or a tuple,
                and labels its run for the user.
            title: Distinguishes this batch of runs from the experiment's other batches.
        """
        labelled_calls = [(_case_label(case), call) for case, call in runs.items()]
        return dict(zip(runs, self.runner.results(title, labelled_calls), strict=True))

    def run_per_seed(
        self, cases: Mapping[_Case, partial[_T]], seeds: Sequence[int], title: str = ""
    ) -> dict[_Case, list[_T]]:
        """Run every case once per seed through `run_all`, and return each case's results in the order of the seeds.

        For example, `run_per_seed({"fog": partial(play, job)}, seeds)` calls `play(job, seed=seed)`.
        """
        results = self.run_all(
            {(case, f"seed {seed}"): partial(call, seed=seed) for seed in seeds for case, call in cases.items()}, title
        )
        return {case: [results[case, f"seed {seed}"] for seed in seeds] for case in cases}


def _case_label(case: object) -> str:
    return ", ".join(map(_case_label, case)) if isinstance(case, tuple) else str(case)


class TableRow(Struct, frozen=True):
    """One of our results beside the paper's.

    `paper` is None if the paper has no such value. `ours` is None if the case was not run, and `note` then gives the
    reason.
    """

    row: str
    column: str
    ours: float | None = None
    unit: str = ""
    paper: float | None = None
    std: float | None = None
    note: str = ""
    extra_json: dict[str, Any] = {}

    def as_json(self) -> dict[str, Any]:
        fields = {name: getattr(self, name) for name in ("row", "column", "paper", "ours", "std", "unit", "note")}
        return {**fields, **self.extra_json}


class ResultTable(Struct, frozen=True):
    """An additional table of the report, whose cells are already formatted."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


class PlotLine(Struct, frozen=True):
    label: str
    points: Sequence[tuple[float, float]]
    dashed: bool = False
    """Whether the line is dashed, which marks a reference such as the paper's values."""


class Plot(Struct, frozen=True, kw_only=True):
    """A line chart of the report. `x` and `y` are the labels of its axes."""

    name: str
    """Part of the file's name."""
    title: str
    x: str
    y: str
    lines: Sequence[PlotLine]
    log_x: bool = False


class HeatMap(Struct, frozen=True):
    """A picture of a matrix that has one value for each pair of nodes."""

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
    """The square greyscale images of each labelled row, with one byte per pixel."""


class Animation(Struct, frozen=True):
    """An animation of one recorded episode in which drones (UAVs) fly."""

    name: str
    """Part of the file's name."""
    title: str
    flight: FlightRecord


class ExperimentOutcome(Struct, kw_only=True):
    """The content of an experiment's report. Its strings are shown to the user as they are."""

    rows: list[TableRow] = []
    tables: list[ResultTable] = []
    plots: list[Plot | HeatMap | ImageGallery] = []
    animations: list[Animation] = []
    setting: dict[str, Any] = {}
    """The parameters that the report lists, such as sizes, step counts, learning rates and seeds."""
    assumptions: list[str] = []
    """Our choices where the paper leaves them open."""
    simulated: list[str] = []
    """Sentences that say which parts of the experiment are real, simulated or modelled."""
    findings: list[str] = []
    """The pass criteria and the paper's qualitative claims, each with its verdict."""

    def add_verdict(self, claim: str, holds: bool, evidence: str) -> None:
        self.findings.append(format_verdict(claim, holds, evidence))

    def add_table(self, title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        self.tables.append(ResultTable(title, columns, rows))


class Experiment(Struct, frozen=True):
    """An entry in the table of experiments.

    `source` cites the paper. `module` names the module of this package that defines `run(settings) ->
    ExperimentOutcome`.
    """

    name: str
    title: str
    source: str
    module: str
    data: tuple[tuple[str, ...], ...] = ()
    """Groups of data sets; the experiment needs the files of one set of each group."""
    has_live_run: bool = False
    """Whether a part of the experiment can also run on real processes. See `ExperimentSettings.run_live`."""
    has_animations: bool = False
    always_writes_plots: bool = False
    """Whether the pictures are the main result, and so are written even if the user names no folder."""

    def check_settings(self, settings: ExperimentSettings) -> None:
        """Raise ConfigError if data files are missing, or if a live run is requested and this experiment has none."""
        if settings.run_live is not None and not self.has_live_run:
            raise ConfigError(
                f"--live: {self.name} runs in the simulator only; fog-vs-fl and split-inference have live parts"
            )
        for group in self.data:
            find_dataset(group, settings.env)

    def run(self, settings: ExperimentSettings) -> ExperimentOutcome:
        """Run the experiment. Raise ConfigError if `check_settings` refuses the settings."""
        self.check_settings(settings)
        outcome: ExperimentOutcome = import_module(f"fog_lab.papers.{self.module}").run(settings)
        return outcome


def find_dataset(names: Sequence[str], env: Mapping[str, str]) -> str:
    """Return the first of these data sets whose files exist.

    Raises:
        ConfigError: None of them exists. The message names the required files and their folder.
    """
    from fog_learning.data import dataset_search_paths

    present = [name for name in names if any(path.exists() for path in dataset_search_paths(name, {}, env))]
    if present:
        return present[0]
    expected_files = {
        "mnist": (
            "train-images-idx3-ubyte.gz, train-labels-idx1-ubyte.gz, t10k-images-idx3-ubyte.gz, "
            "t10k-labels-idx1-ubyte.gz"
        ),
        "emnist-byclass-subset": "idx files of images and labels, train and test; or those of emnist-byclass, renamed",
        "uci-har": "uci-har-windows.npz (see `fogctl docs federated-methods`)",
        "cifar10": "one *train*.npz and one *test*.npz, each with x (uint8, N x 3 x 32 x 32) and y",
    }
    data_folder = env.get("FOGLEARN_DATA")
    problem = f"not found in {data_folder}" if data_folder else "FOGLEARN_DATA is not set"
    raise ConfigError(
        f"this experiment needs the data set {' or '.join(names)}: {problem}; "
        f"set FOGLEARN_DATA to a folder that holds {names[0]}/ with {expected_files.get(names[0], 'its files')}"
    )


def find_cifar(settings: ExperimentSettings) -> str:
    return find_dataset(("cifar10", "cifar10-subset"), settings.env)


def mean_std(values: Sequence[float]) -> tuple[float, float | None]:
    """Return the mean and the sample standard deviation, which is None for a single value."""
    return fmean(values), stdev(values) if len(values) > 1 else None


def summary_row(row: str, column: str, values: Sequence[float], unit: str = "", **fields: Any) -> TableRow:
    """Return a row with the mean and standard deviation of `values`, or with neither if there are none."""
    mean, std = mean_std(values) if values else (None, None)
    return TableRow(row, column, mean, unit, std=std, **fields)


def mean_row(
    row: str,
    column: str,
    values: Sequence[float],
    unit: str = "",
    paper: float | None = None,
    note: str = "",
    extra_json: Mapping[str, Any] = {},
) -> TableRow:
    """Return the `summary_row` of one value per seed, whose JSON lists the values after the keys of `extra_json`."""
    return summary_row(
        row, column, values, unit, paper=paper, note=note, extra_json={**extra_json, "values": list(values)}
    )


def mean_curve(curves: Iterable[Iterable[tuple[float, float]]]) -> list[tuple[float, float]]:
    """Average curves that have the same x values."""
    return [(points[0][0], fmean(y for _, y in points)) for points in zip(*curves, strict=True)]


def setting_of(setup: Struct, seeds: Iterable[int], **more: Any) -> dict[str, Any]:
    """Return the parameters that a report lists: the fields of `setup`, then `more`, then the seeds."""
    return asdict(setup) | more | {"seeds": list(seeds)}


def format_verdict(claim: str, holds: bool, evidence: str) -> str:
    """Return a line of `findings` that says whether `claim` holds, and quotes the measurements in `evidence`."""
    return f"{'holds' if holds else 'DOES NOT HOLD'}: {claim} ({evidence})"


STUDENT_T_QUANTILES: Final = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)
"""97.5 % quantile of Student's t with 1, 2, 3 … degrees of freedom."""


def mean_interval(values: Sequence[float]) -> tuple[float, float, float]:
    """Return the mean, and the lower and upper end of its 95 % confidence interval.

    The interval uses Student's t, and is infinite for a single value.
    """
    mean = fmean(values)
    if len(values) < 2:
        return mean, -inf, inf
    # Beyond the end of the table its last quantile is used, which makes the interval slightly too wide.
    degrees_of_freedom = min(len(values) - 1, len(STUDENT_T_QUANTILES))
    half_width = STUDENT_T_QUANTILES[degrees_of_freedom - 1] * stdev(values) / sqrt(len(values))
    return mean, mean - half_width, mean + half_width


def differences(ours: Iterable[float], others: Iterable[float]) -> list[float]:
    return [one - other for one, other in zip(ours, others, strict=True)]


def paired_difference(ours: Sequence[float], others: Sequence[float]) -> tuple[float, float, float]:
    """Return the `mean_interval` of the differences between values that are paired by seed."""
    return mean_interval(differences(ours, others))


def format_mean_interval(values: Sequence[float], digits: int = 3) -> str:
    """Format the mean and the half-width of its 95 % confidence interval, as in '0.94 ± 0.01'."""
    mean, _, high = mean_interval(values)
    interval = f" ± {high - mean:.2g}" if len(values) > 1 else ""
    return f"{mean:.{digits}g}{interval}"


def mean_row_with_interval(row: str, column: str, values: Sequence[float], unit: str = "") -> TableRow:
    """Return a `mean_row` whose note gives the 95 % confidence interval of the mean."""
    _, low, high = mean_interval(values)
    note = f"95 % interval {low:.4g} to {high:.4g}" if len(values) > 1 else ""
    return mean_row(row, column, values, unit, note=note)


def verdict_above(
    claim: str, ours: Sequence[float], others: Sequence[float], unit: str = "", scale: float = 1.0, margin: float = 0.0
) -> str:
    """Return a verdict on the claim that `ours` exceeds `others` by more than `margin`.

    The values are paired by seed, and their differences are multiplied by `scale`. The claim holds if the entire 95 %
    confidence interval lies above the margin. A single seed is judged by its difference alone.
    """
    mean, low, high = (scale * value for value in paired_difference(ours, others))
    if len(ours) < 2:
        return format_verdict(claim, mean > margin, f"{mean:+.3g}{unit}, one seed")
    return format_verdict(
        claim, low > margin, f"{mean:+.3g}{unit}, 95 % interval {low:+.3g} to {high:+.3g}, {len(ours)} seeds"
    )


def verdict_accuracy_above(
    claim: str, ours: Sequence[float], others: Sequence[float], margin_points: float = 0.0
) -> str:
    """Return `verdict_above` for accuracies between 0 and 1, with the margin in percentage points."""
    return verdict_above(claim, ours, others, " points", 100.0, margin_points)
