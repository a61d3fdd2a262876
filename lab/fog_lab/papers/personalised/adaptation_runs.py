"""One run of the experiment `personal`: a star on the stage, some of whose nodes are held out, and the accuracy of each node's model."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from statistics import fmean
from typing import Any, Final

from msgspec import Struct

from fog_lab.papers.backend import open_ops
from fog_lab.papers.stage import Stage, star
from fog_learning.core.backend import OpResult
from fog_learning.protocols.rounds.adapted_metrics import adapted_name
from fog_learning.training.backends.torch import TorchBackend

STEPS: Final = (0, 1, 5, 20)
FIXED: Final = 0.05
"""The job's `adaptation.lr`."""
SIZES: Final = (0.02, FIXED, 0.1, 0.2)
"""Step sizes among which tuning chooses."""


class Recipe(Struct, frozen=True):
    """method, partition: the job's sections. lr: of the training."""

    method: dict[str, Any]
    partition: dict[str, Any]
    lr: float


class Accuracies(Struct, frozen=True):
    """Accuracies by [place in SIZES][place in STEPS][slot]. The first `held_out` slots have not trained."""

    values: list[list[list[float]]]
    held_out: int

    def mean(self, new: bool, steps: int, size: float) -> float:
        """Of the held-out nodes (new) or the others; each counts alike."""
        nodes = self.values[SIZES.index(size)][STEPS.index(steps)]
        return fmean(nodes[: self.held_out] if new else nodes[self.held_out :])


class SweptBackend(TorchBackend):
    """Runs each of the job's adaptations also with the other step sizes, which saves a training for each."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.swept: dict[tuple[float, int, int], float] = {}
        """(size, steps, slot) -> accuracy"""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        for size in SIZES if op == "evaluate_adapted" else ():
            rating = super().run(op, task, inputs, {**numbers, "adapt_lr": size})[1]
            self.swept[size, numbers["adapt_steps"], numbers["slot"]] = rating["accuracy"]
        return super().run(op, task, inputs, numbers)


class UnlikeNodes(Struct, frozen=True, kw_only=True):
    """rows: of all nodes; holdout: the part of a node's rows on which it rates."""

    data: str = "mnist"
    rows: int = 10_000
    holdout: float = 0.3
    nodes: int = 20
    held_out: int = 8
    hidden: int = 64
    rounds: int = 40
    local_steps: int = 10
    batch: int = 32

    def spec(self, recipe: Recipe, seed: int) -> dict[str, Any]:
        """The job file."""
        return {
            "name": "personal",
            "method": {"local_steps": self.local_steps, **recipe.method},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "train_limit": self.rows, "test_limit": 10, "partition": recipe.partition},
            "train": {"rounds": self.rounds, "batch_size": self.batch, "lr": recipe.lr},
            "evaluation": {"where": "federated", "holdout": self.holdout, "every": self.rounds},
            "adaptation": {"held_out": self.held_out, "steps": list(STEPS), "lr": FIXED},
            "seed": seed,
        }

    def accuracies(self, recipe: Recipe, seed: int) -> Accuracies:
        """Those of the size FIXED are the numbers of the job's last round."""
        spec, slots = self.spec(recipe, seed), range(self.nodes)
        stage = Stage(spec, star(spec, self.nodes), backend=partial(open_ops, kind=SweptBackend), seed=seed)
        numbers = stage.run().history[-1].numbers
        swept = stage.backend.swept | {(FIXED, steps, slot): numbers[adapted_name(steps, slot)] for steps in STEPS for slot in slots}
        return Accuracies([[[swept[size, steps, slot] for slot in slots] for steps in STEPS] for size in SIZES], self.held_out)
