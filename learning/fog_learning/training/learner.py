"""The interface for a user's own training code.

The user subclasses `Learner`, and each node of a job builds one instance for its slot. This module imports only numpy
and the standard library, because it also runs in the user's environment.
"""

from __future__ import annotations

import hashlib
import re
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_learning.training.captured import CAPTURED_DATASET_NAME, read_captured

Arrays = dict[str, np.ndarray[Any, Any]]
"""Numpy arrays by name."""


def _slot_folders(path: Path) -> list[str]:
    """Return the names of a folder's `slot-K` subfolders, in order.

    The list is empty if the folder also holds data directly, because slots without a subfolder then use that data.
    Hidden files, a README, a licence and the subfolder `central` (for central evaluation) do not count as data.
    """
    try:
        names = [
            entry.name
            for entry in path.iterdir()
            if not re.match(r"\.|central$|readme|licen[cs]e", entry.name, re.IGNORECASE)
        ]
    except OSError:
        return []
    if not all(re.fullmatch(r"slot-\d+", name) for name in names):
        return []
    return sorted(names, key=lambda name: (len(name), name))


@dataclass(frozen=True)
class Context:
    """Where a Learner runs. `Context()` is enough to try a Learner by hand."""

    slot: int = 0
    """This node's number among the job's nodes with data, counted from 0."""
    slots: int = 1
    """The number of nodes with data in the job."""
    seed: int = 0
    """The job's seed, which is the same on all nodes."""
    device: str = "cpu"
    """The device to compute on, `cpu` or `cuda`."""
    central: bool = False
    """True if this instance evaluates for the whole job (`evaluation.where: central`) and does not train.

    Its `slot` is then 0.
    """
    datasets: Mapping[str, str] = field(default_factory=dict)
    """The paths of data sets by name, from `datasets` in the configuration of the agent."""
    weight_files: Mapping[str, str] = field(default_factory=dict)
    """The paths of weights by name, from `weights` in the agent's configuration and the job's `learner.weights`."""
    data_folder: str = ""
    """The value of `$FOGLEARN_DATA` on this node."""
    asked: set[str] = field(default_factory=set, compare=False, repr=False)
    """The names that `data` was called with.

    With differential privacy (`privacy.dp`), the node charges the job to the privacy budgets of these data sets.
    """

    def data(self, name: str) -> Path:
        """Find a data set on this node: in the agent's `datasets:`, else in $FOGLEARN_DATA/NAME.

        If that is a folder with a subfolder `slot-K` for this slot, the subfolder is returned, so one machine can hold
        the data of many simulated nodes. Central evaluation prefers a subfolder `central`.

        Raises:
            ConfigError: The node has no such data set, or it consists of subfolders for other slots only.
        """
        path = self._find("data set", name, "datasets", self.datasets, (name,))
        self.asked.add(name)
        subfolder_names = ("central", "slot-0") if self.central else (f"slot-{self.slot}",)
        for subfolder_name in subfolder_names:
            if (path / subfolder_name).is_dir():
                return path / subfolder_name
        if other_slot_folders := _slot_folders(path):
            consumer = "central evaluation" if self.central else f"slot {self.slot}"
            if len(other_slot_folders) > 4:
                other_slot_folders = [*other_slot_folders[:2], "…", other_slot_folders[-1]]
            listing = ", ".join(other_slot_folders)
            raise ConfigError(
                public(
                    f"data set {name} has no subfolder {subfolder_names[0]} for {consumer}: "
                    f"{path} holds only {listing}; a job on {self.slots} node(s) needs one for each slot from slot-0 "
                    "on, so add the missing ones or use fewer nodes"
                )
            )
        return path

    def captured(self) -> tuple[np.ndarray[Any, Any], ...]:
        """Return the labelled examples that this node has captured while it served the model.

        They exist in the retraining jobs that `fogctl loop` starts. Train on them together with your old ones.

        Returns:
            One array for each input of the served model, then the numbers of the classes: usually `(x, y)`. It is `()`
                if there are none.
        """
        if self.central or CAPTURED_DATASET_NAME not in self.datasets:
            return ()
        # The inputs are stored compactly, and `widen` casts them back to the dtypes that the model takes.
        inputs, y = read_captured(self.datasets[CAPTURED_DATASET_NAME], widen=True)
        return (*inputs, y) if len(y) else ()

    def weights(self, name: str) -> Path:
        """Find pretrained weights on this node.

        They are looked up in `learner.weights`, in the agent's `weights:`, else in $FOGLEARN_DATA/NAME[.safetensors].

        Raises:
            ConfigError: The node has no such weights.
        """
        return self._find("weights", name, "weights", self.weight_files, (f"{name}.safetensors", name))

    def _find(self, kind: str, name: str, key: str, paths: Mapping[str, str], files: tuple[str, ...]) -> Path:
        if name in paths:
            candidates = [Path(paths[name])]
        else:
            candidates = [Path(self.data_folder) / file for file in files if self.data_folder]
        if found := next((path for path in map(Path.expanduser, candidates) if path.exists()), None):
            return found
        where = f" in {', '.join(map(str, candidates))}" if candidates else ""
        hint = (
            f"name the place under `{key}:` in the agent's configuration, "
            "or set $FOGLEARN_DATA before you start the agent, demo or simulation"
        )
        raise ConfigError(public(f"{kind} {name} not found{where}; {hint}"))


