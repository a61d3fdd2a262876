"""The backend of a light worker: averages, mixes and checks with numpy, and opens another engine when the first op needs it (ADR 25)."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
from msgspec import UnsetType

from fog_common.disclosure import framed, joined, problem_of, public
from fog_common.errors import ConfigError, FogError, OpError
from fog_common.telemetry.node_speed import Speed
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.tensors import Buffer
from fog_learning.core.arrays import TYPE_NAMES, Arrays
from fog_learning.core.backend import Backend, BackendDefaults, OpResult, open_backend
from fog_learning.core.model_card import shared_layout
from fog_learning.core.op import Engine
from fog_learning.core.registry import method_of
from fog_learning.data import NoData
from fog_learning.data.loading import load_dataset
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec, Shape, is_own, model_name
from fog_learning.models.groups import GROUP
from fog_learning.models.initial_weights import draw_weights
from fog_learning.training.backends.base_weights import StoredWeights, fitted, load_weights
from fog_learning.training.backends.frozen import NO_BASE, frozen_base, may_have_base, without
from fog_learning.training.backends.model_outline import SAY_SHAPE, encoded_spec, job_dataset, method_problems, model_spec
from fog_learning.training.backends.pretrained_rows import reader_for
from fog_learning.training.backends.unfreezing import run_aligned
from fog_learning.validation.job_reader import shape_unsaid


class PlainBackend(BackendDefaults):
    """Arguments as of TorchBackend; an engine that is opened later gets the same, and must take Arrays as inputs.

    on_unfit: is told why such an engine cannot run on this node, before the op fails.
    """

    def __init__(
        self, job: JobFile, slots: Mapping[str, int], roster_size: int, on_unfit: Callable[[str], None] = lambda why: None, **options: Any
    ) -> None:
        self.job, self._method, self._options, self._on_unfit = job, method_of(job), options, on_unfit
        self._env: Mapping[str, str] = options.get("env", os.environ)
        self.allow_models: Sequence[str] = options.get("allow_models", ())
        self._assigned: tuple[dict[str, int], int, Inputs | None] = (dict(slots), roster_size, options.get("inherited"))
        self._engines: dict[Engine, tuple[Backend, object]] = {}
        """Each with the assignment that it knows. Only the thread of the ops changes them."""
        self._base = NO_BASE

    @property
    def knows_model(self) -> bool:
        """False for a user's own module, unless `model.weights` names a file of `fogctl models init`. ConfigError if that file is missing."""
        return not is_own(self.job.model) or (self._stored is not None and self._stored.untrained is not None)

    # -- Backend ---------------------------------------------------------------------------

    def preflight(self) -> list[str]:
        try:
            return [public(lack)] if (lack := shape_unsaid(self.job)) else [public(text) for text in self._inspect()]
        except NoData as error:
            return [framed("", problem_of(error), f"; {SAY_SHAPE}")]
        except FogError as error:
            return [problem_of(error, reads_rows=False)]

    def speed(self) -> Speed:
        """Without figures of ops, because the standard op needs torch."""
        return Speed()

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self._assigned = (dict(slots), roster_size, inputs or self._assigned[2])

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        """Once torch is open it runs the plain ops too, since their inputs may be its tensors. Only torch knows the models of groups."""
        row = self._method.op(op)
        if row.engine == "plain" and "torch" not in self._engines and GROUP not in numbers:
            return run_aligned(self, self._base if self._base.omitted(self._assigned[2]) else NO_BASE, row, task, inputs, numbers)
        return self._engine("torch" if row.engine == "plain" else row.engine).run(op, task, inputs, numbers)

    def encode(self, value: Any) -> bytes | bytearray | memoryview:
        return value.encode() if isinstance(value, Arrays) else self._engines["torch"][0].encode(value)

    def decode(self, content: Any) -> Arrays:
        return Arrays.decode(content)

    # -- Completing ------------------------------------------------------------------------

    @property
    def frozen(self) -> str | UnsetType:
        return self._base.digest

    def complete(self, content: Buffer) -> bytearray | memoryview | None:
        return self._base.complete(content)

    # -- ArrayBackend ----------------------------------------------------------------------

    @property
    def untrained(self) -> frozenset[str]:
        return (self._stored and self._stored.untrained) or frozenset()

    @property
    def outputs(self) -> int:
        return self._spec.classes

    def first_arrays(self) -> Arrays:
        return without(self._first(), self._base.omitted(self._assigned[2]))

    def _first(self) -> Arrays:
        """Of the whole model. Made anew each time, since a job asks once."""
        stored = self._stored
        own = stored.arrays if stored is not None and is_own(self.job.model) else None
        shapes = self._encoded_spec.parameter_shapes() if own is None else {name: array.shape for name, array in own.items()}
        state = Arrays.packed({name: (self.dtype_of(name), shape) for name, shape in shapes.items()})
        if own is None:  # otherwise the file has every tensor
            draw_weights(self._encoded_spec, lambda name, _: state[name], seed=self.job.seed)
        return state if stored is None else fitted(self.job.model["weights"], stored, state, self._name, self.untrained)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        own = self._stored.arrays.get(name) if self._stored is not None and is_own(self.job.model) else None
        return np.dtype(self.job.train.dtype if own is None or own.dtype.kind == "f" else own.dtype)

    def count_rows(self, slot: int) -> int:
        return int(self._engine("torch").run("init", "", {}, {"slot": slot})[1]["examples"])

    # -- inside ----------------------------------------------------------------------------

    @property
    def _name(self) -> str:
        return model_name(self.job.model)

    @cached_property
    def _spec(self) -> ModelSpec:
        return model_spec(self.job, self._shape, None)

    @property
    def _encoded_spec(self) -> ModelSpec:
        return encoded_spec(self.job, self._spec, self._assigned[2])

    @cached_property
    def _stored(self) -> StoredWeights | None:
        name = self.job.model.get("weights")
        return load_weights(name, self._options.get("weights") or {}, self._env) if name else None

    def _shape(self, slot: int) -> tuple[Shape, int]:
        data = self.job.data
        read = reader_for(pretrained_of(self.job.model), self._options.get("weights") or {}, load_dataset)
        dataset = job_dataset(self.job, read, self._options.get("paths") or {}, self._env, data.of(slot))
        return data.view(slot).shape(dataset.input_shape), dataset.classes

    def _inspect(self) -> list[str]:
        if not self.knows_model:
            return [f"model {self._name} cannot be built here without torch; install it, or name a file of `fogctl models init` in model.weights"]
        self.weights = "" if self._stored is None else self._stored.digest
        if self._stored is not None and self._stored.frozen and may_have_base(self.job):
            self._base = frozen_base(self.job, self._first(), self._stored.frozen & self.untrained & self._stored.arrays.keys())
        if not any(role.light for role in self._method.roles):  # the node only hands Saves over
            return []
        shapes = self._spec.parameter_shapes() if self._stored is None else {name: array.shape for name, array in self._first().items()}
        if self._method.segments is not None or any(op.result for op in self._method.ops):  # the workers with torch know cuts and results
            return []
        self.layout = shared_layout(self.job, {name: (TYPE_NAMES[self.dtype_of(name)], shape) for name, shape in shapes.items()})
        return method_problems(self.job, self._name, shapes)

    def _engine(self, name: Engine) -> Backend:
        """The backend of that engine, with the newest assignment. OpError if it cannot run here."""
        assigned = self._assigned
        engine, known = self._engines.get(name) or (self._open(name), None)
        if known is not assigned:
            engine.assign(*assigned)
            self._engines[name] = engine, assigned
        return engine

    def _open(self, name: Engine) -> Backend:
        try:
            engine = open_backend(name, self.job, *self._assigned[:2], **self._options)
            why = joined(engine.preflight())
        except ConfigError as error:
            why = problem_of(error, reads_rows=False)
        if why:
            self._on_unfit(why)
            raise OpError(why)
        return engine
