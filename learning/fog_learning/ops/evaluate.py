"""Ops that evaluate a model. The loop itself is in fog_learning.training.supervised."""

from __future__ import annotations

from typing import Any

from fog_learning.backend.base import OpResult
from fog_learning.backend.tensors import TensorBackend
from fog_learning.ops.row import Arguments
from fog_learning.training.supervised import evaluate_rows


def evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """On the data set's test part: mean loss, and the scores of the job's loss, over `examples` rows. Blocks that `weights` lacks come from `own`."""
    return {}, evaluate_rows(backend, backend.rows.test(), inputs.get("own"), inputs["weights"])


def evaluate_local(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """On the slot's held-out rows (evaluation.where: federated); only examples = 0 where it has none."""
    return {}, evaluate_rows(backend, backend.rows.held(backend.slot_of(task, numbers)), inputs.get("own"), inputs["weights"])
