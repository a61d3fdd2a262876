"""Measures split inference (Neurosurgeon, Kang et al. 2017), for `fogctl paper run split-inference`.

The entry node runs a model's first blocks (groups of layers). A helper node at the edge or in the cloud runs the rest.
Each serving option, a choice of cut point, helper and encoding, is measured over three kinds of network link. The
experiment checks that `cut: auto` finds the best cut point, and that it adapts when the link changes.

In a measurement, the field `way` is the serving option. The field `taken` is the route, a text that says which blocks
ran on which node. Fields that end in `_j` are joules.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec import Struct
from msgspec.structs import asdict

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, TableRow, format_verdict
from fog_lab.papers.inference.split_fleet import open_live_testbed
from fog_lab.papers.inference.split_runs import (
    REQUEST_PERIOD_S,
    TOLERANCE,
    AdaptationMetrics,
    OptionMetrics,
    measure_adaptation,
    measure_interleaved,
    open_simulated_testbed,
    simulate_option,
)
from fog_lab.papers.inference.split_setting import (
    CLOUD,
    DEVICE,
    EDGE,
    INPUT_SHAPES,
    LINKS,
    NODE_MODELS,
    PRIVATE_DEVICE,
    WAN,
    OpenTestbed,
    ServingOption,
    export_of,
)
from fog_learning.core.costs.cut_codecs import CutType
from fog_learning.serving.inference.split_settings import AUTO, INPUT, NONE

DEEP_MODEL: Final = "alexnet"
MAX_EXCESS: Final = 0.1
"""The fraction by which `auto` may be worse than the best fixed cut and still pass."""
MAX_ADAPTATION_S: Final = 60.0
"""The time in which `auto` must follow a change of link to pass."""
LINK_SEQUENCE: Final = ("wifi", "lte", "wifi")
"""The links that the device has in turn, in the test of adaptation."""
OBJECTIVE_METRICS: Final[dict[str, tuple[str, Callable[[OptionMetrics], float]]]] = {
    "latency": ("ms", lambda each: 1000 * each.seconds),
    "energy": ("mJ", lambda each: 1000 * (each.all_j or 0.0)),
    "bytes": ("B", lambda each: each.all_bytes or 0.0),
}
"""For each objective, its unit and a function that returns the metric to be minimised."""
COLUMNS: Final = ("link", "way", "ms", "B of a request")
SIMULATED_COLUMNS: Final = ("B with probes and heartbeats", "mJ device", "mJ all nodes", "mJ radio's tail")


class SplitGrid(Struct, frozen=True, kw_only=True):
    """The models, links and activation encodings whose combinations are measured."""

    models: tuple[str, ...] = tuple(INPUT_SHAPES)
    links: tuple[str, ...] = tuple(LINKS)
    activations: tuple[CutType, ...] = ("float32", "int8")
    requests: int = 60
    """The number of timed requests per serving option in the simulator."""
    turns: int = 25
    """The number of timed requests per serving option in a live run."""


class AutoComparison(Struct, frozen=True):
    """A run of `auto` beside the best fixed option that it could have chosen."""

    model: str
    auto: OptionMetrics
    best_fixed_cut: OptionMetrics
    same_fixed_cut: OptionMetrics | None
    """The fixed option with the route that `auto` chose, or None if there is no such option."""

    @property
    def title(self) -> str:
        return f"{self.model}, {self.auto.link}, {self.auto.way.title}"

    def objective_value(self, metrics: OptionMetrics) -> float:
        _unit, metric_of = OBJECTIVE_METRICS[self.auto.way.objective]
        return metric_of(metrics)

    def excess(self, metrics: OptionMetrics | None) -> float:
        """Return the fraction by which `metrics` is worse than the best fixed option. It is infinite for None."""
        if metrics is None:
            return float("inf")
        return self.objective_value(metrics) / self.objective_value(self.best_fixed_cut) - 1


def run(settings: ExperimentSettings, grid: SplitGrid | None = None) -> ExperimentOutcome:
    grid = grid or (SplitGrid(activations=("int8",), requests=15, turns=7) if settings.quick else SplitGrid())
    outcome = ExperimentOutcome(setting=asdict(grid), assumptions=_assumptions())
    outcome.simulated = [
        "Jobs, the choice of the cut, messages and outputs come from foglearn's real code. "
        "In the simulator, times follow from FLOPs and bytes, and each serving option (way) runs on nodes of its own, "
        f"with a request every {REQUEST_PERIOD_S:g} s.",
        "Joules are modelled. They cover computation and transfers, including link measurements (probes) and "
        "heartbeats, but not idle power. "
        "The energy of the device's radio staying awake after a transfer (its tail) is listed separately.",
    ]
    cases = [
        (model, link, option)
        for model in grid.models
        for link in grid.links
        for option in _simulated_options(model, grid)
    ]
    runs = settings.run_all(
        {
            (model, link, option.title): partial(simulate_option, model, link, option, grid.requests)
            for model, link, option in cases
        },
        "simulated",
    )
    metrics_by_model = {
        model: [metrics for (run_model, _, _), metrics in runs.items() if run_model == model] for model in grid.models
    }
    groups = [(model, model, metrics) for model, metrics in metrics_by_model.items()]
    _report(outcome, "simulated", groups, _run_link_changes(settings, grid, open_simulated_testbed))
    if settings.run_live is not None:
        _report_live(outcome, settings, grid)
    return outcome


def serving_options(model: str, activations: CutType, helpers: Sequence[str]) -> list[ServingOption]:
    """Return the options to compare: the whole model on one node, each cut point with each helper, and `auto`.

    `auto` runs on both the ordinary device and the private one, which may not send its images.
    """
    unsplit = [ServingOption(NONE), ServingOption(INPUT, EDGE), ServingOption(INPUT, CLOUD)]
    # The exported model's `borders` are its cut points, one after each block.
    cuts = [
        ServingOption(block, helper, activations)
        for helper in helpers
        for block in list(export_of(model).export.borders)[:-1]
    ]
    return [
        *unsplit,
        *cuts,
        *(ServingOption(AUTO, activations=activations, entry=entry) for entry in (DEVICE, PRIVATE_DEVICE)),
    ]


def _simulated_options(model: str, grid: SplitGrid) -> list[ServingOption]:
    options = [
        option for activations in grid.activations for option in serving_options(model, activations, (EDGE, CLOUD))
    ]
    options += [
        ServingOption(AUTO, activations=activations, objective=objective)
        for objective in ("energy", "bytes")
        for activations in grid.activations
    ]
    return sorted(dict.fromkeys(options), key=lambda option: option.cut == AUTO)


def _report_live(outcome: ExperimentOutcome, settings: ExperimentSettings, grid: SplitGrid) -> None:
    """Measure and report the runs on real processes, one at a time so that they do not compete for the CPU."""
    groups = []
    for model in grid.models:
        for activations in grid.activations:
            title = f"{model}, {activations}"
            options = serving_options(model, activations, (EDGE,))
            measure = partial(measure_interleaved, open_live_testbed, model, grid.links, options, grid.turns)
            groups.append((title, model, settings.run_all({title: measure}, "live")[title]))
    _report(outcome, "live", groups, _run_link_changes(settings, grid, open_live_testbed))
    outcome.simulated.append(
        "Live: the nodes, the coordinator and the broker are real processes on this machine, "
        "and the serving options take turns to get a request over HTTP. "
        "Each node pauses between computations (its setting `duty`) to match its modelled FLOP/s, "
        "a TCP proxy imposes each link's latency and bandwidth, and fixed cuts use the edge node as their helper. "
        "No joules are reported, because a node's energy model does not count those pauses."
    )


def _run_link_changes(settings: ExperimentSettings, grid: SplitGrid, testbed: OpenTestbed) -> AdaptationMetrics | None:
    if DEEP_MODEL not in grid.models or not set(LINK_SEQUENCE).issubset(grid.links):
        return None
    measure = partial(measure_adaptation, testbed, DEEP_MODEL, LINK_SEQUENCE)
    return settings.run_all({DEEP_MODEL: measure}, "the link changes")[DEEP_MODEL]


def compare_auto_runs(model: str, metrics: Sequence[OptionMetrics]) -> list[AutoComparison]:
    """Return one comparison for each run of `auto`."""
    comparisons = []
    for auto in (each for each in metrics if each.way.cut == AUTO):
        fixed_runs = [
            each
            for each in metrics
            if each.link == auto.link and each.way.cut != AUTO and _could_auto_choose(auto.way, each.way)
        ]
        same_route = next(
            (each for each in fixed_runs if _normalise_route(each.taken) == _normalise_route(auto.taken)), None
        )
        _unit, metric_of = OBJECTIVE_METRICS[auto.way.objective]
        comparisons.append(AutoComparison(model, auto, min(fixed_runs, key=metric_of), same_route))
    return comparisons


def _could_auto_choose(auto: ServingOption, fixed: ServingOption) -> bool:
    if fixed.sends_activations:
        return fixed.activations == auto.activations
    return fixed.cut == NONE or auto.entry != PRIVATE_DEVICE


def _normalise_route(route: str) -> str:
    """Rewrite a route so that it reads the same for both devices, and also for a job that does not split its model."""
    return route.replace(PRIVATE_DEVICE, DEVICE) or f"all blocks on {DEVICE}"


def _report(
    outcome: ExperimentOutcome,
    environment: str,
    groups: Sequence[tuple[str, str, list[OptionMetrics]]],
    adaptation: AdaptationMetrics | None,
) -> None:
    """Add the tables, rows and verdicts of one environment, which is "simulated" or "live".

    Each group is (title, model, comparable measurements).
    """
    comparisons = [comparison for _, model, metrics in groups for comparison in compare_auto_runs(model, metrics)]
    for title, _, metrics in groups:
        is_simulated = metrics[0].all_j is not None
        columns = (*COLUMNS, *SIMULATED_COLUMNS) if is_simulated else COLUMNS
        outcome.add_table(f"{environment}: {title}", columns, [_cells(each) for each in metrics])
    for comparison in comparisons:
        auto = comparison.auto
        unit, _ = OBJECTIVE_METRICS[auto.way.objective]
        for column, row_metrics, note in (
            ("auto", auto, _normalise_route(auto.taken)),
            ("best fixed", comparison.best_fixed_cut, comparison.best_fixed_cut.way.title),
        ):
            outcome.rows.append(
                TableRow(
                    f"{environment}: {comparison.title}",
                    column,
                    comparison.objective_value(row_metrics),
                    unit,
                    note=note,
                )
            )
    latency_comparisons = [
        comparison
        for comparison in comparisons
        if comparison.model == DEEP_MODEL
        and comparison.auto.way.objective == "latency"
        and comparison.auto.way.entry == DEVICE
    ]
    if len({comparison.auto.link for comparison in latency_comparisons}) > 1:
        outcome.findings.append(_verdict_best_cut_changes(environment, latency_comparisons))
    for model, objective in dict.fromkeys(
        (comparison.model, comparison.auto.way.objective) for comparison in comparisons
    ):
        chosen = [
            comparison
            for comparison in comparisons
            if (comparison.model, comparison.auto.way.objective) == (model, objective)
        ]
        outcome.findings.append(
            verdict_near_best(
                f"{environment}, {model}, {objective}: auto",
                [(comparison, comparison.excess(comparison.auto)) for comparison in chosen],
            )
        )
        outcome.findings.append(
            verdict_near_best(
                f"{environment}, {model}, {objective}: the cut that auto takes, as a fixed one,",
                [(comparison, comparison.excess(comparison.same_fixed_cut)) for comparison in chosen],
            )
        )
    all_metrics = [each for _, _, metrics in groups for each in metrics]
    wrong_answers = sum(each.wrong for each in all_metrics)
    requests = sum(each.requests for each in all_metrics)
    outcome.add_verdict(
        f"{environment}: each request has the whole model's answer",
        not wrong_answers,
        f"{wrong_answers} of {requests} do not",
    )
    if adaptation is not None:
        outcome.rows += [
            TableRow(
                f"{environment}: the link becomes {change.link}",
                "followed after",
                change.after_s,
                "s",
                note=change.taken,
            )
            for change in adaptation.moves
        ]
        # Reversed, so that the first comparison of each link wins.
        best_routes = {
            comparison.auto.link: _normalise_route(comparison.best_fixed_cut.taken)
            for comparison in reversed(latency_comparisons)
        }
        outcome.findings.append(verdict_adapts_in_time(environment, adaptation, best_routes))


def _cells(metrics: OptionMetrics) -> list[str]:
    cells = [metrics.link, metrics.way.title, f"{1000 * metrics.seconds:.1f}", f"{metrics.request_bytes:.0f}"]
    joules = [f"{1000 * each:.1f}" for each in (metrics.device_j, metrics.all_j, metrics.tail_j) if each is not None]
    return cells if metrics.all_bytes is None else [*cells, f"{metrics.all_bytes:.0f}", *joules]


def _verdict_best_cut_changes(environment: str, latency_comparisons: Sequence[AutoComparison]) -> str:
    best: dict[str, dict[str, str]] = {}
    for comparison in latency_comparisons:
        best.setdefault(comparison.auto.way.activations, {})[comparison.auto.link] = comparison.best_fixed_cut.way.title
    evidence = "; ".join(
        f"{activations}: {', '.join(f'{link} {option}' for link, option in options.items())}"
        for activations, options in best.items()
    )
    return format_verdict(
        f"{environment}: the best cut of {DEEP_MODEL} changes with the link",
        all(len(set(options.values())) > 1 for options in best.values()),
        evidence,
    )


def verdict_near_best(subject: str, excesses: Sequence[tuple[AutoComparison, float]]) -> str:
    """Return a verdict on whether even the worst setting is within MAX_EXCESS of the best fixed cut."""
    worst, max_excess = max(excesses, key=lambda pair: pair[1])
    missed = sum(excess > MAX_EXCESS for _, excess in excesses)
    evidence = (
        f"in {len(excesses) - missed} of {len(excesses)} settings; at worst {100 * max_excess:+z.1f} %: "
        f"{worst.auto.link}, {worst.auto.way.title}"
    )
    return format_verdict(f"{subject} is within {100 * MAX_EXCESS:g} % of the best fixed cut", not missed, evidence)


def verdict_adapts_in_time(environment: str, adaptation: AdaptationMetrics, best: dict[str, str]) -> str:
    """Return a verdict on whether `auto` follows each link change in time.

    `best` maps a link to its best fixed route. `adaptation.moves` has the reaction to each change: the route that
    `auto` ended with, and the seconds until it switched, or None if it did not.
    """
    in_time = all(
        change.after_s is not None and change.after_s <= MAX_ADAPTATION_S and change.taken == best[change.link]
        for change in adaptation.moves
    )
    changes = [
        f"{change.link}: {change.taken} {'still' if change.after_s is None else f'after {change.after_s:.1f} s'}"
        for change in adaptation.moves
    ]
    evidence = (
        f"{LINK_SEQUENCE[0]}: {adaptation.first}; {'; '.join(changes)}; "
        f"{adaptation.wrong} of {adaptation.requests} requests lost or wrong"
    )
    return format_verdict(
        f"{environment}: the best cut is taken within {MAX_ADAPTATION_S:g} s of a change of the link, "
        "and no request is lost",
        in_time and not adaptation.wrong,
        evidence,
    )


def _assumptions() -> list[str]:
    speeds = ", ".join(f"{tier} {node.flops / 1e9:g} GFLOP/s ({node.board})" for tier, node in NODE_MODELS.items())
    links = ", ".join(
        f"{name} {link.up_bytes_s / 1e6:.3g} MB/s up and {1000 * link.latency_s:g} ms"
        for name, link in (LINKS | {"cloud": WAN}).items()
    )
    return [
        f"Nodes: {speeds}. These are the simulator's usual node, fog node and cloud.",
        (
            f"The broker runs on the edge node. Links to it, one way: {links}. "
            "Those of the device are the simulator's presets."
        ),
        f"The models are untrained: {', '.join(f'{model} {shape}' for model, shape in INPUT_SHAPES.items())}. "
        "A request is one image with one byte per value, and only one request is in flight at a time.",
        (
            "A private device may send its activations, but not its inputs. "
            "A fixed option has at most one cut, while auto may make two."
        ),
        (
            f"An answer is right if it differs from the unsplit model's by at most {TOLERANCE['float32']:g} "
            f"times the largest score, or {TOLERANCE['int8']:g} times with int8 activations."
        ),
    ]
