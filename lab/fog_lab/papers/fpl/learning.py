"""Trains the methods that the flexible parallel learning (FPL) paper compares (Malandrino and Chiasserini 2021).

Five sources, each with its number (slot), see the same handwritten characters, each through its own distortion (its
view). An arm is one of the compared methods. In FPL each source runs the first layers (its branch), and a junction
layer J merges their features before layer F1 or F2. SL is split learning, gFL is federated averaging of the named
layers only, and "transfer images" is centralised training.

No message is sent. The real ops of each job run one after another in one process.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy, deepcopy
from statistics import fmean
from typing import Any, Final, Protocol

import torch
from msgspec import Struct, field
from torch import Tensor
from torch.nn.functional import cross_entropy

from fog_common.runtime.machine import Metrics
from fog_lab.papers.backend import open_torch_backend
from fog_learning.core.torch_weights import Weights
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.batch_size import MAX_BATCH_ROWS
from fog_learning.validation.job_reader import job_from

VIEWS: Final = {
    "blurred": "gaussian_blur",
    "erased": "random_erasure",
    "mirrored": "horizontal_flip",
    "upside-down": "vertical_flip",
    "cropped": "random_crop",
}
SOURCES: Final = range(len(VIEWS))
PROX_MU: Final = 0.01
"""The weight of FedProx's proximal term."""
ARMS: Final[dict[str, dict[str, Any]]] = {
    "transfer images": {"name": "centralized"},
    "FPL J→F2": {"name": "fpl", "junction": {"before": "f2"}},
    "FPL J→F1": {"name": "fpl", "junction": {"before": "f1"}},
    "SL": {"name": "split", "before": "f1"},
    "gFL F1/F2": {"name": "fedavg", "layers": ["f1", "f2"], "prox_mu": PROX_MU},
    "gFL C2/F1/F2": {"name": "fedavg", "layers": ["c2", "f1", "f2"], "prox_mu": PROX_MU},
}
"""The job's `method` section for each arm, without the number of steps in a round."""


class FiveSourceSetup(Struct, frozen=True, kw_only=True):
    """The data, model and training parameters that all methods share."""

    data: str = "emnist-byclass-subset"
    channels: tuple[int, int] = (8, 16)
    hidden: int = 128
    examples: int = 4000
    test_examples: int | None = field(default=None, name="tests")
    """The number of test examples, or None for all."""
    batch: int = 32
    lr: float = 0.001
    epochs: int = 30
    patience: int = 3
    """Epochs without a lower validation loss after which training stops."""

    @property
    def steps(self) -> int:
        """Steps of an epoch."""
        return self.examples // self.batch

    def spec(self, arm: str, seed: int, rounds: int = 1) -> dict[str, Any]:
        """Return the content of the job file. A round is an epoch."""
        method = ARMS[arm]
        steps_key = "local_steps" if method["name"] == "fedavg" else "round_steps"
        return {
            "name": "views",
            "method": {**method, steps_key: self.steps},
            "model": {"name": "leaf_cnn", "channels": list(self.channels), "hidden": self.hidden},
            "data": {
                "name": self.data,
                "views": VIEWS,
                "train_limit": self.examples,
                **({"test_limit": self.test_examples} if self.test_examples else {}),
            },
            "train": {"rounds": rounds, "batch_size": self.batch, "optimizer": "adam", "lr": self.lr},
            "evaluation": {"where": "none"},
            "privacy": {"share_samples": method["name"] == "centralized"},
            "seed": seed,
        }

    def job(self, arm: str, seed: int = 0) -> JobFile:
        return job_from(self.spec(arm, seed), "the experiment's job")


class ViewEvaluation(Struct, frozen=True):
    """The loss and accuracy on the test set after an epoch."""

    loss: float
    """The validation loss. If each source makes its own prediction, this is the mean of their losses."""
    together: float
    """The accuracy of the joint prediction, or of the ensemble that averages the sources' outputs."""
    alone: tuple[float, ...] = ()
    """The accuracy of each source's own prediction. It is empty for a method with one joint prediction."""

    @property
    def mean(self) -> float:
        return fmean(self.alone) if self.alone else self.together


