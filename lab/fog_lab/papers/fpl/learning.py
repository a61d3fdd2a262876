"""Five sources that see the same characters, each through its own view: the methods that the FPL paper compares, trained on the same rows.

The ops are those of the jobs; they run one after another in one process, and no message is sent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy, deepcopy
from statistics import fmean
from typing import Any, Final, Protocol

import torch
from msgspec import Struct
from torch import Tensor
from torch.nn.functional import cross_entropy

from fog_common.runtime.machine import Numbers
from fog_lab.papers.backend import torch_ops
from fog_learning.core.torch_weights import Weights
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.batch_size import MOST_ROWS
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
ARMS: Final[dict[str, dict[str, Any]]] = {
    "transfer images": {"name": "centralized"},
    "FPL J→F2": {"name": "fpl", "junction": {"before": "f2"}},
    "FPL J→F1": {"name": "fpl", "junction": {"before": "f1"}},
    "SL": {"name": "split", "before": "f1"},
    "gFL F1/F2": {"name": "fedavg", "layers": ["f1", "f2"], "prox_mu": PROX_MU},
    "gFL C2/F1/F2": {"name": "fedavg", "layers": ["c2", "f1", "f2"], "prox_mu": PROX_MU},
}
"""Title -> the job's `method` section, without the steps of a round."""


class FiveSources(Struct, frozen=True, kw_only=True):
    """What all methods have in common."""

    data: str = "emnist-byclass-subset"
    channels: tuple[int, int] = (8, 16)
    hidden: int = 128
    examples: int = 4000
    tests: int | None = None
    """Test examples; None: all."""
    batch: int = 32
    lr: float = 0.001
    epochs: int = 30
    """Largest number of epochs."""
    patience: int = 3
    """Epochs without a lower validation loss after which training stops."""

    @property
    def steps(self) -> int:
        """Steps of an epoch."""
        return self.examples // self.batch

    def spec(self, arm: str, seed: int, rounds: int = 1) -> dict[str, Any]:
        """The job file. A round is an epoch."""
        method = ARMS[arm]
        steps = "local_steps" if method["name"] == "fedavg" else "round_steps"
        return {
            "name": "views",
            "method": {**method, steps: self.steps},
            "model": {"name": "leaf_cnn", "channels": list(self.channels), "hidden": self.hidden},
            "data": {"name": self.data, "views": VIEWS, "train_limit": self.examples, **({"test_limit": self.tests} if self.tests else {})},
            "train": {"rounds": rounds, "batch_size": self.batch, "optimizer": "adam", "lr": self.lr},
            "evaluation": {"where": "none"},
            "privacy": {"share_samples": method["name"] == "centralized"},
            "seed": seed,
        }

    def job(self, arm: str, seed: int = 0) -> JobFile:
        return job_from(self.spec(arm, seed), "the experiment's job")


class ViewRating(Struct, frozen=True):
    """On the test part, after an epoch."""

    loss: float
    """Validation loss; with one answer per source the mean of theirs."""
    together: float
    """Accuracy of the one answer, or of the mean of the sources' outputs."""
    alone: tuple[float, ...] = ()
    """Accuracy of each source's own answer; () for a method with one answer."""

    @property
    def mean(self) -> float:
        return fmean(self.alone) if self.alone else self.together


class LearningCurve(Struct, frozen=True):
    ratings: tuple[ViewRating, ...]
    """One per epoch."""

    @property
    def epochs(self) -> int:
        """Epochs to the lowest validation loss."""
        return 1 + min(range(len(self.ratings)), key=lambda epoch: self.ratings[epoch].loss)

    @property
    def best(self) -> ViewRating:
        return self.ratings[self.epochs - 1]


class Learner(Protocol):
    def train(self, steps: range) -> None:
        """Take these steps, from 0."""
        ...

    def rate(self) -> ViewRating: ...


class JointModel:
    """Branches on the sources and one segment behind them, each with its optimiser state."""

    def __init__(self, backend: TorchBackend) -> None:
        self._backend = backend
        first = [backend.run("branch_init", "", {}, {"slot": slot})[0] for slot in SOURCES]
        self._rows = backend.run("align", "", {f"rows{slot}": each["rows"] for slot, each in enumerate(first)}, {})[0]["rows"]
        self._branches = [{"weights": _fast(each["weights"])} for each in first]
        self._segment = backend.run("segment_init", "", {}, {"segment": 0})[0]

    def clone(self) -> JointModel:
        """The same state on the same data."""
        other = copy(self)
        other._branches, other._segment = deepcopy((self._branches, self._segment))
        return other

    def train(self, steps: range) -> None:
        run = self._backend.run
        for step in range(steps.start + 1, steps.stop + 1):
            forward = [run("branch_forward", "", branch, {"slot": slot, "step": step})[0] for slot, branch in enumerate(self._branches)]
            features = {f"features{slot}": each["features"] for slot, each in enumerate(forward)}
            back = run("segment_loss", "", {**self._segment, **features, "rows": self._rows}, {"segment": 0, "step": step})[0]
            self._segment = {name: back[name] for name in ("weights", "opt")}
            for slot, each in enumerate(forward):
                refs = {**self._branches[slot], "graph": each["graph"], "gradient": back[f"gradient{slot}"]}
                self._branches[slot] = run("segment_step", "", refs, {"slot": slot})[0]

    def rate(self) -> ViewRating:
        numbers = self.numbers(worth=False)
        return ViewRating(numbers["loss"], numbers["accuracy"])

    def numbers(self, worth: bool) -> Numbers:
        """On the test part; worth: with what each source is worth (fog_learning.core.source_contributions)."""
        parts = {f"branch{slot}": branch["weights"] for slot, branch in enumerate(self._branches)}
        return self._backend.run("joint_rate", "", {"segment0": self._segment["weights"], **parts}, {"worth": int(worth)})[1]


