"""Estimates the memory of a worker that runs some blocks of a cut model. `python -m bench --only segments chain` compares it with peaks."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from math import inf, prod
from typing import Final

from msgspec import UNSET

from fog_common.wire.control.preflight_findings import BlockReport
from fog_learning.core.costs.demands import TORCH_FREE_MARKER, TORCH_FREE_WORKER_BYTES, WORKER_BYTES, value_bytes
from fog_learning.job.pretrained import front_of, is_pretrained, pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models import BlockFacts, ModelSpec
from fog_learning.models.layers import Flatten, Relu

EVALUATION_ACTIVATION_BYTES: Final = 2 << 20
"""The size of a block's output up to which a node with data evaluates more rows at once than it trains on."""
MAX_EVALUATION_ROWS: Final = 512
ACTIVATION_COPIES: Final = 2.5
"""A step needs what it keeps for the backward pass, the gradients of that, and the gaps that they leave in the heap."""
LOAN_COPIES: Final = 2
"""A part that borrows a tied tensor also has its gradient, and that again as a message."""
CUT_TRANSFORMERS_BYTES: Final = 95_000_000
"""What the library of a pretrained model adds to a worker that runs some of its blocks."""
ONNX_FRONT_BYTES: Final = TORCH_FREE_WORKER_BYTES + 45_000_000
"""A worker with ONNX Runtime and the readers of photos or texts, without a model."""


class BlockSums:
    """Sums over the blocks `first` to `end - 1` of a model, in constant time. An `end` of None is the model's."""

    def __init__(self, spec: ModelSpec) -> None:
        self.blocks = blocks = spec.facts()
        self._kept_by_block = [_kept_values(spec, index, block) for index, block in enumerate(blocks)]
        self._flops, self._trained, self._frozen, self._borrowed, self._kept = (
            list(accumulate(values, initial=0))
            for values in (
                (block.flops for block in blocks),
                (block.parameters - block.frozen for block in blocks),
                (block.frozen for block in blocks),
                (block.borrowed for block in blocks),
                self._kept_by_block,
            )
        )

    def width(self, cut: int) -> int:
        """Return the values of one row before this block."""
        return prod(self.blocks[cut - 1].output_shape)

    def flops(self, first: int, end: int | None) -> int:
        return _between(self._flops, first, end)

    def trained(self, first: int, end: int | None) -> int:
        return _between(self._trained, first, end)

    def lent(self, first: int, end: int | None) -> int:
        """Return the trained parameters that the blocks share with earlier ones."""
        return _between(self._borrowed, first, end) if first and self.blocks[first - 1].is_tied else 0

    def values(self, first: int, end: int | None, copies: float, rows: int, held: int) -> float:
        """Return the values that a worker needs for `copies` of the trained parameters, and `held` micro-batches.

        Each micro-batch has `rows` rows. With none held, the worker keeps one block's activations at a time.
        """
        weights = copies * self.trained(first, end) + _between(self._frozen, first, end)
        weights += _between(self._borrowed, first, end) * bool(first) + LOAN_COPIES * self.lent(first, end)
        if not held:
            return weights + rows * max(self._kept_by_block[first:end], default=0)
        return weights + rows * (held + ACTIVATION_COPIES - 1) * _between(self._kept, first, end)

    @staticmethod
    def worker_bytes(job: JobFile) -> int:
        """Return the memory of a worker without its blocks."""
        return WORKER_BYTES + (CUT_TRANSFORMERS_BYTES if is_pretrained(job.model) else 0)


def _between(sums: Sequence[int], first: int, end: int | None) -> int:
    return sums[-1 if end is None else end] - sums[first]


def segment_memory_bytes(job: JobFile, spec: ModelSpec, blocks: range, rows: int, copies: float) -> int:
    """Estimate the memory of a torch worker that trains these blocks on whole batches."""
    sums = BlockSums(spec)
    return sums.worker_bytes(job) + int(value_bytes(job) * sums.values(blocks.start, blocks.stop, copies, rows, 1))


def root_extra_bytes(job: JobFile, spec: ModelSpec) -> int:
    """Estimate what a root that evaluates the whole model needs besides its own blocks."""
    return value_bytes(job) * spec.parameters * (job.evaluation.where == "central")


def loading_bytes(job: JobFile, spec: ModelSpec) -> int:
    """Estimate the memory of a worker that starts by converting a whole pretrained base to a wider dtype, or return 0."""
    pretrained, wide_bytes = pretrained_of(job.model), value_bytes(job) * spec.parameters
    stored_bytes = pretrained.base.file.size_bytes if pretrained and pretrained.base else wide_bytes
    return BlockSums.worker_bytes(job) + stored_bytes + wide_bytes if stored_bytes < 0.75 * wide_bytes else 0


def onnx_front_memory_bytes(job: JobFile, cut_values: int) -> int | None:
    """Estimate the memory of a worker with the job's frozen front in ONNX Runtime. Return None if the job has none."""
    if (front := front_of(job.model)) is None:
        return None
    # The runtime holds the weights twice while it loads them. Two steps are under way, each as an array and a message.
    memory_bytes = ONNX_FRONT_BYTES + 2 * front.pinned.file.size_bytes + 4 * 4 * job.train.batch_size * cut_values
    return memory_bytes // 1000 * 1000 + TORCH_FREE_MARKER


def replica_copies(job: JobFile) -> int:
    """Return the size of a chain's replicas in copies of the weights. To keep a round's model, the root holds two more."""
    return state_copies(job) + 2 * (job.evaluation.keep_best or job.evaluation.keep_every is not None)


def flops_per_weight(blocks: Sequence[BlockFacts | BlockReport]) -> float:
    """Return that of one example's forward pass, or infinity if the blocks have not been measured."""
    weights = sum(block.parameters for block in blocks)
    return sum(block.flops for block in blocks) / weights if weights else inf


def state_copies(job: JobFile) -> int:
    """Return the size of the weights together with the optimiser's state, in copies of the weights."""
    if job.train.optimizer != "sgd":
        return 3
    return 2 if job.train.momentum else 1


def _kept_values(spec: ModelSpec, index: int, facts: BlockFacts) -> int:
    """Return how many values a block keeps of one example for its backward pass."""
    if spec.factory:
        return max(facts.kept_values, prod(facts.output_shape))
    count, shape = prod(facts.output_shape), facts.input_shape
    for layer in spec.blocks[index].layers:
        count += 0 if isinstance(layer, Relu | Flatten) else prod(shape)  # a ReLU keeps the next layer's input
        shape = layer.output(shape)
    return count


def rows_per_evaluation(job: JobFile, row_values: int, min_rows: int = 0) -> int:
    """Return the batch size with which a node with data evaluates. `row_values` is its blocks' largest output."""
    if job.evaluation.batch_size is not UNSET:
        return job.evaluation.batch_size
    rows_that_fit = EVALUATION_ACTIVATION_BYTES // (row_values * value_bytes(job))
    return max(min_rows or job.train.batch_size, min(MAX_EVALUATION_ROWS, rows_that_fit))
