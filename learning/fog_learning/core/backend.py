"""The backend of one job on one node: runs ops on values, keeps them as bytes, and says before the start what is in the way.

A machine names refs and numbers; the host hands their values to a Backend and stores the outputs:

    outputs, numbers = backend.run("train", task, {"weights": …}, {"round": 3, "steps": 20, "slot": 1})

Values are opaque above the backend. An op leaves its inputs unchanged, unless the docstring of its function says `in place`.
Ops run one at a time per backend, apart from those of a RunOpOnMessage with `aside`. This module imports no torch.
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
"""(outputs by name, numbers by name) of an op."""

BACKENDS: Final = {
    "torch": ("fog_learning.training.backends.torch", "TorchBackend"),
    "plain": ("fog_learning.training.backends.numpy", "PlainBackend"),
    "learner": ("fog_learning.training.backends.learner", "LearnerBackend"),
    "onnx": ("fog_learning.serving.runtime.onnx_backend", "OnnxBackend"),
    "exports": ("fog_learning.serving.export.backend", "ExportBackend"),
    "standin_sessions": ("fog_sim.standins.sessions", "StandinSessions"),
    "standin": ("fog_sim.standins.integers", "StandinBackend"),
    "shares": ("fog_sim.standins.shares", "SharesBackend"),
}
"""Name -> (module, class). A module is imported when its backend is opened."""


class OpRunner(Protocol):
    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        """One op. OpError or another FogError, for a person, if the op fails."""
        ...


class Backend(OpRunner, Protocol):
    """One job's ops on one node, or on all nodes of a simulated fleet."""

    @property
    def classes(self) -> ClassSet | None:
        """Meaning of the labels of this node's data; None before the preflight, and where no data is needed."""
        ...

    @property
    def examples(self) -> ExampleSummary | None:
        """Form and numbers of this node's data, as far as the coordinator may know them; None as for `classes`."""
        ...

    @property
    def blocks(self) -> tuple[BlockReport, ...]:
        """Blocks of a user's own module; () before the preflight, and for models of the zoo."""
        ...

    @property
    def weights(self) -> str:
        """Digest of the file that `model.weights` names; '' before the preflight, and for a job that draws its first weights."""
        ...

    @property
    def layout(self) -> str:
        """Digest of names, types and shapes of the model's tensors; '' before the preflight, and for values that are no tensors."""
        ...

    def preflight(self) -> list[str]:
        """Problems that keep the job from running on this node, each as a sentence for a person; [] if there are none."""
        ...

    def speed(self) -> NodeSpeed | None:
        """Measured in about 50 ms; None for a backend whose ops stand for the real ones."""
        ...

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        """Tasks of this node that own data, by name, with their slots; roster_size: slots of the whole job; inputs: of the job, once it begins."""
        ...

    def encode(self, value: Any) -> bytes | bytearray | memoryview:
        """A value as bytes."""
        ...

    def decode(self, content: Any) -> Any:
        """The value in a bytes-like `content`. WireError if the bytes are malformed."""
        ...


class BackendDefaults:
    """The part of a Backend that has nothing to check, measure or report. A subclass adds `run`, `encode` and `decode`."""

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
    """The backend of that name (BACKENDS). options: as its class takes them. KeyError for an unknown name, ConfigError without its library."""
    module, class_name = BACKENDS[name]
    try:
        backend: Backend = getattr(import_module(module), class_name)(job, slots, roster_size, **options)
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"{error.name} is not installed on this node, and its tasks need it; install it, or choose other nodes"
        ) from None
    return backend
