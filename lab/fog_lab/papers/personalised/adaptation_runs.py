"""One run of the experiment `personal`, which compares methods of personalised federated learning.

Simulated nodes train with one server, except for some that are held out of training. The run then measures the accuracy
of each node's model after adaptation (local fine-tuning).
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from statistics import fmean
from typing import Any, Final

from msgspec import Struct

from fog_lab.papers.backend import open_backend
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
