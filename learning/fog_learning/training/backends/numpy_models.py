"""The common part of the backends whose built-in models need numpy alone: `ridge`, `kmeans` and `detector`.

It reads and checks a node's rows, and runs the ops that only combine weights.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from fog_common.disclosure import problem_of, public, wrap_problem
from fog_common.errors import FogError, OpError
from fog_common.runtime.machine import Metrics
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.array_backend import ArrayBackendDefaults, run_numpy_op
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.model_card import shared_layout
from fog_learning.core.op import Op
from fog_learning.core.registry import method_of
from fog_learning.data import Dataset, NoData
from fog_learning.data.loading import load_dataset
from fog_learning.data.merged_classes import needs_renumbering, renumbered_counts
from fog_learning.job.pretrained import frozen_base_of
from fog_learning.job.sections import Data, JobFile
from fog_learning.models import ModelSpec
from fog_learning.models.unknown import unknown_shapes
from fog_learning.training.answer_counts import counts_answers
from fog_learning.training.backends.array_rows import ArrayExamples, ArrayRows, with_job_classes
from fog_learning.training.backends.base_features import BaseFeatures, BaseHost
from fog_learning.training.backends.captured_rows import captured_dataset, read_captured_only, read_matching_version
from fog_learning.training.backends.data_checks import PreflightFindings, check_dataset, evaluates_centrally_here
from fog_learning.training.backends.model_outline import SET_SHAPE_HINT, encoded_spec, job_dataset, model_spec
from fog_learning.training.backends.pretrained_rows import wrap_reader_for_pretrained
from fog_learning.training.captured import CAPTURED_DATASET_NAME
from fog_learning.validation.job_reader import missing_shape_reason


class NumpyModelBackend(ArrayBackendDefaults, ABC):
    """Runs the ops of a job on one node. A subclass trains and evaluates its model.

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

    # -- Backend ---------------------------------------------------------------------------

    def preflight(self) -> list[str]:
        slots = set(self._slots.values())
        evaluates_here = evaluates_centrally_here(self.job, slots, self._evaluates)
        reads_data = bool(slots) or evaluates_here
        if problem := missing_shape_reason(self.job):
            return [public(problem)]
        try:
            shapes = self.spec.parameter_shapes() | unknown_shapes(self.job.model, self.spec)
        except NoData as error:
            return [problem_of(error) if reads_data else wrap_problem("", problem_of(error), f"; {SET_SHAPE_HINT}")]
        except FogError as error:
            return [problem_of(error, reads_rows=False)]
        tensor_type = "F64" if self.job.train.dtype == "float64" else "F32"
        self.layout = shared_layout(self.job, {name: (tensor_type, shape) for name, shape in shapes.items()})
        try:
            return self._check_data(slots, evaluates_here) if reads_data else []
        except FogError as error:
            return [problem_of(error)]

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
            return run_numpy_op(self, op_spec, task, {**inputs, **self._extra_inputs(op_spec)}, params)
        if op == "evaluate":
            return {}, self._evaluate(inputs["weights"], self.rows.test(), counts_answers(self.job, params))
        slot = int(params.get("slot", self._slots.get(task, 0)))
        if op == "evaluate_local":
            return {}, self._evaluate(inputs["weights"], self.rows.held_out(slot), counts_answers(self.job, params))
        if op == "train":
            return self._train(inputs["weights"], slot, params)
        raise OpError(public(f"the model {self.job.model['name']} cannot run the op {op}"))

    # -- ArrayBackend ----------------------------------------------------------------------

    @property
    def untrained_tensors(self) -> frozenset[str]:
        return frozenset()

    @abstractmethod
    def initial_arrays(self) -> Arrays: ...

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return np.dtype(self.job.train.dtype)

    def count_rows(self, slot: int) -> int:
        return len(self.rows.train(slot))

    # -- for subclasses --------------------------------------------------------------------

    @abstractmethod
    def _train(self, received: Arrays, slot: int, params: Mapping[str, Any]) -> OpResult: ...

    @abstractmethod
    def _evaluate(self, received: Arrays, rows: ArrayExamples, with_answers: bool = False) -> Metrics: ...

    def _extra_inputs(self, op: Op) -> dict[str, Any]:
        """Return what an op that combines weights takes besides the inputs that its task gives it."""
        return {}

    def _check_data(self, slots: set[int], evaluates_here: bool) -> list[str]:
        findings = PreflightFindings()
        problems = check_dataset(self.job, self.spec, findings, self.rows, slots, evaluates_here)
        self.classes, self.examples, self.notes = findings.classes, findings.examples, findings.notes
        return problems

    def _renumber_class_counts(self, job_classes: tuple[str, ...]) -> None:
        """Count by the job's classes. Secure aggregation compares the counts of nodes to find a class that few have."""
        if self.examples is not None and needs_renumbering(self.examples.classes, job_classes):
            counts = {
                slot: renumbered_counts(slot_counts, self.examples.classes, job_classes)
                for slot, slot_counts in self.examples.class_counts.items()
            }
            self.examples = replace(self.examples, classes=job_classes, class_counts=counts)


def open_rows(
    job: JobFile,
    roster_size: int,
    paths: Mapping[str, str],
    weights: Mapping[str, str],
    env: Mapping[str, str],
    inherited: Inputs | None,
    feature_cache: Path | None,
    base_host: BaseHost,
) -> ArrayRows:
    """Return the node's rows, which are read when they are first needed. `TorchBackend` explains the arguments."""
    base = frozen_base_of(job.model)
    read = wrap_reader_for_pretrained(base, weights, load_dataset)
    captured = None
    if inherited and CAPTURED_DATASET_NAME in paths:
        captured = captured_dataset(job, paths[CAPTURED_DATASET_NAME], inherited, weights)
    if job.retrain and not job.retrain.old_rows:
        read = partial(read_captured_only, captured)
        captured = None
    if base is not None:
        features = BaseFeatures(base, weights, job.resources.threads, feature_cache, base_host)
        read = partial(features.read_as_features, read)
        captured = captured and features.of_dataset(captured)

    def read_section(data: Data) -> Dataset:
        return with_job_classes(job_dataset(job, read, paths, env, data), rows.job_inputs)

    def read_dataset() -> Dataset:
        return read_section(job.data) if inherited is None else read_matching_version(inherited, read_section, job.data)

    rows: ArrayRows = ArrayRows(job, roster_size, read_dataset)
    if inherited is not None:
        rows.apply_inputs(inherited)
        rows.captured = captured
    return rows