class SeparateModels:
    """A model per source, of which some blocks are averaged after each epoch. The optimiser of a node begins anew with each epoch."""

    def __init__(self, backend: TorchBackend) -> None:
        self._backend, method = backend, backend.job.method
        self._numbers = {"layers": ",".join(method["layers"]), "prox_mu": method["prox_mu"]}
        self._shared = backend.run("init", "", {}, self._numbers)[0]["weights"]
        self._own: list[Any] = [None] * len(SOURCES)

    def train(self, steps: range) -> None:
        run, total = self._backend.run, None
        for slot in SOURCES:
            refs = {"weights": self._shared, **({"own": self._own[slot]} if self._own[slot] else {})}
            trained, said = run("train", "", refs, {**self._numbers, "slot": slot, "first_step": steps.start, "steps": len(steps)})
            self._own[slot] = trained["own"]
            total = run("accumulate", "", {"sum": total, "add": trained["weights"]}, {"n": said["examples"]})[0]["sum"]
        self._shared = run("mean", "", {"sum": total}, {})[0]["weights"]

    def rate(self) -> ViewRating:
        return rate_each(self._backend, [(own, self._shared) for own in self._own])


class OneModel:
    """One model, trained on the images of all sources: each step takes a batch of each."""

    def __init__(self, backend: TorchBackend) -> None:
        self._backend = backend
        self._samples = {f"samples{slot}": backend.run("samples", "", {}, {"slot": slot})[0]["samples"] for slot in SOURCES}
        self._model = backend.run("init", "", {}, {})[0]

    def train(self, steps: range) -> None:
        numbers = {"round": steps.start // len(steps) + 1, "steps": len(steps)}
        self._model = self._backend.run("train_union", "", {**self._model, **self._samples}, numbers)[0]

    def rate(self) -> ViewRating:
        return rate_each(self._backend, [(self._model["weights"],)] * len(SOURCES))


LEARNERS: Final[dict[str, Callable[[TorchBackend], Learner]]] = {
    "centralized": OneModel,
    "fedavg": SeparateModels,
    "fpl": JointModel,
    "split": JointModel,
}


def rate_each(backend: TorchBackend, models: Sequence[tuple[Any, ...]]) -> ViewRating:
    """models: slot -> its weights, as in Models.load."""
    module, loss, alone = backend.models.module().eval(), 0.0, []
    chances: list[Tensor] = []
    for slot, weights in enumerate(models):
        backend.models.load(module, *weights)
        rows = backend.rows.held(slot)
        with torch.no_grad():
            outputs = torch.cat([module(rows.take(slice(first, first + MOST_ROWS))[0]) for first in range(0, len(rows), MOST_ROWS)])
        loss += float(cross_entropy(outputs, rows.y)) / len(models)
        alone.append(_accuracy(outputs, rows.y))
        chances.append(outputs.softmax(1))
    return ViewRating(loss, _accuracy(torch.stack(chances).mean(0), rows.y), tuple(alone))


def _accuracy(outputs: Tensor, y: Tensor) -> float:
    return float((outputs.argmax(1) == y).double().mean())


def _fast(weights: Weights) -> Weights:
    """The same with convolutions in the memory format in which a CPU computes them faster."""
    return Weights({name: tensor.to(memory_format=torch.channels_last) if tensor.dim() == 4 else tensor for name, tensor in weights.items()})


def opened(setup: FiveSources, arm: str, seed: int) -> TorchBackend:
    backend = torch_ops(setup.job(arm, seed), len(SOURCES))
    backend.models.module().to(memory_format=torch.channels_last)
    return backend


def learner(setup: FiveSources, arm: str, seed: int) -> Learner:
    return LEARNERS[ARMS[arm]["name"]](opened(setup, arm, seed))


def learn(setup: FiveSources, arm: str, seed: int) -> LearningCurve:
    """Train until the lowest validation loss is `patience` epochs past, or to the last epoch."""
    model, ratings = learner(setup, arm, seed), []
    for epoch in range(setup.epochs):
        model.train(range(epoch * setup.steps, (epoch + 1) * setup.steps))
        ratings.append(model.rate())
        if LearningCurve(tuple(ratings)).epochs <= epoch + 1 - setup.patience:
            break
    return LearningCurve(tuple(ratings))