@dataclass
class Round:
    """One call of `Learner.train`."""

    number: int = 1
    """The round's number, counted from 1.

    With asynchronous rounds, or if clusters of nodes run rounds of their own (the job's key `period`), it counts how
    often this node has trained, and may exceed `total`.
    """
    total: int = 1
    """The number of rounds in the job, `train.rounds`."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """The values in the job's `learner.config`.

    If the job has a Strategy (your own aggregation at the server), the values from its `configure` override them.
    """
    state: Arrays = field(default_factory=dict)
    """Arrays that stay on this node and are checkpointed, such as optimiser state.

    Change the dict in place, and the next round receives it.
    """
    seed: int = 0
    """A seed that depends on the job's seed, the slot and the round.

    `random`, numpy and torch are already seeded with it. Use it for your own generators. With `privacy.secret_seeds`,
    or once Opacus is loaded, all of them are secret and differ in each call.
    """
    trial: bool = False
    """True during the dry run with which a node checks the code before the job starts. Its result is discarded.

    Train as little as you like then, and set `fraction`.
    """
    fraction: float = 1.0
    """Set this in a dry run to the fraction of a full round that you ran.

    The job estimates the time of a round from it.
    """
    extras: Arrays = field(default_factory=dict)
    """Arrays that the job's Strategy sends beside the weights.

    Replace them by arrays of the same shapes and dtypes to send something back.
    """
    batch_share: float = 1.0
    """The share of its usual batch size that this node should train on. It is below 1 on a slow node.

    Take the same number of steps, each on that share of the examples. The update still counts in full.
    """


class Learner(ABC):
    """The training code of a node. The job builds it as `Factory(context, **arguments)`.

    `random`, numpy and torch are seeded before each call. A round can be repeated after a crash, so its result should
    depend only on `weights` and `round`: keep in `round.state` whatever must outlive it.
    """

    def __init__(self, context: Context) -> None:
        self.context = context

    @abstractmethod
    def num_examples(self) -> int:
        """Return the number of this node's training examples, which is its weight in the average."""

    @abstractmethod
    def initial_weights(self) -> Arrays:
        """Return the arrays that the nodes share, before any training.

        Their names, shapes and dtypes hold for the whole job.
        """

    @abstractmethod
    def train(self, weights: Arrays, round: Round) -> tuple[Arrays, dict[str, float]]:
        """Train for one round from `weights`, and return the new weights and metrics.

        The metric `loss` is shown as the training loss.
        """

    def evaluate(self, weights: Arrays) -> tuple[int, dict[str, float]]:
        """Return the number of held-out examples, and metrics of `weights` on them.

        A metric is a mean over the examples. Wrap it in `foglearn.Count` if it should be summed over the nodes instead.
        """
        raise NotImplementedError(
            f"{type(self).__name__} has no method evaluate; write one, or set `evaluation: {{where: none}}`"
        )

    def restore(self, state: Arrays) -> None:  # noqa: B027
        """Take this node's `round.state` before `evaluate`.

        Override this if evaluation needs the state, as it does with layers that stay on the node.
        """

    def buffers(self) -> Collection[str]:
        """Return the names of shared arrays that no optimiser trains, such as running statistics.

        They are averaged, but never compressed.
        """
        return ()

    def min_batch_share(self) -> float:
        """Return the smallest `round.batch_share` that the coordinator may choose for a slow node.

        Override this if `train` follows the share. With 1, the job waits for slow nodes.
        """
        return 1.0

    def base_digest(self) -> str:
        """Return a digest of the frozen weights that are not shared. A job starts only if all nodes agree on it."""
        return ""

    def module(self, weights: Arrays) -> Any:
        """Return the whole model as a `torch.nn.Module` with these weights, or None if there is none.

        It is used to load the job's result, and to export it to ONNX.
        """
        return None

    def example_input(self) -> Any:
        """Return one batch of inputs for `module`, for export; None if there is none."""
        return None


