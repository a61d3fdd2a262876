"""Compares personalisation methods by accuracy after 0, 1, 5 and 20 steps of adaptation (local fine-tuning).

This is the experiment `personal`. The methods are purely local training, FedAvg, Per-FedAvg (Fallah et al. 2020), Ditto
(Li et al. 2021) and FedPer (Arivazhagan et al. 2019). Accuracy is measured both on nodes that took part in training and
on held-out nodes that did not. The step size of adaptation is either fixed, or tuned on the other seeds.

It also holds one run of this experiment, `personal`.

Simulated nodes train with one server, except for some that are held out of training. The run then measures the accuracy
of each node's model after adaptation (local fine-tuning).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import asdict

from fog_lab.papers.backend import open_backend
from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    TableRow,
    mean_row,
    mean_std,
    paired_difference,
    verdict_accuracy_above,
)
from fog_lab.papers.fixed_fleet import FixedFleet, star_tasks
from fog_learning.core.backend import OpResult
from fog_learning.protocols.rounds.adapted_metrics import adapted_metric_name
from fog_learning.training.backends.torch import TorchBackend

ADAPTATION_STEPS: Final = (0, 1, 5, 20)
FIXED_STEP_SIZE: Final = 0.05
"""The job's `adaptation.lr`."""
STEP_SIZES: Final = (0.02, FIXED_STEP_SIZE, 0.1, 0.2)
"""Step sizes among which tuning chooses."""


class MethodConfig(Struct, frozen=True):
    """The job's `method` and `partition` sections, and its learning rate for training."""

    method: dict[str, Any]
    partition: dict[str, Any]
    lr: float


class Accuracies(Struct, frozen=True):
    """Accuracies indexed by [index in STEP_SIZES][index in ADAPTATION_STEPS][slot].

    The first `held_out` slots did not train.
    """

    values: list[list[list[float]]]
    held_out: int

    def mean(self, held_out: bool, steps: int, step_size: float) -> float:
        """Return the unweighted mean accuracy of the held-out nodes, or of the others."""
        nodes = self.values[STEP_SIZES.index(step_size)][ADAPTATION_STEPS.index(steps)]
        return fmean(nodes[: self.held_out] if held_out else nodes[self.held_out :])


class StepSizeSweepBackend(TorchBackend):
    """A backend that repeats each adaptation with every step size, so that one training run serves them all."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.sweep_accuracies: dict[tuple[float, int, int], float] = {}
        """The accuracy for each (step size, steps, slot)."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "evaluate_adapted":
            for step_size in STEP_SIZES:
                metrics = super().run(op, task, inputs, {**params, "adapt_lr": step_size})[1]
                self.sweep_accuracies[step_size, params["adapt_steps"], params["slot"]] = metrics["accuracy"]
        return super().run(op, task, inputs, params)


class NonIidFleet(Struct, frozen=True, kw_only=True):
    """The parameters of a simulated job whose nodes have differently distributed data.

    `rows` counts the examples of all nodes, and `holdout` is the fraction of them that each node keeps for evaluation.
    `held_out` is the number of nodes that do not train.
    """

    data: str = "mnist"
    rows: int = 10_000
    holdout: float = 0.3
    nodes: int = 20
    held_out: int = 8
    hidden: int = 64
    rounds: int = 40
    local_steps: int = 10
    batch: int = 32

    def spec(self, config: MethodConfig, seed: int) -> dict[str, Any]:
        """Return the job file. Nodes evaluate on their own examples, so the common test set is cut to 10."""
        return {
            "name": "personal",
            "method": {"local_steps": self.local_steps, **config.method},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "train_limit": self.rows, "test_limit": 10, "partition": config.partition},
            "train": {"rounds": self.rounds, "batch_size": self.batch, "lr": config.lr},
            "evaluation": {"where": "federated", "holdout": self.holdout, "every": self.rounds},
            "adaptation": {"held_out": self.held_out, "steps": list(ADAPTATION_STEPS), "lr": FIXED_STEP_SIZE},
            "seed": seed,
        }

    def measure_accuracies(self, config: MethodConfig, seed: int) -> Accuracies:
        """Run the job and return all accuracies. Those for FIXED_STEP_SIZE are the metrics of the job's last round."""
        spec = self.spec(config, seed)
        slots = range(self.nodes)
        fixed_fleet = FixedFleet(
            spec, star_tasks(spec, self.nodes), backend=partial(open_backend, kind=StepSizeSweepBackend), seed=seed
        )
        last_round_metrics = fixed_fleet.run().history[-1].numbers
        sweep_accuracies = fixed_fleet.backend.sweep_accuracies | {
            (FIXED_STEP_SIZE, steps, slot): last_round_metrics[adapted_metric_name(steps, slot)]
            for steps in ADAPTATION_STEPS
            for slot in slots
        }
        return Accuracies(
            [
                [[sweep_accuracies[step_size, steps, slot] for slot in slots] for steps in ADAPTATION_STEPS]
                for step_size in STEP_SIZES
            ],
            self.held_out,
        )


