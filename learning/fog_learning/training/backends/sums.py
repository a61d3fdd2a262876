"""Runs a job whose model is fixed by sums (`ridge` or `kmeans`) on one node, with numpy and without torch.

The protocols are those of any job with a Strategy. The sums travel beside the weights, in the Strategy's sidecar
(`strategies/custom.py`). The op `train` fills them in and leaves the weights alone, and `aggregate` computes the next
weights from their total.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Any, Final

import numpy as np

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_common.runtime.machine import Metrics
from fog_common.wire.tensors import Buffer
from fog_common.wire.text import format_list
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation.report_counts import UNSEEN_COUNTS
from fog_learning.core.op import Op
from fog_learning.job.model_traits import BASELINE, KMEANS, RIDGE
from fog_learning.job.privacy import MAX_MASKED_BUFFER
from fog_learning.job.sums import MIN_EXAMPLES, UNKNOWN_KEY, UNSEEN_MACHINES_KEY
from fog_learning.models.sums import has_patches
from fog_learning.models.sums_outputs import features_of
from fog_learning.strategies.custom import (
    UntrainedNames,
    build_returned_sidecar,
    extras_of,
    initial_with_sidecar,
    model_of,
    without_sidecar,
)
from fog_learning.strategies.update_checks import require_matching_tensors
from fog_learning.sums.base import GroupSums, SumsModel, read_all
from fog_learning.sums.kmeans import KMeans
from fog_learning.sums.ridge import Ridge
from fog_learning.sums.ridge_folds import FOLDS, FoldedRidge, unseen_counts
from fog_learning.sums.ridge_unknown import RidgeWithUnknown
from fog_learning.training.backends.array_rows import ArrayExamples
from fog_learning.training.backends.numpy_models import NumpyModelBackend
from fog_learning.training.backends.sums_evaluation import evaluate_rows

TOO_FAR_FOR_MASKS: Final = (
    "this node's values lie too far from those that set the job's scale, so its sums do not fit under a mask; "
    "lower data.min_rows to let them count for the scale, or look for extreme values with `fogctl data stats`"
)

NO_PATCHES: Final = (
    f"model.name: the centres of {KMEANS} would show parts of single photos; use {BASELINE}, which finds defects too"
)
KEPT_VALUES: Final = 1 << 21

SUMS_MODELS: Final[dict[str, type[SumsModel]]] = {RIDGE: Ridge, KMEANS: KMeans}


class SumsBackend(NumpyModelBackend):
    @property
    def untrained_tensors(self) -> frozenset[str]:
        return UntrainedNames()

    def initial_arrays(self) -> Arrays:
        model = self._model
        return initial_with_sidecar(model, Arrays(model.initial_weights()), has_cluster_rounds=False)

    def complete(self, content: Buffer) -> bytearray | memoryview | None:
        return without_sidecar(content)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        outputs, metrics = super().run(op, task, inputs, params)
        if op in ("evaluate", "evaluate_local") and isinstance(self._model, FoldedRidge):
            own_slot = int(params.get("slot", self._slots.get(task, 0)))
            metrics |= self._unseen_counts(inputs["weights"], self._slots.values() if op == "evaluate" else [own_slot])
        return outputs, metrics

    @property
    def _model(self) -> SumsModel:
        model_class = FoldedRidge if self.job.model.get(UNSEEN_MACHINES_KEY) else SUMS_MODELS[self.job.model["name"]]
        if self.job.model.get(UNKNOWN_KEY):
            model_class = RidgeWithUnknown
        model = model_class(self.spec, self.job.train.rounds, self.job.seed, self.job.regression)
        if isinstance(model, Ridge) and self._job_inputs is not None:
            model.class_names = self._job_inputs.classes
            model.min_count = 0 if self.job.retrain else MIN_EXAMPLES - 0.5  # retraining weights the examples
        return model

    @cached_property
    def _summaries(self) -> dict[int, list[tuple[GroupSums, float]]]:
        """For each slot, what the sums of the job's remaining rounds are made from."""
        return {}

    def _extra_inputs(self, op: Op) -> dict[str, Any]:
        return {"strategy": self._model} if op.strategy else {}

    def _checked_weights(self, received: Arrays) -> Arrays:
        weights = model_of(received)
        require_matching_tensors(weights, Arrays(self._model.initial_weights()))
        return weights

    def _evaluate(self, received: Arrays, rows: ArrayExamples, with_answers: bool = False) -> Metrics:
        weights = self._checked_weights(received)
        return evaluate_rows(self.job, self.spec, weights, rows, self.rows.job_inputs, with_answers)

    def _train(self, received: Arrays, slot: int, params: Mapping[str, Any]) -> OpResult:
        weights = self._checked_weights(received)
        examples = self.count_rows(slot)
        model = self._model
        parts = self._summaries.pop(slot, None) or [
            (self._summarise(weights, slot, rows), weight) for rows, weight in self._parts(slot)
        ]
        if int(params["round"]) < model.rounds:
            self._summaries[slot] = parts
        sums = model.extras(weights, {})
        for summary, weight in parts:
            for name, total in model.local_sums(weights, summary, weight).items():
                sums[name] += total
        if isinstance(model, FoldedRidge):
            for fold, rows in self._folds(slot).items():
                is_all = len(rows) == parts[0][0].counts.sum()
                summary = parts[0][0] if is_all else self._summarise(weights, slot, rows)
                sums |= {f"{fold}.{name}": total for name, total in model.local_sums(weights, summary).items()}
        # The protocols compute a mean that is weighted by examples.
        means = {name: total / examples for name, total in sums.items()}
        if self.job.privacy.secure and any(np.abs(mean).max() > MAX_MASKED_BUFFER for mean in means.values()):
            raise OpError(public(TOO_FAR_FOR_MASKS))
        sidecar = Arrays({name: array for name, array in received.items() if name not in weights})
        update = Arrays(
            {name: array.copy() for name, array in weights.items()} | build_returned_sidecar(sidecar, means)
        )
        return {"weights": update}, {"examples": float(examples)}

    def _check_data(self, slots: set[int], evaluates_here: bool) -> list[str]:
        if has_patches(self.spec):
            return [public(NO_PATCHES)]
        problems = super()._check_data(slots, evaluates_here)
        if problems or self.examples is None:
            return problems
        names = self.examples.classes
        for slot in sorted(slots):
            y = self.rows.train(slot).y
            used = np.concatenate([np.zeros(0, int), *(rows for rows, _ in self._parts(slot))])
            if len(used) < len(y):
                what = "this node's examples"
                if self.job.loss == "cross_entropy":
                    small = np.unique(np.delete(y, used))
                    what += f" of {format_list([names[k] if k < len(names) else str(k) for k in small], 5)}"
                text = f"{what} are left out, because it has fewer than {MIN_EXAMPLES}, which their sum would reveal"
                self.warnings.setdefault(public(text), set()).add(slot)
        return []

    def _parts(self, slot: int) -> list[tuple[Array, float]]:
        """Return the slot's own rows and its captured ones, as far as they may enter its sums, each with their weight.

        Captured rows must be enough by themselves, because the sums of the earlier job could be subtracted. They are
        weighted so that the share `retrain.old_rows` of the total is that of the slot's own rows.
        """
        y = self.rows.train(slot).y
        # Under a mask, a class needs enough examples only on all nodes together.
        classes = y if self.job.loss == "cross_entropy" and not self.job.privacy.secure else np.zeros(len(y), int)
        own_count = len(y) - (len(self.rows.captured.train_y) if self.rows.captured else 0)
        own, captured = (
            rows[np.bincount(classes[rows])[classes[rows]] >= MIN_EXAMPLES]
            for rows in np.split(np.arange(len(y)), [own_count])
        )
        if not (self.job.retrain and len(own) and len(captured)):
            return [(rows, 1.0) for rows in (own, captured) if len(rows)]
        count, share = len(own) + len(captured), self.job.retrain.old_rows
        return [(own, share * count / len(own)), (captured, (1 - share) * count / len(captured))]

    def _summarise(self, weights: Arrays, slot: int, rows: Array) -> GroupSums:
        def read(numbers: Array) -> Array:
            return np.concatenate([features for features, _ in self._batches_of(slot, rows[numbers])])

        # The guard reads each example a few times, and a spectrum takes longer to compute than to keep.
        (width,) = read(np.arange(1))[0].shape
        targets = self.rows.train(slot).scaled_targets(rows)
        if len(rows) * width > KEPT_VALUES:
            return self._model.summarise(weights, read, targets)
        return self._model.summarise(weights, read_all(read, len(rows), width).__getitem__, targets)

    def _batches_of(self, slot: int, rows: Array) -> Iterator[tuple[Array, Array]]:
        examples, spec = self.rows.train(slot), self.spec
        for index in examples.batch_indices(rows):
            yield features_of(spec, examples.scaled_inputs(index)), examples.scaled_targets(index)

    def _folds(self, slot: int) -> dict[int, Array]:
        """Return the training rows in each fold. A class is in none if its sum in one would have too few examples."""
        y = self.rows.train(slot).y
        folds = (self.rows.machines.get(slot, np.zeros(len(y), int)) + slot * self.job.data.local) % FOLDS
        counts = np.bincount(y * FOLDS + folds)[y * FOLDS + folds]
        is_large = ~np.isin(y, y[counts < MIN_EXAMPLES])
        return {int(fold): np.flatnonzero(is_large & (folds == fold)) for fold in np.unique(folds[is_large])}

    def _unseen_counts(self, received: Arrays, slots: Iterable[int]) -> Metrics:
        require_matching_tensors(received, self.initial_arrays())
        counts = [
            unseen_counts(model_of(received), extras_of(received), fold, self._batches_of(slot, rows))
            for slot in slots
            for fold, rows in self._folds(slot).items()
        ]
        return dict(zip(UNSEEN_COUNTS, map(float, map(sum, zip(*counts, strict=True))), strict=False))
