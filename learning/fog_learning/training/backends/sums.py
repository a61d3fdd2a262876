"""Runs a job whose model is fixed by sums (`ridge` or `kmeans`) on one node, with numpy and without torch.

The protocols are those of any job with a Strategy. The sums travel beside the weights, in the Strategy's sidecar
(`strategies/custom.py`). The op `train` fills them in and leaves the weights alone, and `aggregate` computes the next
weights from their total. A slot is one node's numbered part of the training data.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from fog_common.disclosure import problem_of, public, wrap_problem
from fog_common.errors import FogError, OpError
from fog_common.telemetry.node_speed import NodeSpeed
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.tensors import Buffer
from fog_learning.core.array_backend import run_numpy_op
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import BackendDefaults, OpResult
from fog_learning.core.model_card import shared_layout
from fog_learning.core.registry import method_of
from fog_learning.data import NoData
from fog_learning.data.merged_classes import needs_renumbering, renumbered_counts
from fog_learning.job.privacy import MAX_MASKED_BUFFER
from fog_learning.job.sections import JobFile
from fog_learning.job.sums import MIN_EXAMPLES, RIDGE
from fog_learning.models import ModelSpec
from fog_learning.models.sums import feature_count, has_patches
from fog_learning.models.sums_outputs import features_of
from fog_learning.strategies.custom import UntrainedNames, build_returned_sidecar, initial_with_sidecar, model_of
from fog_learning.strategies.update_checks import require_matching_tensors
from fog_learning.sums.base import Batch, SumsModel
from fog_learning.sums.kmeans import KMeans
from fog_learning.sums.ridge import Ridge
from fog_learning.training.backends.base_features import BaseHost
from fog_learning.training.backends.data_checks import PreflightFindings, check_dataset, evaluates_centrally_here
from fog_learning.training.backends.model_outline import SET_SHAPE_HINT, encoded_spec, model_spec
from fog_learning.training.backends.sums_disclosure import exposure_warnings, rows_in_large_classes
from fog_learning.training.backends.sums_evaluation import evaluate_rows
from fog_learning.training.backends.sums_rows import open_rows
from fog_learning.validation.job_reader import missing_shape_reason

DTYPE: Final = np.dtype(np.float64)
TOO_FAR_FOR_MASKS: Final = (
    "this node's values lie too far from those that set the job's scale, so its sums do not fit under a mask; "
    "lower data.min_rows to let them count for the scale, or look for extreme values with `fogctl data stats`"
)


class SumsBackend(BackendDefaults):
    """Runs the ops of a job with a model from sums.

    It takes the arguments of TorchBackend. `base_host` gives a pretrained base the node's execution providers.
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
        env: Mapping[str, str] | None = None,
        evaluates: bool | None = None,
        feature_cache: Path | None = None,
        inherited: Inputs | None = None,
        base_host: BaseHost = BaseHost(),
    ) -> None:
        self.job = job
        self._method = method_of(job)
        self._slots = dict(slots)
        self._evaluates = evaluates
        self._job_inputs = inherited
        self._min_examples = 1 if job.privacy.secure else MIN_EXAMPLES
        environment = os.environ if env is None else env
        self.rows = open_rows(
            job, roster_size, paths or {}, weights or {}, environment, inherited, feature_cache, base_host
        )
        self.notes: Mapping[int, tuple[str, ...]] = {}
        """The notes on how the files of each slot were read."""
        self.warnings: dict[str, set[int]] = {}
        """Maps each warning to the slots that it concerns."""

    @cached_property
    def _raw_spec(self) -> ModelSpec:
        return model_spec(self.job, self.rows.shape, None)

    @property
    def spec(self) -> ModelSpec:
        """The architecture. Encoding a table's columns may widen it once the job has begun."""
        return encoded_spec(self.job, self._raw_spec, self._job_inputs)

    @property
    def _model(self) -> SumsModel:
        model_class = Ridge if self.job.model["name"] == RIDGE else KMeans
        return model_class(self.spec, self.job.train.rounds, self.job.seed, self.job.regression)

    # -- Backend ---------------------------------------------------------------------------

    def preflight(self) -> list[str]:
        slots = set(self._slots.values())
        evaluates_here = evaluates_centrally_here(self.job, slots, self._evaluates)
        reads_data = bool(slots) or evaluates_here
        if problem := missing_shape_reason(self.job):
            return [public(problem)]
        try:
            shapes = self.spec.parameter_shapes()
        except NoData as error:
            return [problem_of(error) if reads_data else wrap_problem("", problem_of(error), f"; {SET_SHAPE_HINT}")]
        except FogError as error:
            return [problem_of(error, reads_rows=False)]
        self.layout = shared_layout(self.job, {name: ("F64", shape) for name, shape in shapes.items()})
        try:
            return self._check_data(slots, evaluates_here) if reads_data else []
        except FogError as error:
            return [problem_of(error)]

    def speed(self) -> NodeSpeed:
        """Return an empty measurement of the node's speed, because the benchmark needs torch."""
        return NodeSpeed()

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        if inputs is not None:
            self._job_inputs = inputs
            self.rows.apply_inputs(inputs)
            self._renumber_class_counts(inputs.classes)
        self._slots = dict(slots)
        self.rows.assign(self._slots.values(), roster_size)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        op_spec = self._method.op(op)
        if op_spec.engine == "plain":
            strategy = {"strategy": self._model} if op_spec.strategy else {}
            return run_numpy_op(self, op_spec, task, {**inputs, **strategy}, params)
        if op not in ("train", "evaluate", "evaluate_local"):
            raise OpError(public(f"a model from sums cannot run the op {op}"))
        received = inputs["weights"]
        weights = model_of(received)
        require_matching_tensors(weights, Arrays(self._model.initial_weights()))
        if op == "evaluate":
            return {}, evaluate_rows(self.job, self.spec, weights, self.rows.test(), self.rows.job_inputs)
        slot = int(params.get("slot", self._slots.get(task, 0)))
        if op == "evaluate_local":
            return {}, evaluate_rows(self.job, self.spec, weights, self.rows.held_out(slot), self.rows.job_inputs)
        examples = self.count_rows(slot)
        sums = self._model.local_sums(weights, int(params["round"]), self._batches(slot), self._min_examples)
        # The protocols compute a mean that is weighted by examples.
        means = {name: total / examples for name, total in sums.items()}
        if self.job.privacy.secure and any(np.abs(mean).max() > MAX_MASKED_BUFFER for mean in means.values()):
            raise OpError(public(TOO_FAR_FOR_MASKS))
        sidecar = Arrays({name: array for name, array in received.items() if name not in weights})
        update = Arrays(
            {name: array.copy() for name, array in weights.items()} | build_returned_sidecar(sidecar, means)
        )
        return {"weights": update}, {"examples": float(examples)}

    def encode(self, value: Arrays) -> bytearray | memoryview:
        return value.encode()

    def decode(self, content: Any) -> Arrays:
        return Arrays.decode(content)

    def complete(self, content: Buffer) -> bytearray | memoryview | None:
        """Return the job's encoded final weights without the sidecar, or None if they have no sidecar."""
        weights = Arrays.decode(content)
        model = model_of(weights)
        return None if len(model) == len(weights) else model.encode()

    # -- ArrayBackend ----------------------------------------------------------------------

    @property
    def untrained_tensors(self) -> frozenset[str]:
        return UntrainedNames()

    def initial_arrays(self) -> Arrays:
        model = self._model
        return initial_with_sidecar(model, Arrays(model.initial_weights()), has_cluster_rounds=False)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return DTYPE

    def count_rows(self, slot: int) -> int:
        return len(self.rows.train(slot))

    # -- private ---------------------------------------------------------------------------

    def _check_data(self, slots: set[int], evaluates_here: bool) -> list[str]:
        findings = PreflightFindings()
        problems = check_dataset(self.job, self.spec, findings, self.rows, slots, evaluates_here)
        self.classes, self.examples, self.notes = findings.classes, findings.examples, findings.notes
        if problems or self.job.privacy.secure or self.examples is None:
            return problems
        class_names = self.examples.classes if self.job.loss == "cross_entropy" else None
        # The centres of patches have no products of features, which is what few examples would show in.
        width = 0 if has_patches(self.spec) else feature_count(self.spec)
        for slot in sorted(slots):
            for text in exposure_warnings(self._targets_by_origin(slot), width, class_names):
                self.warnings.setdefault(text, set()).add(slot)
        return []

    def _renumber_class_counts(self, job_classes: tuple[str, ...]) -> None:
        """Count by the job's classes. Secure aggregation compares the counts of nodes to find a class that few have."""
        if self.examples is not None and needs_renumbering(self.examples.classes, job_classes):
            counts = {
                slot: renumbered_counts(slot_counts, self.examples.classes, job_classes)
                for slot, slot_counts in self.examples.class_counts.items()
            }
            self.examples = replace(self.examples, classes=job_classes, class_counts=counts)

    def _targets_by_origin(self, slot: int) -> tuple[Array, Array]:
        """Return the targets of the slot's own rows, and of the captured rows that follow them."""
        y = self.rows.train(slot).y
        own_count = len(y) - (len(self.rows.captured.train_y) if self.rows.captured else 0)
        return y[:own_count], y[own_count:]

    def _batches(self, slot: int) -> Iterator[Batch]:
        """Yield the slot's examples that may enter its sums.

        Captured rows must be enough by themselves, because the sums of the earlier job could be subtracted. They are
        weighted so that the share `retrain.old_rows` of the total is that of the slot's own rows.
        """
        examples, spec = self.rows.train(slot), self.spec
        own_y, captured_y = self._targets_by_origin(slot)
        own_rows = rows_in_large_classes(own_y, self._min_examples)
        captured_rows = len(own_y) + rows_in_large_classes(captured_y, self._min_examples)
        own_weight = captured_weight = 1.0
        if self.job.retrain and len(own_rows) and len(captured_rows):
            row_count = len(own_rows) + len(captured_rows)
            own_weight = self.job.retrain.old_rows * row_count / len(own_rows)
            captured_weight = (1 - self.job.retrain.old_rows) * row_count / len(captured_rows)
        for rows, weight in ((own_rows, own_weight), (captured_rows, captured_weight)):
            for index in examples.batch_indices(rows):
                yield Batch(features_of(spec, examples.scaled_inputs(index)), examples.scaled_targets(index), weight)
