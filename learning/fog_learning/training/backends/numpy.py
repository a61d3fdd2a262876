"""The numpy backend, with which a worker that only aggregates models can start without importing torch (ADR 25).

Each op names its engine, the library that computes it. This backend runs the ops of the engine `plain` (numpy) itself,
and opens the backend of another engine only when an op first needs it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
from msgspec import UnsetType

from fog_common.disclosure import join_problems, problem_of, public, wrap_problem
from fog_common.errors import ConfigError, FogError, OpError
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.tensors import Buffer
from fog_learning.core.array_backend import ArrayBackendDefaults
from fog_learning.core.arrays import TYPE_NAMES, Arrays
from fog_learning.core.backend import Backend, OpResult, open_backend
from fog_learning.core.model_card import shared_layout
from fog_learning.core.op import Engine
from fog_learning.core.registry import method_of
from fog_learning.data import NoData
from fog_learning.data.loading import load_dataset
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec, Shape, is_custom_model, model_name
from fog_learning.models.groups import MODEL_GROUP_PARAM
from fog_learning.models.initial_weights import fill_initial_weights
from fog_learning.training.backends.base_weights import StoredWeights, load_weights, merge_stored_weights
from fog_learning.training.backends.frozen import NO_FROZEN_BASE, drop_tensors, frozen_base, may_have_frozen_base
from fog_learning.training.backends.model_outline import (
    SET_SHAPE_HINT,
    encoded_spec,
    job_dataset,
    method_problems,
    model_spec,
)
from fog_learning.training.backends.pretrained_rows import wrap_reader_for_pretrained
from fog_learning.training.backends.unfreezing import run_aligned
from fog_learning.validation.job_reader import missing_shape_reason


class PlainBackend(ArrayBackendDefaults):
    """Runs plain ops with numpy, and forwards all others to engines that it opens on demand.

    It takes the arguments of TorchBackend and passes them on to those engines, which must accept Arrays as inputs.
    `slots` gives each local task its slot, and `roster_size` is the number of slots in the job. If an engine cannot run
    on this node, `on_unfit` is called with the reason before the op fails.
    """

    def __init__(
        self,
        job: JobFile,
        slots: Mapping[str, int],
        roster_size: int,
        on_unfit: Callable[[str], None] = lambda reason: None,
        **options: Any,
    ) -> None:
        self.job = job
        self._method = method_of(job)
        self._options = options
        self._on_unfit = on_unfit
        self._env: Mapping[str, str] = options.get("env", os.environ)
        self.allow_models: Sequence[str] = options.get("allow_models", ())
        self._assignment: tuple[dict[str, int], int, Inputs | None] = (
            dict(slots),
            roster_size,
            options.get("inherited"),
        )
        """The latest arguments of `assign`. The inputs begin as `inherited`: those of the model to retrain, if any."""
        self._engines: dict[Engine, tuple[Backend, object]] = {}
        """Each open engine with the assignment that it last received. Only the thread that runs ops changes this."""
        self._frozen_base = NO_FROZEN_BASE
        """The tensors that training does not change. Every node has them, so they need not be sent."""

    @property
    def knows_model(self) -> bool:
        """Whether the model's tensors are known without torch.

        For a user's own torch module, `model.weights` must name a file that the command `fogctl architectures init` has
        written. Raises ConfigError if that file is missing.
        """
        # Only such a file lists the `untrained` tensors, which no optimiser changes.
        return not is_custom_model(self.job.model) or (
            self._stored_weights is not None and self._stored_weights.untrained is not None
        )

    # -- Backend ---------------------------------------------------------------------------

    def preflight(self) -> list[str]:
        """Return the reasons why the job cannot start here."""
        try:
            if problem := missing_shape_reason(self.job):
                return [public(problem)]
            return [public(text) for text in self._check_model()]
        except NoData as error:
            return [wrap_problem("", problem_of(error), f"; {SET_SHAPE_HINT}")]
        except FogError as error:
            return [problem_of(error, reads_rows=False)]

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self._assignment = (dict(slots), roster_size, inputs or self._job_inputs)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        """Run an op with numpy if possible, and otherwise on its engine.

        Once torch is open it also runs the plain ops, since their inputs may be its tensors. If a group of nodes has a
        different model from the job's, ops on that model always need torch.
        """
        op_spec = self._method.op(op)
        if op_spec.engine == "plain" and "torch" not in self._engines and MODEL_GROUP_PARAM not in params:
            base = self._frozen_base if self._frozen_base.omitted_names(self._job_inputs) else NO_FROZEN_BASE
            # Training may have unfrozen some tensors of the base. `run_aligned` first gives all inputs the same ones.
            return run_aligned(self, base, op_spec, task, inputs, params)
        engine_name: Engine = "torch" if op_spec.engine == "plain" else op_spec.engine
        return self._engine(engine_name).run(op, task, inputs, params)

    def encode(self, value: Any) -> bytes | bytearray | memoryview:
        if isinstance(value, Arrays):
            return value.encode()
        torch_backend, _ = self._engines["torch"]
        return torch_backend.encode(value)

    # -- the frozen base -------------------------------------------------------------------

    @property
    def frozen(self) -> str | UnsetType:
        """The digest of the frozen base, or UNSET if there is none."""
        return self._frozen_base.digest

    def complete(self, content: Buffer) -> bytearray | memoryview | None:
        """Add the frozen base to serialised weights. Return None if they lack nothing."""
        return self._frozen_base.complete(content)

    # -- ArrayBackend ----------------------------------------------------------------------

    @property
    def untrained_tensors(self) -> frozenset[str]:
        return (self._stored_weights and self._stored_weights.untrained) or frozenset()

    @property
    def outputs(self) -> int:
        return self._spec.classes

    def initial_arrays(self) -> Arrays:
        return drop_tensors(self._build_initial_weights(), self._frozen_base.omitted_names(self._job_inputs))

    def _build_initial_weights(self) -> Arrays:
        """Build the full model's initial weights. They are not cached, since a job asks for them once."""
        stored = self._stored_weights
        custom_arrays = stored.arrays if stored is not None and is_custom_model(self.job.model) else None
        if custom_arrays is None:
            shapes = self._encoded_spec.parameter_shapes()
        else:
            shapes = {name: array.shape for name, array in custom_arrays.items()}
        state = Arrays.packed({name: (self.dtype_of(name), shape) for name, shape in shapes.items()})
        if custom_arrays is None:  # otherwise the file has every tensor
            fill_initial_weights(self._encoded_spec, lambda name, _: state[name], seed=self.job.seed)
        if stored is None:
            return state
        return merge_stored_weights(self.job.model["weights"], stored, state, self._model_name, self.untrained_tensors)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        if self._stored_weights is not None and is_custom_model(self.job.model):
            custom_array = self._stored_weights.arrays.get(name)
            if custom_array is not None and custom_array.dtype.kind != "f":
                return np.dtype(custom_array.dtype)
        return np.dtype(self.job.train.dtype)

    def count_rows(self, slot: int) -> int:
        _, metrics = self._engine("torch").run("init", "", {}, {"slot": slot})
        return int(metrics["examples"])

    # -- private ---------------------------------------------------------------------------

    @property
    def _job_inputs(self) -> Inputs | None:
        """The shape, scaling and classes of the examples, on which all nodes agree when the job begins."""
        _, _, inputs = self._assignment
        return inputs

    @property
    def _model_name(self) -> str:
        return model_name(self.job.model)

    @cached_property
    def _spec(self) -> ModelSpec:
        return model_spec(self.job, self._shape_of_slot, None)

    @property
    def _encoded_spec(self) -> ModelSpec:
        """The architecture for a table's encoded columns (one-hot, say), which may be wider than the raw row."""
        return encoded_spec(self.job, self._spec, self._job_inputs)

    @cached_property
    def _stored_weights(self) -> StoredWeights | None:
        name = self.job.model.get("weights")
        return load_weights(name, self._options.get("weights") or {}, self._env) if name else None

    def _shape_of_slot(self, slot: int) -> tuple[Shape, int]:
        data = self.job.data
        read = wrap_reader_for_pretrained(
            pretrained_of(self.job.model), self._options.get("weights") or {}, load_dataset
        )
        dataset = job_dataset(self.job, read, self._options.get("paths") or {}, self._env, data.for_slot(slot))
        return data.view(slot).shape(dataset.input_shape), dataset.classes

    def _check_model(self) -> list[str]:
        """Return the model's problems, and record its frozen base and two digests.

        `weights` is the digest of the weights file, and `layout` that of the tensors' names, types and shapes.
        """
        if not self.knows_model:
            return [
                (
                    f"model {self._model_name} cannot be built here without torch; "
                    "install it, or name a file of `fogctl architectures init` in model.weights"
                )
            ]
        stored = self._stored_weights
        self.weights = "" if stored is None else stored.digest
        if stored is not None and stored.frozen and may_have_frozen_base(self.job):
            self._frozen_base = frozen_base(
                self.job, self._build_initial_weights(), stored.frozen & self.untrained_tensors & stored.arrays.keys()
            )
        # If no task of the method is `light` (able to run without torch), this worker only passes checkpoints on
        # to other nodes.
        if not any(role.light for role in self._method.roles):
            return []
        if stored is None:
            shapes = self._spec.parameter_shapes()
        else:
            shapes = {name: array.shape for name, array in self._build_initial_weights().items()}
        # The workers with torch check a model that is split across nodes (`segments`), and a job whose result has other
        # tensors than the model (`op.result`).
        if self._method.segments is not None or any(op.result for op in self._method.ops):
            return []
        self.layout = shared_layout(
            self.job, {name: (TYPE_NAMES[self.dtype_of(name)], shape) for name, shape in shapes.items()}
        )
        return method_problems(self.job, self._model_name, shapes)

    def _engine(self, name: Engine) -> Backend:
        """Return that engine's backend, updated to the latest assignment. Raises OpError if it cannot run here."""
        assignment = self._assignment
        engine, known_assignment = self._engines.get(name) or (self._open_engine(name), None)
        if known_assignment is not assignment:
            engine.assign(*assignment)
            self._engines[name] = engine, assignment
        return engine

    def _open_engine(self, name: Engine) -> Backend:
        slots, roster_size, _ = self._assignment
        try:
            engine = open_backend(name, self.job, slots, roster_size, **self._options)
            reason = join_problems(engine.preflight())
        except ConfigError as error:
            reason = problem_of(error, reads_rows=False)
        if reason:
            self._on_unfit(reason)
            raise OpError(reason)
        return engine
