"""The torch backend, which holds a job's model and a node's rows for the worker on that node."""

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

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_common.telemetry.node_speed import NodeSpeed
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_common.wire.tensors import Buffer
from fog_learning.core.arrays import ARRAY_TYPES, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import BATCH_SHARE_PARAM, Arguments, resolve_function
from fog_learning.core.registry import method_of, plan_of
from fog_learning.core.torch_weights import DTYPE_NAMES, Weights, as_arrays, as_weights, decode, encode
from fog_learning.data.loading import load_dataset
from fog_learning.data.private_sets import load_in_hash_order, load_without_holdout
from fog_learning.job.batch_rows import batch_rows, calm_lr
from fog_learning.job.pretrained import is_pretrained, pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import MODEL_GROUP_PARAM, job_for_group
from fog_learning.training.backends.batches import Batches
from fog_learning.training.backends.captured_rows import captured_dataset, read_captured_only, read_matching_version
from fog_learning.training.backends.data_checks import PreflightFindings
from fog_learning.training.backends.datasets import NodeRows
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.frozen import NO_FROZEN_BASE, drop_tensors
from fog_learning.training.backends.model_outline import ReadDataset, job_dataset
from fog_learning.training.backends.models import Models
from fog_learning.training.backends.preflight import run_preflight
from fog_learning.training.backends.pretrained_rows import wrap_reader_for_pretrained
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.backends.unfreezing import run_aligned
from fog_learning.training.captured import CAPTURED_DATASET_NAME
from fog_learning.training.losses import LOSSES

Operation = Callable[[TensorBackend, str, dict[str, Any], Arguments], OpResult]


