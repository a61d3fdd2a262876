"""The backend that trains: ops on tensors, with the model and the rows of one job on one node."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec import UnsetType
from msgspec.structs import replace

from fog_common.errors import OpError
from fog_common.telemetry.node_speed import Speed
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.inputs import ExampleSet, Inputs
from fog_common.wire.tensors import Buffer
from fog_learning.core.arrays import ARRAY_TYPES, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments, function_of
from fog_learning.core.registry import method_of, plan_of
from fog_learning.core.torch_weights import NAMES, Weights, as_arrays, as_weights, decode, encode
from fog_learning.data.loading import load_dataset
from fog_learning.data.private_sets import in_hash_order, without_holdout
from fog_learning.job.pretrained import is_pretrained, pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import GROUP, job_of
from fog_learning.training.backends.batches import Batches
from fog_learning.training.backends.captured_rows import captured_dataset, like_version, only_captured
from fog_learning.training.backends.datasets import NodeRows
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.frozen import NO_BASE, without
from fog_learning.training.backends.model_outline import ReadDataset, job_dataset
from fog_learning.training.backends.models import Models
from fog_learning.training.backends.preflight import Findings, inspect
from fog_learning.training.backends.pretrained_rows import reader_for
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.backends.unfreezing import run_aligned
from fog_learning.training.captured import CAPTURED
from fog_learning.training.losses import LOSSES

Operation = Callable[[TensorBackend, str, dict[str, Any], Arguments], OpResult]


class TorchBackend:
    """slots: task -> slot of the tasks here that own data; roster_size: slots of the whole job. paths: the agent's `datasets:`; weights:
    its `weights:`. allow_models: factories and modules that `model.import` may name here. device, threads: None = as the job says.
    evaluates: the job's central evaluation happens here (None: if no task here owns data). read: as load_dataset.
    groups: of the job's section `models` whose models the preflight tries, '' for the job's own; None: all.
    feature_cache: the file in which this node keeps the features of pretrained bases. inherited: the inputs of the version in `retrain`.
    Everything is a function of (job, seed, slot, step): equal on every run with one thread count on one kind of processor.
    """

    def __init__(
        self,
        job: JobFile,
        slots: Mapping[str, int],
        roster_size: int,
        paths: Mapping[str, str] | None = None,
        *,
        weights: Mapping[str, str] | None = None,
        allow_models: Sequence[str] = (),
        device: str | None = None,
        threads: int | None = None,
        env: Mapping[str, str] | None = None,
        evaluates: bool | None = None,
        read: ReadDataset = load_dataset,
        groups: Sequence[str] | None = None,
        feature_cache: Path | None = None,
        inherited: Inputs | None = None,
    ) -> None:
        torch.set_num_threads(threads or job.resources.threads)
        environment = os.environ if env is None else env
        self.job, self.slots, self.roster_size = job, dict(slots), roster_size
        self.loss = LOSSES[job.loss]
        self.allow_models, self._evaluates = allow_models, evaluates
        self._device = Device(job, device or "")
        read = reader_for(section := pretrained_of(job.model), weights or {}, read)
        captured = captured_dataset(job, paths[CAPTURED], inherited, weights or {}) if inherited and paths and CAPTURED in paths else None
        if job.retrain and not job.retrain.old_rows:
            read, captured = partial(only_captured, captured), None
        if job.evaluates_privately and job.data.local:
            read = partial(in_hash_order, job.seed, read)
        self._features_due = section is not None and section.train == "head"
        if section is not None and self._features_due:
            from fog_learning.training.backends.pretrained_features import FeatureExtractor

            extractor = FeatureExtractor(section, weights or {}, self._device, feature_cache)
            read, captured = partial(extractor.dataset, read), captured and extractor.dataset(partial(only_captured, captured))
        if job.privacy.dp and job.data.local and slots and not evaluates:
            read = partial(without_holdout, read)
        limited = partial(job_dataset, job, read, paths or {}, environment)
        if inherited is not None:
            limited = partial(like_version, inherited, limited)
        self.rows = NodeRows(job, roster_size, self._device, limited, withholds=not method_of(job).branches)
        self.batches = Batches(job, self._device, self.rows)
        self.models = Models(job, self._device, self.rows.shape, allow_models, weights, environment)
        self._models = {
            group: Models(job_of(job, group), self._device, self.rows.shape, allow_models, weights, environment) for group in job.models or ()
        }
        self._groups = sorted(groups or ("", *self._models))
        self._found = Findings()
        self._method = method_of(job)
        if inherited is not None:
            self.rows.use(inherited)
            self.models.widen(inherited)
            self.rows.main.captured = captured

    # -- Backend ---------------------------------------------------------------------------

    @property
    def classes(self) -> ClassSet | None:
        return self._found.classes

    @property
    def examples(self) -> ExampleSet | None:
        return self._found.examples

    @property
    def blocks(self) -> tuple[BlockReport, ...]:
        return self._found.blocks

    @property
    def weights(self) -> str:
        return self.models.digest

    @property
    def layout(self) -> str:
        return self._found.layout

    def preflight(self) -> list[str]:
        first, *others = self._groups
        self._found = inspect(self.of(first), self._device, self.slots.values(), self._evaluates, [self.of(group) for group in others])
        if self._found.blocks and is_pretrained(self.job.model):  # its weights never hold the frozen base
            sent = sum(tensor.numel() for tensor in self.models.first_weights().values())
            self._found.blocks = tuple(replace(block, frozen=max(0, block.parameters - sent)) for block in self._found.blocks)
        if first:
            self._found.layout = ""  # only the job's model can be the result
        return self._found.problems

    def speed(self) -> Speed:
        from fog_learning.training.backends.speed import measure

        return measure()

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        """Rows of slots that left are dropped."""
        if inputs is not None:
            self.rows.use(inputs)
            for models in (self.models, *self._models.values()):
                models.widen(inputs)
            self.models.use(inputs)
        if roster_size != self.roster_size:
            self.batches.forget()
        self.slots, self.roster_size = dict(slots), roster_size
        self.rows.assign(self.slots.values(), roster_size)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        """An op that the job's method names. A plain one works on the memory of the tensors; inputs may be Arrays, too.

        Values that are no dicts, the `argument` and the `result` pass as they are.
        """
        if self._features_due and op != "init":  # in the first round, so that no later one is slow and misses a deadline
            self._features_due = False
            self.rows.main.read_ahead()
        row, backend = self._method.op(op), self.of(numbers.get(GROUP, ""))
        inputs = {name: as_weights(value) if isinstance(value, Arrays) else value for name, value in inputs.items()}
        if row.engine != "plain":
            operation: Operation = function_of(row.function)
            return operation(backend, task, inputs, dict(numbers))
        arrays = {name: as_arrays(value) if isinstance(value, dict) and name != "argument" else value for name, value in inputs.items()}
        base = backend.models.base if backend.models.omitted else NO_BASE
        outputs, measured = run_aligned(backend, base, row, task, arrays, numbers)
        if op == "init":
            backend.models.release_first()
        for name, value in outputs.items():
            if isinstance(value, Arrays) and name != "result":
                outputs[name] = inputs[name] if value is arrays.get(name) else as_weights(value)
        return outputs, measured

    def encode(self, value: Weights) -> bytearray | memoryview:
        return encode(value)

    def decode(self, content: bytes | bytearray | memoryview) -> Weights:
        return decode(content)

    # -- PrivateBackend --------------------------------------------------------------------

    def poisson_schedule(self, slot: int) -> tuple[float, int]:
        rows, train = self.count_rows(slot), self.job.train
        return min(1.0, train.batch_size / rows), train.steps_for(rows, getattr(plan_of(self.job)[1], "local_steps", 1))

    def data_sets(self, slot: int) -> list[str]:
        return [self.job.data.name]

    # -- Completing ------------------------------------------------------------------------

    @property
    def frozen(self) -> str | UnsetType:
        return self._found.base.digest

    def complete(self, content: Buffer) -> bytearray | memoryview | None:
        return self._found.base.complete(content)

    # -- ArrayBackend ----------------------------------------------------------------------

    @property
    def untrained(self) -> frozenset[str]:
        return self.models.untrained

    @property
    def outputs(self) -> int:
        return self.models.spec.classes

    def first_arrays(self) -> Arrays:
        return without(as_arrays(self.models.first_weights()), self.models.omitted)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return ARRAY_TYPES[NAMES[self.models.dtype_of(name)]]

    def count_rows(self, slot: int) -> int:
        return len(self.rows.train(slot))

    # -- TensorBackend, beside models, rows, batches and loss ------------------------------

    @property
    def device(self) -> torch.device:
        return self._device.place

    @property
    def dtype(self) -> torch.dtype:
        return self._device.dtype

    def of(self, group: str) -> TorchBackend:
        """The same backend with the model of a group; '' for the job's."""
        if not group:
            return self
        if group not in self._models:
            raise OpError(f"the job has no group {group!r} in its section `models`")
        other = copy(self)
        other.job, other.models = job_of(self.job, group), self._models[group]
        return other

    def with_batches(self, size: int) -> TorchBackend:
        other = copy(self)
        other.job = replace(self.job, train=replace(self.job.train, batch_size=min(size, self.job.train.batch_size)))
        other.batches = Batches(other.job, self._device, self.rows)
        return other

    def slot_of(self, task: str, numbers: Arguments) -> int:
        slot = int(numbers.get("slot", self.slots.get(task, -1)))
        if slot < 0:
            raise OpError(f"task {task} owns no data slot; its state machine must pass `slot`")
        return slot