DIRICHLET = "Dirichlet 0.3"
TWO_SHARDS = "2 shards"
PARTITIONS: Final[dict[str, dict[str, Any]]] = {
    DIRICHLET: {"kind": "dirichlet", "alpha": 0.3},
    TWO_SHARDS: {"kind": "shards"},
}
LOCAL = "local"
FEDAVG = "fedavg"
FIRST_ORDER = "per_fedavg, first order"
HESSIAN_FREE = "per_fedavg, Hessian-free"
NODE_GROUPS: Final = {False: "trained", True: "held-out"}
"""The label of the nodes for each value of `held_out`."""
PARITY_MARGIN_POINTS: Final = 1.0
"""A method is on a par with tuned fine-tuning if its confidence interval rules out a loss of this many points."""
PROTOTYPE_NOTES: Final = {
    FEDAVG: "prototype 0.966",
    FIRST_ORDER: "prototype 0.962 to 0.964",
    HESSIAN_FREE: "prototype 0.962 to 0.964",
}
"""The accuracies of an earlier prototype, for the report. Only these methods are also shown with tuned step sizes."""

MethodRuns = Mapping[tuple[str, str], Sequence[Accuracies]]
"""Maps (partition, method) to one result per seed."""


def method_configs(local_steps: int) -> dict[tuple[str, str], MethodConfig]:
    """Return the job settings for each (partition, method).

    Each method has its `method` section, and a learning rate for each partition on which it runs. Ditto's `pull` is the
    weight that draws a personalised model towards the shared one, and `own_steps` counts that model's steps.
    """
    per_fedavg = {"name": "per_fedavg", "adapt_lr": FIXED_STEP_SIZE}
    methods: dict[str, tuple[dict[str, Any], dict[str, float]]] = {
        LOCAL: ({"name": "ditto", "pull": 0.0, "local_steps": 1, "own_steps": local_steps}, {DIRICHLET: 0.1}),
        FEDAVG: ({"name": "fedavg"}, {DIRICHLET: 0.2, TWO_SHARDS: 0.1}),
        FIRST_ORDER: (per_fedavg, {DIRICHLET: 0.2, TWO_SHARDS: 0.2}),
        HESSIAN_FREE: ({**per_fedavg, "form": "hessian_free"}, {DIRICHLET: 0.3, TWO_SHARDS: 0.2}),
        "ditto": ({"name": "ditto", "pull": 0.1}, {DIRICHLET: 0.2}),
        "fedper": ({"name": "fedper"}, {DIRICHLET: 0.1}),
    }
    return {
        (partition, name): MethodConfig(keys, PARTITIONS[partition], lrs[partition])
        for partition in PARTITIONS
        for name, (keys, lrs) in methods.items()
        if partition in lrs
    }


