"""The backend of a node that runs only the frozen front of a pretrained model, with ONNX Runtime instead of torch.

Its two ops take and give what those of the same names in `methods.fcddt.ops` do, and draw the same batches.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from math import prod
from typing import Any

import numpy as np
from msgspec import structs

from fog_common.disclosure import problem_of
from fog_common.errors import FogError, OpError
from fog_common.system.heap import return_freed_memory
from fog_common.wire.data.inputs import Inputs
from fog_learning.compression.codecs.activations import pack_for_cut
from fog_learning.core.array_backend import ArrayBackendDefaults
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.core.costs.segments import rows_per_evaluation
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES
from fog_learning.core.registry import plan_of
from fog_learning.data.lazy import LazyRows
from fog_learning.data.loading import load_dataset
from fog_learning.job.pretrained import front_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.models.pretrained.base_session import BaseSession
from fog_learning.training.backends.array_rows import ArrayExamples, ArrayRows
from fog_learning.training.backends.batch_order import BatchOrder
from fog_learning.training.backends.data_checks import PreflightFindings, check_dataset
from fog_learning.training.backends.model_outline import job_dataset, model_spec
from fog_learning.training.backends.pretrained_rows import wrap_reader_for_pretrained
from fog_learning.training.backends.sums_evaluation import evaluate_outputs


class OnnxFrontBackend(ArrayBackendDefaults):
    """It takes the arguments of TorchBackend. `on_unfit` is called if the trunk moves here."""

    def __init__(
        self,
        job: JobFile,
        slots: Mapping[str, int],
        roster_size: int,
        paths: Mapping[str, str] | None = None,
        *,
        weights: Mapping[str, str] | None = None,
        on_unfit: Callable[[str], None] = lambda reason: None,
    ) -> None:
        front = front_of(job.model)
        assert front is not None
        self.job = job
        self._front = front
        self._wire: CutCodec = structs.asdict(plan_of(job)[1])["wire"]
        self._slots = set(slots.values())
        self._weight_files = weights or {}
        self._on_unfit = on_unfit
        read = wrap_reader_for_pretrained(front, self._weight_files, load_dataset)
        self._rows = ArrayRows(job, roster_size, partial(job_dataset, job, read, paths or {}, os.environ, job.data))
        self._order = BatchOrder(job, self._rows)
        self.notes: Mapping[int, tuple[str, ...]] = {}

    @cached_property
    def _spec(self) -> ModelSpec:
        return model_spec(self.job, self._rows.shape, None)

    @cached_property
    def _session(self) -> BaseSession:
        session = BaseSession(self._front, self._weight_files, self.job.resources.threads, is_front=True)
        return_freed_memory()
        return session

    def preflight(self) -> list[str]:
        if not self._slots:
            return []
        findings = PreflightFindings()
        try:
            _ = self._session
            problems = check_dataset(self.job, self._spec, findings, self._rows, self._slots, evaluates_here=False)
        except FogError as error:
            return [problem_of(error)]
        self.classes, self.examples, self.notes = findings.classes, findings.examples, findings.notes
        return problems

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        if inputs is not None:
            self._rows.apply_inputs(inputs)
        self._slots = set(slots.values())
        self._rows.assign(self._slots, roster_size)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "front_forward":
            return self._forward(
                int(params["slot"]), int(params["step"]) - 1, int(params["index"]), int(params["count"])
            )
        if op == "front_evaluate":
            return self._evaluate(
                self._rows.test()
                if self.job.evaluation.where == "central"
                else self._rows.held_out(int(params["slot"])),
                int(params["batch"]),
                inputs,
            )
        reason = f"the op {op} needs torch and the whole base, so a new worker starts with them"
        self._on_unfit(reason)
        raise OpError(reason)

    def _forward(self, slot: int, step: int, piece: int, count: int) -> OpResult:
        rows = self._rows.train(slot)
        index = self._order.indices(slot, step, len(rows))
        seeds = self._order.augmentation_seeds(slot, step, len(index)) if self._order.augments else None
        examples = float(len(index))
        positions = np.array_split(np.arange(len(index)), min(count, len(index)))[piece]
        index, seeds = index[positions], None if seeds is None else seeds[positions]
        if self.job.regression:
            labels = rows.scaled_targets(index).reshape(rows.y[index].shape).astype(self.job.train.dtype)
        else:
            labels = rows.y[index].astype(np.uint8 if self._spec.classes <= 256 else np.int32)
        packed = pack_for_cut("z", self._activations(rows, index, seeds), self._wire)
        work = {} if piece else {"work": None}  # a frozen front keeps nothing between the pieces of a step
        return {"rows": Arrays({**packed, "labels": labels}), **work}, {"examples": examples, "labels": examples}

    def _evaluate(self, rows: ArrayExamples, batch: int, inputs: Mapping[str, Any]) -> OpResult:
        size = rows_per_evaluation(self.job, prod(self._session.feature_shape))
        everything = np.arange(len(rows))
        outputs = inputs["outputs"] if batch else Arrays()
        if batch:
            output, expected = (
                inputs["features"]["z"],
                (len(everything[(batch - 1) * size : batch * size]), self._spec.classes),
            )
            if output.shape != expected:
                raise OpError(f"outputs of shape {output.shape} came back for a batch that gives {expected}")
            outputs[f"output{batch}"] = output.copy()
        if len(index := everything[batch * size : (batch + 1) * size]):
            return {"rows": Arrays({"z": self._activations(rows, index)}), "outputs": outputs}, {}
        if not len(rows):
            return {"outputs": outputs}, {EXAMPLES: 0.0}
        scores = np.concatenate([outputs[f"output{number}"] for number in range(1, batch + 1)], dtype=np.float64)
        metrics = evaluate_outputs(self.job, self._spec.classes, [(scores, rows.scaled_targets(everything))], rows)
        return {"outputs": Arrays()}, metrics

    def _activations(self, rows: ArrayExamples, index: Array, seeds: Array | None = None) -> Array:
        examples = rows.x[index]
        return self._session.features(examples.read(seeds) if isinstance(examples, LazyRows) else examples)