class LearningCurve(Struct, frozen=True):
    ratings: tuple[ViewEvaluation, ...]
    """The evaluation after each epoch."""

    @property
    def epochs(self) -> int:
        """Epochs to the lowest validation loss."""
        return 1 + min(range(len(self.ratings)), key=lambda epoch: self.ratings[epoch].loss)

    @property
    def best(self) -> ViewEvaluation:
        return self.ratings[self.epochs - 1]


class ArmModel(Protocol):
    """The model of one arm, as the training loop uses it."""

    def train(self, steps: range) -> None:
        """Run these training steps, which are numbered from 0."""
        ...

    def evaluate(self) -> ViewEvaluation: ...


class JointModel:
    """A model with one branch per source, followed by a segment (a run of layers) that all share.

    Each part has its own optimiser state. FPL and SL both have this form.
    """

    def __init__(self, backend: TorchBackend) -> None:
        self._backend = backend
        initial_branches = [backend.run("branch_init", "", {}, {"slot": slot})[0] for slot in SOURCES]
        rows_by_source = {f"rows{slot}": branch["rows"] for slot, branch in enumerate(initial_branches)}
        # The rows that all sources have in common, with their labels.
        self._rows = backend.run("align", "", rows_by_source, {})[0]["rows"]
        self._branches = [{"weights": _to_channels_last(branch["weights"])} for branch in initial_branches]
        self._segment = backend.run("segment_init", "", {}, {"segment": 0})[0]

    def clone(self) -> JointModel:
        """Return a copy that has its own weights and optimiser state, and shares the data."""
        other = copy(self)
        other._branches, other._segment = deepcopy((self._branches, self._segment))
        return other

    def train(self, steps: range) -> None:
        run = self._backend.run
        for step in range(steps.start + 1, steps.stop + 1):
            forward = [
                run("branch_forward", "", branch, {"slot": slot, "step": step})[0]
                for slot, branch in enumerate(self._branches)
            ]
            features = {f"features{slot}": outputs["features"] for slot, outputs in enumerate(forward)}
            segment_inputs = {**self._segment, **features, "rows": self._rows}
            # This op trains the shared segment, and returns the gradient for the features of each source.
            backward, _ = run("segment_loss", "", segment_inputs, {"segment": 0, "step": step})
            self._segment = {name: backward[name] for name in ("weights", "opt")}
            # "segment_step" also trains a branch: it backpropagates through the autograd graph of its forward pass.
            for slot, outputs in enumerate(forward):
                inputs = {**self._branches[slot], "graph": outputs["graph"], "gradient": backward[f"gradient{slot}"]}
                self._branches[slot] = run("segment_step", "", inputs, {"slot": slot})[0]

    def evaluate(self) -> ViewEvaluation:
        metrics = self.test_metrics(with_contributions=False)
        return ViewEvaluation(metrics["loss"], metrics["accuracy"])

    def test_metrics(self, with_contributions: bool) -> Metrics:
        """Evaluate on the test set, optionally with metrics on how much each source contributes."""
        branch_weights = {f"branch{slot}": branch["weights"] for slot, branch in enumerate(self._branches)}
        inputs = {"segment0": self._segment["weights"], **branch_weights}
        # "joint_rate" evaluates the joint model, and "worth" asks it for the contributions.
        _, metrics = self._backend.run("joint_rate", "", inputs, {"worth": int(with_contributions)})
        return metrics


class SeparateModels:
    """One model per source, of which some layers are averaged after each epoch.

    The ops call a source's other layers "own". The optimisers are reset every epoch.
    """

    def __init__(self, backend: TorchBackend) -> None:
        self._backend = backend
        method = backend.job.method
        self._params = {"layers": ",".join(method["layers"]), "prox_mu": method["prox_mu"]}
        self._shared_weights = backend.run("init", "", {}, self._params)[0]["weights"]
        self._local_weights: list[Any] = [None] * len(SOURCES)

    def train(self, steps: range) -> None:
        run = self._backend.run
        total = None
        for slot in SOURCES:
            inputs = {"weights": self._shared_weights}
            if self._local_weights[slot]:
                inputs["own"] = self._local_weights[slot]
            trained, metrics = run(
                "train", "", inputs, {**self._params, "slot": slot, "first_step": steps.start, "steps": len(steps)}
            )
            self._local_weights[slot] = trained["own"]
            # Add the weights to the running sum, weighted by the number of examples, "n".
            accumulated, _ = run(
                "accumulate", "", {"sum": total, "add": trained["weights"]}, {"n": metrics["examples"]}
            )
            total = accumulated["sum"]
        self._shared_weights = run("mean", "", {"sum": total}, {})[0]["weights"]

    def evaluate(self) -> ViewEvaluation:
        return evaluate_per_source(
            self._backend, [(local_weights, self._shared_weights) for local_weights in self._local_weights]
        )