def run(settings: ExperimentSettings, fleet: NonIidFleet | None = None) -> ExperimentOutcome:
    fleet = fleet or NonIidFleet(rounds=10 if settings.quick else 40)
    seeds = settings.seed_range(full=10)
    cases = method_configs(fleet.local_steps)
    runs = settings.run_per_seed(
        {case: partial(fleet.measure_accuracies, config) for case, config in cases.items()}, seeds
    )
    return ExperimentOutcome(
        rows=list(_rows(runs)),
        tables=[_means_table(runs), _differences_table(runs), _per_node_table(runs)],
        plots=[_plot(runs, partition) for partition in PARTITIONS],
        setting=asdict(fleet)
        | {
            "seeds": list(seeds),
            "lr": [f"{partition} {name} {config.lr:g}" for (partition, name), config in cases.items()],
        },
        findings=list(_findings(runs)),
        assumptions=[
            (
                "A figure is the mean over nodes of the accuracy on each node's own test examples; "
                "± is the standard deviation over seeds."
            ),
            f"fixed: adaptation has the step size {FIXED_STEP_SIZE}, for which per_fedavg is trained.",
            (
                f"tuned: the size among {', '.join(map(str, STEP_SIZES))} that is best on the other seeds, "
                "for each method, kind of nodes and number of steps."
            )
            + (" With one seed it is chosen on that seed." if len(seeds) < 2 else ""),
            "The learning rates, the pull of ditto, delta (the finite-difference step of the Hessian-free form) "
            f"and the step size {FIXED_STEP_SIZE} were each chosen from a few values on the seeds 100 and 101; "
            f"with {TWO_SHARDS} the Hessian-free form has the learning rate of the first-order one.",
            (
                f"Parity: the paired 95 % interval lies above -{PARITY_MARGIN_POINTS:g} point. "
                "An earlier prototype ran in another setting, so only its difference between the methods is comparable."
            ),
            "local is ditto with pull 0; it has no model for held-out nodes.",
        ],
        simulated=[
            (
                "Training and adaptation are real (torch, CPU), with the same protocol code, "
                "transfers and messages as on real nodes."
            )
        ],
    )


def fixed(runs: Sequence[Accuracies], held_out: bool, steps: int) -> list[float]:
    """Return each seed's accuracy with FIXED_STEP_SIZE."""
    return [run.mean(held_out, steps, FIXED_STEP_SIZE) for run in runs]


def tuned(runs: Sequence[Accuracies], held_out: bool, steps: int) -> list[float]:
    """Return each seed's accuracy with the step size that is best on the other seeds."""

    def best_step_size(others: Sequence[Accuracies]) -> float:
        return max(STEP_SIZES, key=lambda step_size: fmean(run.mean(held_out, steps, step_size) for run in others))

    accuracies = []
    for seed_index, run in enumerate(runs):
        other_runs = [*runs[:seed_index], *runs[seed_index + 1 :]]
        accuracies.append(run.mean(held_out, steps, best_step_size(other_runs or runs)))
    return accuracies


def _rows(runs: MethodRuns) -> Iterator[TableRow]:
    for (partition, name), seed_runs in runs.items():
        if name != LOCAL:
            step_size_rule = tuned if name == FEDAVG else fixed
            values = step_size_rule(seed_runs, held_out=True, steps=ADAPTATION_STEPS[-1])
            column = f"{name}, tuned" if name == FEDAVG else name
            yield mean_row(
                f"{partition}, held-out nodes, {ADAPTATION_STEPS[-1]} steps",
                column,
                values,
                "accuracy",
                note=PROTOTYPE_NOTES.get(name, ""),
            )


def _means_table(runs: MethodRuns) -> ResultTable:
    def cell(values: Sequence[float]) -> str:
        mean, std = mean_std(values)
        return f"{mean:.3f}" + ("" if std is None else f" ± {std:.3f}")

    rows = [
        [
            partition,
            node_group,
            name,
            step_size_rule.__name__,
            *(cell(step_size_rule(seed_runs, held_out, steps)) for steps in ADAPTATION_STEPS),
        ]
        for held_out, node_group in NODE_GROUPS.items()
        for (partition, name), seed_runs in runs.items()
        for step_size_rule in ((fixed, tuned) if name in PROTOTYPE_NOTES else (fixed,))
        if not (held_out and name == LOCAL)
    ]
    return ResultTable(
        "Accuracy by steps of adaptation",
        ("partition", "nodes", "method", "step size", *map(str, ADAPTATION_STEPS)),
        rows,
    )