def describe(learner: Learner, weights: Arrays) -> tuple[Arrays, dict[str, Any]]:
    """Report the digest of the Learner's frozen weights as `base`, and whether it overrides `module` as `has_module`.

    It is called in the Learner's process by `call_function`, whose functions all take and return arrays. This one needs
    and returns none.
    """
    return {}, {
        "base": str(learner.base_digest()),
        "has_module": getattr(learner.module, "__func__", None) is not Learner.module,
    }


def declarations_digest(learner: Learner) -> str:
    """Return a digest of the Learner's `classes`, `features`, `image`, `sound` and `boxes`, or '' if it declares none.

    These optional attributes describe the model's inputs and outputs for its export to ONNX.
    """
    # Read __dict__ directly, because a property might load data.
    attributes = getattr(learner, "__dict__", {})
    declared = [_as_declaration(attributes.get(key)) for key in ("classes", "features", "image", "sound")]
    if boxes := boxes_declaration(attributes.get("boxes")):
        declared.append(boxes)
    return hashlib.sha256(repr(declared).encode()).hexdigest()[:16] if any(declared) else ""


BOX_FORMS = ("yolo", "yolov5", "rows", "lists", "detr")
"""The values of `fog_common.wire.data.boxes.Form`, whose module a Learner's process must not need."""


def boxes_declaration(value: Any) -> dict[str, Any] | None:
    """Return the keys of a Learner's attribute `boxes`, or None if it names no form, as when it holds the labels."""
    if isinstance(value, str):
        return {"form": value} if value in BOX_FORMS else None
    return dict(value) if isinstance(value, Mapping) and "form" in value else None


def _as_declaration(value: Any) -> Any:
    """Return the value if it is a declaration for export, and otherwise None.

    A Learner may use the same attribute names for something else, such as its examples or its node's class indices.
    """
    if isinstance(value, dict):
        return None if any(hasattr(item, "shape") for item in value.values()) else value
    if (
        isinstance(value, list | tuple | np.ndarray)
        and getattr(value, "ndim", 1) == 1
        and all(isinstance(item, str) for item in value)
    ):
        return [*map(str, value)]
    return None


def full_model(learner: Learner, weights: Arrays) -> Any:
    """Call `Learner.module` with a job's final weights, in the order of `initial_weights`.

    Raises:
        ConfigError: The Learner shares other arrays.
    """
    expected_shapes = {name: tuple(np.shape(array)) for name, array in learner.initial_weights().items()}
    result_shapes = {name: array.shape for name, array in weights.items()}
    all_names = sorted(expected_shapes.keys() | result_shapes.keys())
    mismatched_name = next((name for name in all_names if expected_shapes.get(name) != result_shapes.get(name)), None)
    if mismatched_name:
        raise ConfigError(
            f"the result does not fit this version of {type(learner).__name__}: "
            f"{mismatched_name} is {result_shapes.get(mismatched_name, 'missing')} in the result, "
            f"and {expected_shapes.get(mismatched_name, 'missing')} in initial_weights; "
            "use the code with which the job ran"
        )
    return learner.module({name: weights[name] for name in expected_shapes})
