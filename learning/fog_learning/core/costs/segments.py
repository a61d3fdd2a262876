"""Estimates the memory of a worker that runs some blocks of a cut model. `python -m bench --only segments` compares it with peaks."""

from __future__ import annotations

from collections.abc import Iterable
from math import prod
from typing import Final

from msgspec import UNSET

from fog_learning.core.costs.demands import (
    TORCH_FREE_MARKER,
    TORCH_FREE_WORKER_BYTES,
    TRANSFORMERS_BYTES,
    WORKER_BYTES,
    value_bytes,
)
from fog_learning.job.pretrained import front_of, is_pretrained, pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.models.layers import Flatten, Relu

EVALUATION_ACTIVATION_BYTES: Final = 2 << 20
"""The size of a block's output up to which a node with data evaluates more rows at once than it trains on."""
MAX_EVALUATION_ROWS: Final = 512
ACTIVATION_COPIES: Final = 2.5
"""A step needs what it keeps for the backward pass, the gradients of that, and the gaps that they leave in the heap."""
MEASURING_BYTES: Final = 110_000_000
"""The parts of torch that the root imports to count the FLOPs of a custom module. transformers has them already."""
ONNX_FRONT_BYTES: Final = TORCH_FREE_WORKER_BYTES + 45_000_000
"""A worker with ONNX Runtime and the readers of photos or texts, without a model."""


def segment_memory_bytes(
    job: JobFile, spec: ModelSpec, blocks: Iterable[int], rows: int, copies: float, trains: bool = True
) -> int:
    """Estimate the memory of a torch worker that takes `rows` examples through these blocks in each step.

    It holds `copies` of their trained parameters. Unless it `trains`, it keeps one block's activations at a time.
    """
    facts = [spec.facts()[index] for index in blocks]
    kept = [_kept_values(spec, block.name) for block in facts]
    parameters = sum(block.frozen + copies * (block.parameters - block.frozen) for block in facts)
    activations = rows * (ACTIVATION_COPIES * sum(kept) if trains else max(kept))
    # Before it drops the other blocks, a node runs the whole pretrained base once, from its mapped file.
    pretrained = pretrained_of(job.model)
    base_bytes = TRANSFORMERS_BYTES + pretrained.base.file.size_bytes if pretrained and pretrained.base else 0
    return WORKER_BYTES + base_bytes + int(value_bytes(job) * (parameters + activations))


def root_extra_bytes(job: JobFile, spec: ModelSpec) -> int:
    """Estimate what the root needs besides its own blocks, to measure a custom module and to evaluate the model."""
    evaluation_bytes = value_bytes(job) * spec.parameters if job.evaluation.where == "central" else 0
    return evaluation_bytes + (MEASURING_BYTES if spec.factory and not is_pretrained(job.model) else 0)


def onnx_front_memory_bytes(job: JobFile, cut_values: int) -> int | None:
    """Estimate the memory of a worker with the job's frozen front in ONNX Runtime. Return None if the job has none."""
    if (front := front_of(job.model)) is None:
        return None
    # The runtime holds the weights twice while it loads them. Two steps are under way, each as an array and a message.
    memory_bytes = ONNX_FRONT_BYTES + 2 * front.pinned.file.size_bytes + 4 * 4 * job.train.batch_size * cut_values
    return memory_bytes // 1000 * 1000 + TORCH_FREE_MARKER


def state_copies(job: JobFile) -> int:
    """Return the size of the weights together with the optimiser's state, in copies of the weights."""
    if job.train.optimizer != "sgd":
        return 3
    return 2 if job.train.momentum else 1


def _kept_values(spec: ModelSpec, name: str) -> int:
    """Return how many values a block keeps of one example for its backward pass."""
    index = spec.block_names.index(name)
    facts = spec.facts()[index]
    if spec.factory:
        return max(facts.kept_values, prod(facts.output_shape))
    count, shape = prod(facts.output_shape), facts.input_shape
    for layer in spec.blocks[index].layers:
        count += 0 if isinstance(layer, Relu | Flatten) else prod(shape)  # a ReLU keeps the next layer's input
        shape = layer.output(shape)
    return count


def rows_per_evaluation(job: JobFile, row_values: int) -> int:
    """Return the batch size with which a node with data evaluates. `row_values` is its blocks' largest output."""
    if job.evaluation.batch_size is not UNSET:
        return job.evaluation.batch_size
    rows_that_fit = EVALUATION_ACTIVATION_BYTES // (row_values * value_bytes(job))
    return max(job.train.batch_size, min(MAX_EVALUATION_ROWS, rows_that_fit))