def _differences_table(runs: MethodRuns) -> ResultTable:
    def cell(ours: Sequence[float], others: Sequence[float]) -> str:
        return "{:+.2f} ({:+.2f} to {:+.2f})".format(*(100 * end for end in paired_difference(ours, others)))

    rows = [
        [
            partition,
            node_group,
            name,
            step_size_rule.__name__,
            *(
                cell(fixed(seed_runs, held_out, steps), step_size_rule(runs[partition, FEDAVG], held_out, steps))
                for steps in ADAPTATION_STEPS[1:]
            ),
        ]
        for held_out, node_group in NODE_GROUPS.items()
        for (partition, name), seed_runs in runs.items()
        for step_size_rule in ((fixed, tuned) if name in PROTOTYPE_NOTES else (tuned,))
        if name != FEDAVG and not (held_out and name == LOCAL)
    ]
    title = "Points above fine-tuned fedavg by steps, with paired 95 % intervals"
    return ResultTable(
        title,
        ("partition", "nodes", "method, fixed step size", "step size of fedavg", *map(str, ADAPTATION_STEPS[1:])),
        rows,
    )


def _per_node_table(runs: MethodRuns) -> ResultTable:
    """Return the accuracies of each held-out node, which is identified by its number ("slot")."""
    first_seed_runs = {
        name: seed_runs[0] for (partition, name), seed_runs in runs.items() if partition == DIRICHLET and name != LOCAL
    }
    rows = [
        [
            str(slot),
            *(
                " ".join(f"{by_node[slot]:.2f}" for by_node in run.values[STEP_SIZES.index(FIXED_STEP_SIZE)])
                for run in first_seed_runs.values()
            ),
        ]
        for slot in range(first_seed_runs[FEDAVG].held_out)
    ]
    return ResultTable(
        f"Each held-out node after {', '.join(map(str, ADAPTATION_STEPS))} steps: {DIRICHLET}, first seed, fixed",
        ("slot", *first_seed_runs),
        rows,
    )


def _plot(runs: MethodRuns, partition: str) -> Plot:
    def line(label: str, step_size_rule: Any, seed_runs: Sequence[Accuracies]) -> PlotLine:
        return PlotLine(
            label, [(steps, fmean(step_size_rule(seed_runs, held_out=True, steps=steps))) for steps in ADAPTATION_STEPS]
        )

    lines = [
        line(name, fixed, seed_runs)
        for (run_partition, name), seed_runs in runs.items()
        if run_partition == partition and name != LOCAL
    ]
    lines.append(line(f"{FEDAVG}, tuned", tuned, runs[partition, FEDAVG]))
    return Plot(
        name=PARTITIONS[partition]["kind"],
        title=f"{partition}, held-out nodes",
        x="steps of adaptation",
        y="accuracy",
        lines=lines,
    )


def _findings(runs: MethodRuns) -> Iterator[str]:
    for partition in PARTITIONS:
        fedavg_runs = runs[partition, FEDAVG]
        for name in (FIRST_ORDER, HESSIAN_FREE):
            seed_runs = runs[partition, name]
            max_steps = ADAPTATION_STEPS[-1]
            claim = f"{partition}: {name} is at parity with tuned fine-tuning on held-out nodes after {max_steps} steps"
            yield verdict_accuracy_above(
                claim,
                fixed(seed_runs, held_out=True, steps=max_steps),
                tuned(fedavg_runs, held_out=True, steps=max_steps),
                margin_points=-PARITY_MARGIN_POINTS,
            )
            for held_out, node_group in NODE_GROUPS.items():
                yield verdict_accuracy_above(
                    f"{partition}: {name} is above fedavg on {node_group} nodes after one step of {FIXED_STEP_SIZE}",
                    fixed(seed_runs, held_out, 1),
                    fixed(fedavg_runs, held_out, 1),
                )
    for name in ("ditto", "fedper"):
        for other in (LOCAL, FEDAVG):
            claim = f"{DIRICHLET}: on nodes that have trained, {name} is above {other} without adaptation"
            yield verdict_accuracy_above(
                claim,
                fixed(runs[DIRICHLET, name], held_out=False, steps=0),
                fixed(runs[DIRICHLET, other], held_out=False, steps=0),
            )
