"""The interface of a backend, which does the tensor work of one job on one node.

A backend runs ops, converts their values to and from bytes, and checks before the start whether the job can run. A
task's state machine only names an op, references to its inputs, and scalar params. The runtime passes the values to the
backend and stores the outputs:

    outputs, metrics = backend.run("train", task, {"weights": …}, {"round": 3, "steps": 20, "slot": 1})

Values are opaque outside the backend. An op leaves its inputs unchanged, unless the docstring of its function says `in
place`. A backend runs one op at a time, except for those that are requested with `RunOpWithArgument.concurrent`. This
module does not import torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any, Final, Protocol

from fog_common.errors import ConfigError
from fog_common.telemetry.node_speed import NodeSpeed
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_learning.job.sections import JobFile

OpResult = tuple[dict[str, Any], dict[str, float]]
"""What an op returns: its outputs by name, and its metrics by name."""

BACKENDS: Final = {
    "torch": ("fog_learning.training.backends.torch", "TorchBackend"),
    "plain": ("fog_learning.training.backends.numpy", "PlainBackend"),
    "learner": ("fog_learning.training.backends.learner", "LearnerBackend"),
    "sums": ("fog_learning.training.backends.sums", "SumsBackend"),
    "photo_baseline": ("fog_learning.training.backends.baseline.photos", "PhotoBaselineBackend"),
    "baseline": ("fog_learning.training.backends.baseline.readings", "BaselineBackend"),
    "photo_baseline_refit": ("fog_learning.training.backends.baseline.photo_refit", "PhotoRefitBackend"),
    "baseline_refit": ("fog_learning.training.backends.baseline.refit", "RefitBackend"),
    "detector": ("fog_learning.training.backends.detector", "DetectorBackend"),
    "onnx_front": ("fog_learning.training.backends.onnx_front", "OnnxFrontBackend"),
    "onnx": ("fog_learning.serving.runtime.onnx_backend", "OnnxBackend"),
    "exports": ("fog_learning.serving.export.backend", "ExportBackend"),
    "standin": ("fog_testkit.standins.opening", "open_standin"),
}
"""The module and class of each backend. A module is imported only when its backend is opened.

`plain` needs only numpy, `learner` runs a user's own training code, `sums` fits `ridge` and `kmeans`, and
`baseline` and `detector` train those models. `onnx_front` runs a frozen front, `onnx` serves models, and `exports`
converts them to ONNX. `standin` imitates ops for tests, and only a checkout has it.
"""


class OpRunner(Protocol):
    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        """Run one op. If it fails, raise OpError or another FogError with a message for the user."""
        ...


class Backend(OpRunner, Protocol):
    """Runs one job's ops on one node, or on all nodes of a simulated fleet.

    Most properties are filled in by the preflight.
    """

    @property
    def classes(self) -> ClassSet | None:
        """The classes of this node's data. It is None before the preflight, and if no data is needed."""
        ...

    @property
    def examples(self) -> ExampleSummary | None:
        """The shape and statistics of this node's data that the coordinator may know. None when `classes` is."""
        ...

    @property
    def blocks(self) -> tuple[BlockReport, ...]:
        """The blocks of a user's own model. Empty before the preflight, and for built-in models."""
        ...

    @property
    def weights(self) -> str:
        """The digest of the file of initial weights that the job names in `model.weights`.

        It is empty before the preflight, and for random initial weights.
        """
        ...

    @property
    def layout(self) -> str:
        """The digest of the names, types and shapes of the model's tensors.

        It is empty before the preflight, and if the values are not tensors.
        """
        ...

    def preflight(self) -> list[str]:
        """Return a sentence for each problem that keeps the job from running on this node."""
        ...

    def speed(self) -> NodeSpeed | None:
        """Measure the node's speed, which takes about 50 ms. A backend that only imitates ops returns None."""
        ...

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        """Set which of this node's tasks hold data.

        Args:
            slots: The slot of each of these tasks, by task name.
            roster_size: The number of slots in the whole job.
            inputs: The shape, scaling and classes of the examples, which all nodes agree on once the job begins.
        """
        ...

    def encode(self, value: Any) -> bytes | bytearray | memoryview:
        """Serialise a value."""
        ...

    def decode(self, content: Any) -> Any:
        """Deserialise a value from a bytes-like object. Raise WireError if the bytes are malformed."""
        ...


class BackendDefaults:
    """A base for backends with nothing to check, measure or report. A subclass adds `run`, `encode` and `decode`."""

    classes: ClassSet | None = None
    examples: ExampleSummary | None = None
    blocks: tuple[BlockReport, ...] = ()
    weights = layout = ""

    def preflight(self) -> list[str]:
        return []

    def speed(self) -> NodeSpeed | None:
        return None

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        return None


def open_backend(name: str, job: JobFile, slots: Mapping[str, int], roster_size: int, **options: Any) -> Backend:
    """Import and create one of BACKENDS, passing `options` to its class. `Backend.assign` explains the slots.

    Raises:
        KeyError: The name is unknown.
        ConfigError: A library that the backend needs is not installed.
    """
    module, class_name = BACKENDS[name]
    try:
        backend: Backend = getattr(import_module(module), class_name)(job, slots, roster_size, **options)
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"{error.name} is not installed on this node, and its tasks need it; install it, or choose other nodes"
        ) from None
    return backend
