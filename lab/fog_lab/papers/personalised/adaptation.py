"""A model for each node: accuracy after 0, 1, 5 and 20 steps of adaptation, on nodes that have trained and on nodes that have not."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any, Final

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, ResultTable, TableRow, difference, mean_row, mean_std, points_above
from fog_lab.papers.personalised.adaptation_runs import FIXED, SIZES, STEPS, Accuracies, Recipe, UnlikeNodes

MIXED, PAIRS = "Dirichlet 0.3", "2 shards"
PARTITIONS: Final[dict[str, dict[str, Any]]] = {MIXED: {"kind": "dirichlet", "alpha": 0.3}, PAIRS: {"kind": "shards"}}
LOCAL, AVERAGED, FIRST, SECOND = "local", "fedavg", "per_fedavg, first order", "per_fedavg, Hessian-free"
GROUPS: Final = {False: "trained", True: "held-out"}
PARITY: Final = 1.0
"""Points by which the interval may reach below tuned fine-tuning."""
PROTOTYPE: Final = {AVERAGED: "prototype 0.966", FIRST: "prototype 0.962 to 0.964", SECOND: "prototype 0.962 to 0.964"}

MethodRuns = Mapping[tuple[str, str], Sequence[Accuracies]]
"""(partition, method) -> by seed"""


def recipes(local_steps: int) -> dict[tuple[str, str], Recipe]:
    meta = {"name": "per_fedavg", "adapt_lr": FIXED}
    methods: dict[str, tuple[dict[str, Any], dict[str, float]]] = {
        LOCAL: ({"name": "ditto", "pull": 0.0, "local_steps": 1, "own_steps": local_steps}, {MIXED: 0.1}),
        AVERAGED: ({"name": "fedavg"}, {MIXED: 0.2, PAIRS: 0.1}),
        FIRST: (meta, {MIXED: 0.2, PAIRS: 0.2}),
        SECOND: ({**meta, "form": "hessian_free"}, {MIXED: 0.3, PAIRS: 0.2}),
        "ditto": ({"name": "ditto", "pull": 0.1}, {MIXED: 0.2}),
        "fedper": ({"name": "fedper"}, {MIXED: 0.1}),
    }
    return {(part, name): Recipe(keys, PARTITIONS[part], lrs[part]) for part in PARTITIONS for name, (keys, lrs) in methods.items() if part in lrs}


def run(settings: ExperimentSettings, fleet: UnlikeNodes | None = None) -> Outcome:
    """fleet: for tests."""
    fleet, seeds = fleet or UnlikeNodes(rounds=10 if settings.quick else 40), settings.repeat(full=10)
    cases = recipes(fleet.local_steps)
    runs = settings.by_seed({case: partial(fleet.accuracies, recipe) for case, recipe in cases.items()}, seeds)
    return Outcome(
        rows=list(_rows(runs)),
        tables=[_means(runs), _differences(runs), _nodes(runs)],
        plots=[_plot(runs, part) for part in PARTITIONS],
        setting={name: getattr(fleet, name) for name in fleet.__struct_fields__}
        | {"seeds": list(seeds), "lr": [f"{part} {name} {recipe.lr:g}" for (part, name), recipe in cases.items()]},
        findings=list(_findings(runs)),
        assumptions=[
            "A figure is the mean over nodes of the accuracy on each node's own held-out rows; ± is the standard deviation over seeds.",
            f"fixed: adaptation has the step size {FIXED}, for which per_fedavg is trained.",
            f"tuned: the size among {', '.join(map(str, SIZES))} that is best on the other seeds, for each method, kind of nodes and number of steps."
            + (" With one seed it is chosen on that seed." if len(seeds) < 2 else ""),
            f"The learning rates, the pull of ditto, delta and the step size {FIXED} were each chosen from a few values on the seeds 100 and 101; "
            f"with {PAIRS} the Hessian-free form has the learning rate of the first-order one.",
            f"Parity: the paired 95 % interval lies above -{PARITY:g} point. The prototype had another setting, so only its gap compares.",
            "local is ditto with pull 0; it has no model for held-out nodes.",
        ],
        simulated=["Training and adaptation are real (torch, CPU), by the same state machines, transfer and messages as on a fleet."],
    )


def fixed(runs: Sequence[Accuracies], new: bool, steps: int) -> list[float]:
    return [each.mean(new, steps, FIXED) for each in runs]


def tuned(runs: Sequence[Accuracies], new: bool, steps: int) -> list[float]:
    """For each seed the accuracy with the step size that is best on the others."""

    def best(others: Sequence[Accuracies]) -> float:
        return max(SIZES, key=lambda size: fmean(each.mean(new, steps, size) for each in others))

    return [each.mean(new, steps, best([*runs[:at], *runs[at + 1 :]] or runs)) for at, each in enumerate(runs)]


def _rows(runs: MethodRuns) -> Iterator[TableRow]:
    for (part, name), each in runs.items():
        if name != LOCAL:
            values = (tuned if name == AVERAGED else fixed)(each, True, STEPS[-1])
            column = f"{name}, tuned" if name == AVERAGED else name
            yield mean_row(f"{part}, held-out nodes, {STEPS[-1]} steps", column, values, "accuracy", note=PROTOTYPE.get(name, ""))


def _means(runs: MethodRuns) -> ResultTable:
    def cell(values: Sequence[float]) -> str:
        mean, std = mean_std(values)
        return f"{mean:.3f}" + ("" if std is None else f" ± {std:.3f}")

    rows = [
        [part, kind, name, way.__name__, *(cell(way(each, new, steps)) for steps in STEPS)]
        for new, kind in GROUPS.items()
        for (part, name), each in runs.items()
        for way in ((fixed, tuned) if name in PROTOTYPE else (fixed,))
        if not (new and name == LOCAL)
    ]
    return ResultTable("Accuracy by steps of adaptation", ("partition", "nodes", "method", "step size", *map(str, STEPS)), rows)


def _differences(runs: MethodRuns) -> ResultTable:
    def cell(ours: Sequence[float], others: Sequence[float]) -> str:
        return "{:+.2f} ({:+.2f} to {:+.2f})".format(*(100 * end for end in difference(ours, others)))

    rows = [
        [part, kind, name, way.__name__, *(cell(fixed(each, new, steps), way(runs[part, AVERAGED], new, steps)) for steps in STEPS[1:])]
        for new, kind in GROUPS.items()
        for (part, name), each in runs.items()
        for way in ((fixed, tuned) if name in PROTOTYPE else (tuned,))
        if name != AVERAGED and not (new and name == LOCAL)
    ]
    title = "Points above fine-tuned fedavg by steps, with paired 95 % intervals"
    return ResultTable(title, ("partition", "nodes", "method, fixed step size", "step size of fedavg", *map(str, STEPS[1:])), rows)


def _nodes(runs: MethodRuns) -> ResultTable:
    firsts = {name: each[0] for (part, name), each in runs.items() if part == MIXED and name != LOCAL}
    rows = [
        [str(slot), *(" ".join(f"{nodes[slot]:.2f}" for nodes in each.values[SIZES.index(FIXED)]) for each in firsts.values())]
        for slot in range(firsts[AVERAGED].held_out)
    ]
    return ResultTable(f"Each held-out node after {', '.join(map(str, STEPS))} steps: {MIXED}, first seed, fixed", ("slot", *firsts), rows)


def _plot(runs: MethodRuns, part: str) -> Plot:
    def line(label: str, way: Any, each: Sequence[Accuracies]) -> Line:
        return Line(label, [(steps, fmean(way(each, True, steps))) for steps in STEPS])

    lines = [line(name, fixed, each) for (own, name), each in runs.items() if own == part and name != LOCAL]
    lines.append(line(f"{AVERAGED}, tuned", tuned, runs[part, AVERAGED]))
    return Plot(name=PARTITIONS[part]["kind"], title=f"{part}, held-out nodes", x="steps of adaptation", y="accuracy", lines=lines)


def _findings(runs: MethodRuns) -> Iterator[str]:
    for part in PARTITIONS:
        plain = runs[part, AVERAGED]
        for name in (FIRST, SECOND):
            each, last = runs[part, name], STEPS[-1]
            claim = f"{part}: {name} is at parity with tuned fine-tuning on held-out nodes after {last} steps"
            yield points_above(claim, fixed(each, True, last), tuned(plain, True, last), least=-PARITY)
            for new, kind in GROUPS.items():
                yield points_above(
                    f"{part}: {name} is above fedavg on {kind} nodes after one step of {FIXED}", fixed(each, new, 1), fixed(plain, new, 1)
                )
    for name in ("ditto", "fedper"):
        for other in (LOCAL, AVERAGED):
            claim = f"{MIXED}: on nodes that have trained, {name} is above {other} without adaptation"
            yield points_above(claim, fixed(runs[MIXED, name], False, 0), fixed(runs[MIXED, other], False, 0))
