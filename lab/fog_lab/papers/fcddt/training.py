"""Trains a model by split learning and by two baselines, in a simulated star topology, and counts the bytes of each.

It serves the experiments that reproduce Qian and Barzegaran 2021, "A Decomposed Deep Training Solution for Fog
Computing Platforms". In that paper's method, FCDDT, the nodes run the layers before a cut and the cloud runs the rest
(the trunk). The baselines are centralised training in the cloud (CC) and federated learning (FL), and each of the three
is a `Column` of the paper's tables. All use the same partition, the same batch in each step, and the same number of
steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, Literal

from msgspec import Struct

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, ResultTable, format_verdict
from fog_lab.papers.fixed_fleet import FixedFleet, FixedFleetResult, on_lan, star_tasks
from fog_learning.data.known import known_shape
from fog_learning.methods.centralized import costs as centralized
from fog_learning.methods.fcddt import costs as fcddt
from fog_learning.methods.fcddt.plan import Plan, cut_points
from fog_learning.models import ModelSpec, resolve_model
from fog_learning.protocols.star import traffic as fedavg
from fog_sim.costs import OpenBackend

Column = Literal["CC", "FL", "FCDDT"]
METHOD: Final[dict[Column, str]] = {"CC": "centralized", "FL": "fedavg", "FCDDT": "fcddt"}
FLOAT_BYTES: Final = 4


class TrainingSetup(Struct, frozen=True, kw_only=True):
    """The configuration that the three methods share.

    `steps` counts optimiser steps. `evaluations` is the approximate number of evaluations on the test set, or on
    `test_limit` examples of it. They take place at the same steps for all methods, including the last step. If
    `redraw_s` is set, each node's speed is drawn anew at that interval, from 1 ± `spread`.

    In FCDDT, the nodes run the first `cut` blocks of the model and average them once in `sync_every` steps. In each
    step the cloud goes on without the slowest fraction `straggler_rate` of the nodes.
    """

    data: str
    model: dict[str, Any]
    steps: int
    nodes: int = 4
    batch: int = 100
    lr: float = 0.1
    momentum: float = 0.0
    sync_every: int = 1
    straggler_rate: float = 0.0
    cut: int = 1
    evaluations: int = 1
    redraw_s: float = 0.0
    spread: float = 0.0
    device: Literal["cpu", "cuda"] = "cpu"
    dtype: Literal["float32", "float64"] = "float32"
    test_limit: int | None = None

    def spec(self, column: Column, seed: int) -> dict[str, Any]:
        """Return the content of the job file."""
        round_steps = self.steps_per_round(column)
        method: dict[str, Any] = {"name": METHOD[column]}
        match column:
            case "FL":
                method |= {"local_steps": 1}
                if self.momentum:
                    # A trainer's optimiser is reset each round, so the server applies momentum to the mean step.
                    method |= {"server_optimizer": "momentum", "beta1": self.momentum}
            case "CC":
                method |= {"round_steps": round_steps}
            case "FCDDT":
                method |= {
                    "cut": self.cut,
                    "round_steps": round_steps,
                    "sync_every": self.sync_every,
                    "straggler_rate": self.straggler_rate,
                }
        rounds = self.steps // round_steps
        # All methods evaluate after the same steps, which must end a round for each of them.
        longest_round_steps = self._longest_round_steps()
        steps_between_evaluations = max(1, self.steps // longest_round_steps // self.evaluations) * longest_round_steps
        evaluate_every = steps_between_evaluations // round_steps
        return {
            "name": f"paper-{column.lower()}",
            "method": method,
            "model": self.model,
            "data": {"name": self.data, "test_limit": self.test_limit},
            "train": {
                "rounds": rounds,
                "batch_size": self.batch,
                "lr": self.lr,
                "momentum": self.momentum,
                "dtype": self.dtype,
            },
            "evaluation": {"every": evaluate_every},
            "seed": seed,
            **({"privacy": {"share_samples": True}} if column == "CC" else {}),
        }

    def steps_per_round(self, column: Column) -> int:
        """Return the steps in a round, which is 1 for FL.

        Otherwise it is the largest divisor of `steps` up to 50 that is a multiple of `sync_every`.
        """
        return 1 if column == "FL" else self._longest_round_steps()

    def _longest_round_steps(self) -> int:
        return max(
            (size for size in range(1, 51) if self.steps % size == 0 and size % self.sync_every == 0),
            default=self.steps,
        )

    def accuracy_curve(self, column: Column, run: FixedFleetResult) -> list[tuple[float, float]]:
        """Return the step and the accuracy of each evaluation."""
        step_accuracies = (
            (self.steps_per_round(column) * record.round, record.numbers.get("accuracy")) for record in run.history
        )
        return [(float(step), accuracy) for step, accuracy in step_accuracies if accuracy is not None]

    def setting(self, seeds: Sequence[int], nodes_key: str = "nodes") -> dict[str, Any]:
        """Return the parameters to list in the report, with the number of nodes under the heading `nodes_key`."""
        training = {"steps": self.steps, "learning rate": self.lr, "momentum": self.momentum}
        return {"data": self.data, "model": self.model["name"], nodes_key: self.nodes, **training, "seeds": list(seeds)}

    def model_spec(self) -> ModelSpec:
        return resolve_model(self.model, *(known_shape(self.data) or (None, None)))

    def run(self, column: Column, seed: int) -> FixedFleetResult:
        """Run a column's method with real tensors, on a fixed set of simulated nodes that never fail."""
        from fog_lab.papers.backend import open_backend

        return self.fleet(column, seed, partial(open_backend, device=self.device)).run()

    def fleet(self, column: Column, seed: int, backend: OpenBackend) -> FixedFleet:
        job = self.spec(column, seed)
        return FixedFleet(
            job,
            star_tasks(job, self.nodes),
            links=on_lan,
            backend=backend,
            seed=seed,
            redraw_s=self.redraw_s,
            spread=self.spread,
        )