class CentralisedModel:
    """One model, trained on the images of all sources: each step takes a batch of each."""

    def __init__(self, backend: TorchBackend) -> None:
        self._backend = backend
        self._samples = {
            f"samples{slot}": backend.run("samples", "", {}, {"slot": slot})[0]["samples"] for slot in SOURCES
        }
        self._model = backend.run("init", "", {}, {})[0]

    def train(self, steps: range) -> None:
        params = {"round": steps.start // len(steps) + 1, "steps": len(steps)}
        # Each step of this op trains on the union of the sources' batches.
        self._model = self._backend.run("train_union", "", {**self._model, **self._samples}, params)[0]

    def evaluate(self) -> ViewEvaluation:
        return evaluate_per_source(self._backend, [(self._model["weights"],)] * len(SOURCES))


MODEL_CLASSES: Final[dict[str, Callable[[TorchBackend], ArmModel]]] = {
    "centralized": CentralisedModel,
    "fedavg": SeparateModels,
    "fpl": JointModel,
    "split": JointModel,
}


def evaluate_per_source(backend: TorchBackend, models: Sequence[tuple[Any, ...]]) -> ViewEvaluation:
    """Evaluate each source alone and all as an ensemble.

    `models` has a tuple for each source, whose sets of weights together make up its model.
    """
    module = backend.models.module().eval()
    loss = 0.0
    source_accuracies = []
    probabilities: list[Tensor] = []
    for slot, weights in enumerate(models):
        backend.models.load(module, *weights)
        rows = backend.rows.held_out(slot)
        with torch.no_grad():
            outputs = torch.cat(
                [
                    module(rows.take(slice(first, first + MAX_BATCH_ROWS))[0])
                    for first in range(0, len(rows), MAX_BATCH_ROWS)
                ]
            )
        loss += float(cross_entropy(outputs, rows.y)) / len(models)
        source_accuracies.append(_accuracy(outputs, rows.y))
        probabilities.append(outputs.softmax(1))
    return ViewEvaluation(loss, _accuracy(torch.stack(probabilities).mean(0), rows.y), tuple(source_accuracies))


def _accuracy(outputs: Tensor, y: Tensor) -> float:
    return float((outputs.argmax(1) == y).double().mean())


def _to_channels_last(weights: Weights) -> Weights:
    """Return the weights with convolutions in the channels-last layout, which is faster on a CPU."""
    return Weights(
        {
            name: tensor.to(memory_format=torch.channels_last) if tensor.dim() == 4 else tensor
            for name, tensor in weights.items()
        }
    )


def open_arm_backend(setup: FiveSourceSetup, arm: str, seed: int) -> TorchBackend:
    backend = open_torch_backend(setup.job(arm, seed), len(SOURCES))
    backend.models.module().to(memory_format=torch.channels_last)
    return backend


def build_arm_model(setup: FiveSourceSetup, arm: str, seed: int) -> ArmModel:
    return MODEL_CLASSES[ARMS[arm]["name"]](open_arm_backend(setup, arm, seed))


def train_with_early_stopping(setup: FiveSourceSetup, arm: str, seed: int) -> LearningCurve:
    """Train until the lowest validation loss is `patience` epochs past, or to the last epoch."""
    model = build_arm_model(setup, arm, seed)
    evaluations = []
    for epoch in range(setup.epochs):
        model.train(range(epoch * setup.steps, (epoch + 1) * setup.steps))
        evaluations.append(model.evaluate())
        best_epoch = LearningCurve(tuple(evaluations)).epochs
        if best_epoch <= epoch + 1 - setup.patience:
            break
    return LearningCurve(tuple(evaluations))
