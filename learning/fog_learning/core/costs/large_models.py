"""Estimates the memory and disk space that training needs for a large model, counted in copies of the model.

The coordinator uses this to choose nodes for a job's tasks. `python -m bench --only large` compares the estimates with
live workers.
"""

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
"""The memory that a server needs for each update that waits in a file."""
MIXING_COPIES: Final = 12
"""The copies on a node that mixes (averages) its model with those of two neighbours.

It holds three models, in float64 at two copies each, for two iterations.
"""
MASKING_COPIES, UNMASKING_COPIES, NOISE_COPIES = 2.5, 1.5, 8
"""What privacy adds: for secure aggregation at a trainer and at the unmasking server, and wherever differential privacy
adds noise.
"""
CHECKPOINTS_ON_DISK: Final = 3
"""The checkpoints on a disk at one time: the two that are kept, and the one that is being written."""
_OPTIMIZER_MOMENTS: Final = {"momentum": 1, "adam": 2, "yogi": 2}


def large_model_bytes(job: JobFile, spec: ModelSpec) -> int:
    """Return the size of the model, or 0 if it does not count as large."""
    size = spec.parameters * value_bytes(job)
    return size if is_large(size) else 0


def large_shared_bytes(job: JobFile, spec: ModelSpec) -> int:
    """Return the size of the part of the model that is sent and checkpointed, or 0 if that is not large.

    If the method has `layers`, only those are sent.
    """
    size = shared_parameter_count(spec, job.method.get("layers") or []) * value_bytes(job)
    return size if is_large(size) else 0


def training_copies(job: JobFile, spec: ModelSpec) -> float:
    """Return the copies that the built-in training loop holds: parameters, gradients and optimiser state."""
    train = job.train
    largest_tensor_share = _largest_tensor_share(spec)
    momentum_copies = 1 if train.momentum else 0
    # Adam keeps two moments, and a temporary copy of one tensor.
    optimizer_copies = momentum_copies if train.optimizer == "sgd" else 2 + largest_tensor_share
    # Clipping, and weight decay that is added to the gradient, each count as a further copy of the gradient.
    gradient_copies = 1 if train.clip_norm else 0
    if train.weight_decay and train.optimizer != "adamw":
        gradient_copies += 1
    privacy_copies = MASKING_COPIES if job.privacy.secure else 0.0
    if job.privacy.per_row_dp:
        privacy_copies += NOISE_COPIES
    fedprox_copies = 1 + largest_tensor_share if job.method.get("prox_mu") else 0
    # The 2 stands for the parameters and their gradients.
    return 2 + MARGIN_COPIES + privacy_copies + optimizer_copies + gradient_copies + fedprox_copies


def averaging_copies(job: JobFile, spec: ModelSpec, updates: int = 0, is_root: bool = True) -> float:
    """Return the copies that a task holds to average uncompressed updates: the float64 sum and the next model.

    The root also needs memory for its server optimiser and for evaluation.
    """
    privacy_copies = UNMASKING_COPIES if job.privacy.secure else 0.0
    if job.privacy.per_node_dp:
        privacy_copies += NOISE_COPIES
    # The float64 sum takes 2 copies, and the next model 1.
    copies = 3 + MARGIN_COPIES + privacy_copies + updates * PENDING_UPDATE_BYTES / large_model_bytes(job, spec)
    if not is_root:
        return copies
    moments = _moment_count(job)
    if job.strategy is not UNSET:  # a user's own aggregation code
        server_step_copies = 6.0
    elif moments:
        server_step_copies = 2 + moments + (1 + moments) * _largest_tensor_share(spec)
    else:
        server_step_copies = 0.0
    # The root builds the model in torch if it evaluates, or if the model is a user's module.
    torch_model_copies = 1.5 if job.evaluation.at_root or spec.factory else 0.0
    checkpoint_copies = 1 if job.checkpoint_every_s else 0
    return copies + server_step_copies + torch_model_copies + checkpoint_copies


def checkpoint_bytes(job: JobFile, spec: ModelSpec) -> int:
    """Return the disk space that the root's checkpoints take, on its node and again on the node with their replica."""
    kept_model_count = 0 if job.evaluation.keep_every is None else job.train.rounds // job.evaluation.keep_every
    return large_shared_bytes(job, spec) * (CHECKPOINTS_ON_DISK * (1 + _moment_count(job)) + kept_model_count)


def _moment_count(job: JobFile) -> int:
    return _OPTIMIZER_MOMENTS.get(job.method.get("server_optimizer", ""), 0)


def _largest_tensor_share(spec: ModelSpec) -> float:
    """Return the largest tensor's share of the model, since temporary copies are made of it.

    The tensors of a custom module are not known here, so its share is a guess.
    """
    return 0.25 if spec.factory else max(map(prod, spec.parameter_shapes().values())) / spec.parameters