class TorchBackend:
    """Runs the ops of one job on one node with torch.

    The worker calls `preflight` to check that the job can run, and `run` for each op. It calls `assign` whenever the
    node's slots change, or the job's `Inputs` (the shape, scaling and classes of the examples, on which all nodes
    agree).

    Results are a function of the job, its seed, the slot and the step. They are identical on every run with the same
    thread count and kind of processor, so an op can be repeated after a crash.

    Args:
        slots: The data slot of each local task that has one.
        paths: The paths of this node's data sets by name, from `datasets:` in the agent's configuration.
        weights: The paths of this node's weights files by name, from `weights:` in the agent's configuration.
        allow_models: The factories and modules that `model.import` may name on this node.
        device: Overrides `nodes.device`.
        threads: Overrides `resources.threads`.
        env: Replaces the process's environment variables.
        evaluates: Whether central evaluation runs here. With None, it does if no local task has a slot.
        read: Loads a data set, with the signature of `load_dataset`.
        groups: The job's section `models` gives named groups of nodes a different model. These are the groups whose
            models the preflight checks, with '' for the main model. None means all.
        feature_cache: The file in which this node caches the features of pretrained bases.
        inherited: For a job that retrains a served model, the `Inputs` of that model.
        runs_root: Whether the job's root runs here. If not, the preflight builds no more of a cut model than it needs.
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
        runs_root: bool = True,
    ) -> None:
        torch.set_num_threads(threads or job.resources.threads)
        environment = os.environ if env is None else env
        self.job = job
        self.slots = dict(slots)
        self.roster_size = roster_size
        self.loss = LOSSES[job.loss]
        self.allow_models = allow_models
        self._evaluates = evaluates
        self._runs_root = runs_root
        self._device = Device(job, device or "")
        pretrained = pretrained_of(job.model)
        read = wrap_reader_for_pretrained(pretrained, weights or {}, read)
        # Retraining uses the examples that were captured while serving, and the original data if `old_rows` is set.
        captured = None
        if inherited and paths and CAPTURED_DATASET_NAME in paths:
            captured = captured_dataset(job, paths[CAPTURED_DATASET_NAME], inherited, weights or {})
        if job.retrain and not job.retrain.old_rows:
            read = partial(read_captured_only, captured)
            captured = None
        # With `data.local`, each node has its own files. For evaluation with differential privacy, their rows are
        # ordered by hash, so that replacing one row changes at most one of those that are held out.
        if job.evaluates_privately and job.data.local:
            read = partial(load_in_hash_order, job.seed, read)
        self._needs_feature_prefetch = pretrained is not None and pretrained.train == "head"
        if pretrained is not None and self._needs_feature_prefetch:
            from fog_learning.training.backends.pretrained_features import FeatureExtractor

            extractor = FeatureExtractor(pretrained, weights or {}, self._device, feature_cache)
            read = partial(extractor.read_as_features, read)
            if captured:
                captured = extractor.read_as_features(partial(read_captured_only, captured))
        # Split off no test rows, because a stratified split would let one private row move others.
        if job.privacy.dp and job.data.local and slots and not evaluates:
            read = partial(load_without_holdout, read)
        read_job_dataset = partial(job_dataset, job, read, paths or {}, environment)
        if inherited is not None:
            read_job_dataset = partial(read_matching_version, inherited, read_job_dataset)
        # A method with `branches` gives each slot its own first layers, as in vertical federated learning.
        self.rows = NodeRows(
            job, roster_size, self._device, read_job_dataset, holds_out_rows=not method_of(job).branches
        )
        self.batches = Batches(job, self._device, self.rows)
        self.models = Models(job, self._device, self.rows.shape, allow_models, weights, environment)
        self._models_by_group = {
            group: Models(job_for_group(job, group), self._device, self.rows.shape, allow_models, weights, environment)
            for group in job.models or ()
        }
        self._groups = sorted(groups or ("", *self._models_by_group))
        self._findings = PreflightFindings()
        self._method = method_of(job)
        if inherited is not None:
            self.rows.apply_inputs(inherited)
            self.models.widen_for_inputs(inherited)  # encoding a table's columns may change the width of the input
            self.rows.main.captured = captured

    # -- Backend ---------------------------------------------------------------------------

    @property
    def classes(self) -> ClassSet | None:
        """What the labels in this node's data mean, as the preflight found."""
        return self._findings.classes

    @property
    def notes(self) -> Mapping[int, tuple[str, ...]]:
        """The notes on how this node's files were read. See `PreflightFindings.notes`."""
        return self._findings.notes

    @property
    def warnings(self) -> dict[str, set[int]]:
        """Maps each warning to the slots whose simulated nodes report it."""
        return {public(text): {0} for text in self._findings.warnings}

    @property
    def examples(self) -> ExampleSummary | None:
        """The shape and statistics of this node's data."""
        return self._findings.examples

    @property
    def blocks(self) -> tuple[BlockReport, ...]:
        """The sizes of a custom model's blocks."""
        return self._findings.blocks

    @property
    def weights(self) -> str:
        return self.models.weights_file_digest

    @property
    def layout(self) -> str:
        """A digest of the names, dtypes and shapes of the tensors in the job's result."""
        return self._findings.layout

    def preflight(self) -> list[str]:
        first_group, *other_groups = self._groups
        self._findings = run_preflight(
            self.for_group(first_group),
            self._device,
            self.slots.values(),
            self._evaluates,
            [self.for_group(group) for group in other_groups],
            self._runs_root,
        )
        # A pretrained model's weights hold only what is trained, so the rest of each block (top-level layer) is frozen.
        if self._findings.blocks and is_pretrained(self.job.model) and not self.models.is_cut_module:
            sent_parameters = sum(tensor.numel() for tensor in self.models.initial_weights().values())
            self._findings.blocks = tuple(
                replace(block, frozen_parameters=max(0, block.parameters - sent_parameters))
                for block in self._findings.blocks
            )
        if first_group:
            # Only the main model can be the job's result.
            self._findings.layout = ""
        return self._findings.problems

    def speed(self) -> NodeSpeed:
        from fog_learning.training.backends.speed import measure_speed

        return measure_speed()

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        """Take on a new assignment of slots, and drop the rows of those that have left this node."""
        if inputs is not None:
            self.rows.apply_inputs(inputs)
            for models in (self.models, *self._models_by_group.values()):
                models.widen_for_inputs(inputs)
            self.models.apply_inputs(inputs)
        if roster_size != self.roster_size:
            self.batches.clear_permutations()
        self.slots = dict(slots)
        self.roster_size = roster_size
        self.rows.assign(self.slots.values(), roster_size)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        """Run one op of the job's learning method. Weights among the inputs may be torch tensors or numpy Arrays.

        An op whose engine is `plain` runs with numpy on the tensors' memory. Values that are not dicts, the input
        `argument` and the output `result` are not converted.
        """
        # Compute the evaluation features in the first round, so that no later round is slow and misses a deadline.
        if self._needs_feature_prefetch and op != "init":
            self._needs_feature_prefetch = False
            self.rows.main.prefetch_evaluation_rows()
        op_spec = self._method.op(op)
        backend = self.for_group(params.get(MODEL_GROUP_PARAM, "")).with_batch_share(params.get(BATCH_SHARE_PARAM, 1.0))
        inputs = {name: as_weights(value) if isinstance(value, Arrays) else value for name, value in inputs.items()}
        if op_spec.engine != "plain":
            operation: Operation = resolve_function(op_spec.function)
            return operation(backend, task, inputs, dict(params))
        arrays = {
            name: as_arrays(value) if isinstance(value, dict) and name != "argument" else value
            for name, value in inputs.items()
        }
        # The frozen base is the tensors that are frozen when the job begins. Weights may omit them (`omitted_names`).
        # If nodes have since unfrozen different ones, `run_aligned` fills those in, so that all inputs match.
        frozen_base = backend.models.frozen_base if backend.models.omitted_names else NO_FROZEN_BASE
        outputs, metrics = run_aligned(backend, frozen_base, op_spec, task, arrays, params)
        if op == "init":
            backend.models.release_initial_weights()
        for name, value in outputs.items():
            if isinstance(value, Arrays) and name != "result":
                same_input = next((inputs[key] for key in arrays if arrays[key] is value), None)
                outputs[name] = as_weights(value) if same_input is None else same_input
        return outputs, metrics

    def encode(self, value: Weights) -> bytearray | memoryview:
        return encode(value)

    def decode(self, content: bytes | bytearray | memoryview) -> Weights:
        return decode(content)

    # -- differential privacy --------------------------------------------------------------

    def poisson_schedule(self, slot: int) -> tuple[float, int]:
        """Return the probability with which DP-SGD takes a row into a batch, and its number of steps in a round."""
        row_count = self.count_rows(slot)
        sampling_rate = min(1.0, self.job.train.batch_size / row_count)
        _, method_settings = plan_of(self.job)
        return sampling_rate, self.job.train.steps_for(row_count, getattr(method_settings, "local_steps", 1))

    def data_sets(self, slot: int) -> list[str]:
        return [self.job.data.name]

    # -- the frozen base: tensors that training does not change, and that are not sent ------

    @property
    def frozen(self) -> str | UnsetType:
        """The digest of the frozen base, or UNSET if there is none."""
        return self._findings.frozen_base.digest

    def complete(self, content: Buffer) -> bytearray | memoryview | None:
        """Add the frozen base to serialised weights. Return None if they lack nothing."""
        return self._findings.frozen_base.complete(content)

    # -- ArrayBackend ----------------------------------------------------------------------

    @property
    def untrained_tensors(self) -> frozenset[str]:
        return self.models.untrained

    @property
    def outputs(self) -> int:
        return self.models.spec.classes

    def initial_arrays(self) -> Arrays:
        return drop_tensors(as_arrays(self.models.initial_weights()), self.models.omitted_names)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return ARRAY_TYPES[DTYPE_NAMES[self.models.dtype_of(name)]]

    def count_rows(self, slot: int) -> int:
        return len(self.rows.train(slot))

    # -- TensorBackend, beside models, rows, batches and loss ------------------------------

    @property
    def device(self) -> torch.device:
        return self._device.torch_device

    @property
    def dtype(self) -> torch.dtype:
        return self._device.dtype

    def for_group(self, group: str) -> TorchBackend:
        """Return a shallow copy of this backend with a group's model. The empty name selects the main model."""
        if not group:
            return self
        if group not in self._models_by_group:
            raise OpError(f"the job has no group {group!r} in its section `models`")
        backend_copy = copy(self)
        backend_copy.job = job_for_group(self.job, group)
        backend_copy.models = self._models_by_group[group]
        return backend_copy

    def with_batch_size(self, size: int) -> TorchBackend:
        backend_copy = copy(self)
        backend_copy.job = replace(
            self.job, train=replace(self.job.train, batch_size=min(size, self.job.train.batch_size))
        )
        backend_copy.batches = Batches(backend_copy.job, self._device, self.rows)
        return backend_copy

    def with_batch_share(self, share: float) -> TorchBackend:
        """Return a backend that draws smaller batches. Its job keeps `batch_size`, so `local_epochs` gives the same steps."""
        if share == 1:
            return self
        backend_copy = copy(self)
        rows = batch_rows(self.job.train.batch_size, share, self.models.module())
        backend_copy.batches = self.with_batch_size(rows).batches
        if (train := self.job.train).optimizer == "sgd":
            lr = calm_lr(train.lr, train.momentum, rows / train.batch_size)
            backend_copy.job = replace(self.job, train=replace(train, lr=lr))
        return backend_copy

    def slot_of(self, task: str, params: Arguments) -> int:
        """Return the slot that the op's parameters name, or else the slot of the task that requested the op."""
        slot = int(params.get("slot", self.slots.get(task, -1)))
        if slot < 0:
            raise OpError(f"task {task} owns no data slot; its state machine must pass `slot`")
        return slot