class StepBytes(Struct, frozen=True):
    """The bytes that the data nodes send and receive in one step. A broadcast counts at each receiver."""

    measured: float
    """All bytes, with headers, acknowledgements and retransmissions."""
    tensors: float
    """The part of `measured` that consists of tensors."""
    formula: float
    """Bytes of tensors by the formula of this implementation."""
    paper: float
    """Bytes of tensors by the paper's formula."""

    def as_json(self) -> dict[str, float]:
        return {
            "bytes_measured": self.measured,
            "bytes_of_tensors": self.tensors,
            "bytes_formula": self.formula,
            "bytes_paper": self.paper,
        }


def bytes_per_step(setup: TrainingSetup, column: Column, run: FixedFleetResult, rows: int) -> StepBytes:
    """Return a run's measured and predicted bytes per step. `rows` counts the training examples of all nodes."""
    model_spec = setup.model_spec()
    node_count = setup.nodes
    batches = [min(setup.batch, rows // node_count)] * node_count
    data_nodes = [name for name in run.far if not name.startswith(("center", "server", "trunk"))]
    # `far` and `near` hold each node's traffic on its interfaces to other sites and within its own. The "ideal"
    # counters hold the bytes of tensors alone, and count a broadcast ("cast") only once.
    measured = sum(run.far[name].total + run.near[name].total for name in data_nodes) / setup.steps
    tensors = (run.ideal_bytes + (node_count - 1) * run.ideal_cast_bytes) / setup.steps
    match column:
        case "FCDDT":
            plan = Plan(
                cut=setup.cut,
                sync_every=setup.sync_every,
                round_steps=setup.sync_every,
                straggler_rate=setup.straggler_rate,
            )
            awaited_nodes = plan.quorum_size(node_count)
            traffic = fcddt.traffic_per_step(model_spec, plan, batches[:awaited_nodes], FLOAT_BYTES)
            # A straggler sends activations and gets no gradient back, just like a node whose layers are frozen.
            late_traffic = fcddt.traffic_per_step(
                model_spec, Plan(cut=setup.cut, backward="frozen_front"), batches[awaited_nodes:], FLOAT_BYTES
            )
            formula = traffic.up + traffic.down + node_count * traffic.broadcast + late_traffic.up
            trunk_start, *_ = cut_points(plan, model_spec.block_names)
            paper_values = fcddt.paper_values_per_step(model_spec, trunk_start, batches)
        case "FL":
            traffic = fedavg.traffic_per_step(model_spec, node_count, 1, FLOAT_BYTES)
            formula = traffic.up + traffic.down + node_count * traffic.broadcast
            paper_values = fedavg.paper_values_per_step(model_spec, node_count)
        case "CC":
            formula = centralized.traffic_per_step(model_spec, rows, setup.steps, 1).total
            paper_values = centralized.paper_values_per_step(model_spec, batches)
    return StepBytes(measured, tensors, formula, FLOAT_BYTES * paper_values)


def count_training_rows(data: str, settings: ExperimentSettings) -> int:
    from fog_learning.data.loading import load_dataset

    return len(load_dataset(data, {}, settings.env).train_y)


class TrafficTable:
    """Collects the bytes of an experiment's runs, to report them as a table and a verdict."""

    def __init__(self, *columns: str) -> None:
        """`columns` are the headings of the leading cells, which name a run."""
        self.columns = columns
        self.lines: list[tuple[tuple[str, ...], StepBytes]] = []

    def add(self, *name: str, step_bytes: StepBytes) -> None:
        self.lines.append((name, step_bytes))

    def report(self, outcome: ExperimentOutcome) -> None:
        outcome.tables.append(self.table())
        outcome.findings.append(self.finding())

    def table(self) -> ResultTable:
        columns = (
            *self.columns,
            "measured",
            "of these tensors",
            "formula of what is built",
            "measured / formula",
            "formula as the paper counts",
        )
        rows = [
            [
                *name,
                *(f"{value:,.0f}" for value in (step_bytes.measured, step_bytes.tensors, step_bytes.formula)),
                f"{step_bytes.measured / step_bytes.formula:.3f}",
                f"{step_bytes.paper:,.0f}",
            ]
            for name, step_bytes in self.lines
        ]
        return ResultTable("Bytes per step over the nodes' links, sent and received", columns, rows)

    def finding(self) -> str:
        """Return a verdict on whether the tensors are within 5 % of the formula, and state the protocol's overhead."""
        deviation = {" ".join(name): step_bytes.tensors / step_bytes.formula - 1 for name, step_bytes in self.lines}
        worst = max(deviation, key=lambda name: abs(deviation[name]))
        overheads = [step_bytes.measured / step_bytes.tensors - 1 for _, step_bytes in self.lines]
        evidence = (
            f"worst: {worst} {deviation[worst]:+.1%}; "
            f"headers, acknowledgements and repairs add {min(overheads):.1%} to {max(overheads):.1%}"
        )
        return format_verdict(
            "the tensors that were sent are within 5 % of the formula", abs(deviation[worst]) <= 0.05, evidence
        )


COMMON_ASSUMPTIONS: Final = [
    (
        "The paper gives neither the number of fog nodes, nor batch size, "
        "learning rate or number of steps of its accuracy tables; ours are above."
    ),
    (
        "All columns start from the same weights, and at step t take the same rows: "
        "batch t of each node's part of the training set (IID)."
    ),
    (
        "FCDDT is `backward: cut_gradient`: "
        "the paper's Algorithm 3 cannot be computed as written (see `fogctl docs decomposed-training`)."
    ),
    (
        "CC sends every sample once, as stored (one byte a pixel); "
        "the paper's formula p·B·d (nodes, batch size, values per sample) "
        "counts a new batch from each node in each step."
    ),
    "The paper counts values, not bytes; the last column of the table of bytes assumes four bytes per value.",
]
SIMULATION_NOTES: Final = [
    "Training is real (torch, CPU), and uses the same protocol code, transport and messages as on real nodes.",
    "The network is simulated in virtual time: bytes are those of the real frames, counted at the nodes' links.",
]
