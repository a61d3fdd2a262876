"""The memory and disk that tasks need for a large model, in copies of it (ADR 65). `python -m bench --only large` compares them with live workers."""

from __future__ import annotations

from math import prod
from typing import Final

from msgspec import UNSET

from fog_common.buffers import is_large
from fog_learning.core.costs.demands import shared_parameter_count, value_bytes
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec

MARGIN_COPIES: Final = 0.2
PENDING_UPDATE_BYTES: Final = 500_000
"""Memory of a server for each update that waits in a file."""
MIXING_COPIES: Final = 12
"""Of a node that averages with two neighbours: their values and its own, in float64, for two turns."""
MASKING_COPIES, UNMASKING_COPIES, NOISE_COPIES = 2.5, 1.5, 8
"""What `privacy` adds: at a trainer that masks, at the task that unmasks, and wherever noise is added."""
CHECKPOINTS_ON_DISK: Final = 3
"""On a disk at a time: the two that are kept, and the one that is being written."""
_OPTIMIZER_MOMENTS: Final = {"momentum": 1, "adam": 2, "yogi": 2}


def large_model_bytes(job: JobFile, spec: ModelSpec) -> int:
    """Return the size of the model; 0 if it is not large."""
    return size if is_large(size := spec.parameters * value_bytes(job)) else 0


def large_shared_bytes(job: JobFile, spec: ModelSpec) -> int:
    """The same of the part that travels and is checkpointed."""
    return (
        size if is_large(size := shared_parameter_count(spec, job.method.get("layers") or []) * value_bytes(job)) else 0
    )


def training_copies(job: JobFile, spec: ModelSpec) -> float:
    """Of the built-in loop: the parameters, their gradients, and what the optimiser adds."""
    train, largest_tensor_share = job.train, _largest_tensor_share(spec)
    optimizer_copies = bool(train.momentum) if train.optimizer == "sgd" else 2 + largest_tensor_share
    gradient_copies = bool(train.clip_norm) + bool(train.weight_decay and train.optimizer != "adamw")
    privacy_copies = MASKING_COPIES * bool(job.privacy.secure) + NOISE_COPIES * bool(job.privacy.per_row_dp)
    return (
        2
        + MARGIN_COPIES
        + privacy_copies
        + optimizer_copies
        + gradient_copies
        + (1 + largest_tensor_share if job.method.get("prox_mu") else 0)
    )


def averaging_copies(job: JobFile, spec: ModelSpec, updates: int = 0, is_root: bool = True) -> float:
    """Of a task that averages plain updates: the sum in float64 and the next model. The root has its optimiser and evaluation, too."""
    privacy_copies = UNMASKING_COPIES * bool(job.privacy.secure) + NOISE_COPIES * bool(job.privacy.per_node_dp)
    copies = 3 + MARGIN_COPIES + privacy_copies + updates * PENDING_UPDATE_BYTES / large_model_bytes(job, spec)
    if not is_root:
        return copies
    moments = _moment_count(job)
    server_step_copies = (
        6 if job.strategy is not UNSET else moments and 2 + moments + (1 + moments) * _largest_tensor_share(spec)
    )
    return (
        copies + server_step_copies + 1.5 * bool(job.evaluation.at_root or spec.factory) + bool(job.checkpoint_every_s)
    )


def checkpoint_bytes(job: JobFile, spec: ModelSpec) -> int:
    """Of the root's checkpoints, on its disk and on that of its replica holder."""
    kept_model_count = 0 if job.evaluation.keep_every is None else job.train.rounds // job.evaluation.keep_every
    return large_shared_bytes(job, spec) * (CHECKPOINTS_ON_DISK * (1 + _moment_count(job)) + kept_model_count)


def _moment_count(job: JobFile) -> int:
    return _OPTIMIZER_MOMENTS.get(job.method.get("server_optimizer", ""), 0)


def _largest_tensor_share(spec: ModelSpec) -> float:
    """The share of the largest tensor, of which temporary copies are made. That of a user's module is not known here."""
    return 0.25 if spec.factory else max(map(prod, spec.parameter_shapes().values())) / spec.parameters
