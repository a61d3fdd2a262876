"""Demands of a method's tasks, by which placement compares nodes: FLOPs, bytes, memory. No tensors, no nodes, no clock.

A cycle repeats in training and consists of phases that follow each other. In a phase all tasks of one role compute side by side, then
send; the next phase begins when the slowest message has arrived. FLOPs follow fog_learning.models.layers: forward 1x, backward 2x.

    fcddt, cut after c1:  front  forward   -> trunk  activations
                          trunk  2x        -> front  gradients of the cut
                          front  backward  -> trunk  gradients of its weights
                          trunk  update    => front  weights, cast
                          trunk  1x        gradients of its own weights, beside the next forward
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any, Final

from msgspec import Struct

from fog_common.buffers import is_large
from fog_common.compat.deprecation import keep_old_names
from fog_learning.data.known import DATASETS
from fog_learning.job.blocks import shared_blocks
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec


def expected_steps(job: JobFile, local_steps: int, slots: int) -> int:
    """Estimate the steps of the average node in a round.

    With `train.local_epochs` they follow from the size of the data set, if its name or `data.train_limit` tells that; else they are `local_steps`.
    """
    data = job.data
    known_train_examples = DATASETS[data.name].train_examples if data.name in DATASETS and not data.local else 0
    rows: float = min(filter(None, (known_train_examples, data.train_limit)), default=0)
    if not (data.local or data.views):
        rows /= max(1, slots)
    if job.evaluation.where == "federated" and not data.views:
        rows *= 1 - job.evaluation.holdout
    return job.train.steps_for(round(rows), local_steps) if rows else local_steps


WORKER_BYTES: Final = 250_000_000
"""Memory of a worker that has imported torch, without a model."""
TORCH_FREE_WORKER_BYTES: Final = 60_000_000
"""The same without torch."""
LARGE_MODEL_EXTRA_BYTES: Final = 70_000_000
LARGE_TORCH_FREE_EXTRA_BYTES: Final = 30_000_000
"""What each of the two adds for a large model: full windows of frames, and the pages of its libraries."""
TORCH_FREE_MARKER: Final = 999
"""The last three digits of a need from WORKER_BYTES on that includes no torch. A need is stored as one number, which must tell its interpreter."""
SERVING_WORKER_BYTES: Final = 110_000_000
"""The same with ONNX Runtime and an HTTP server in place of torch."""
TRANSFORMERS_BYTES: Final = 300_000_000
"""What a pretrained model adds besides its weights: the library, one example's activations, and the cache of images."""
UPDATE_FLOPS: Final = 8.0
"""FLOPs per parameter of an operation that touches the weights once (an optimiser step, a mean); bound by memory, hence more than its
arithmetic."""
BACKWARD_PASS_COST: Final = 2.0
"""Cost of a backward pass, in forward passes."""
TRAINING_STEP_COST: Final = 3.0
"""Cost of a training step, in forward passes."""
BENCHMARK_MODEL_BLOCKS: Final = 4
"""Blocks of the model on which a node measures the overhead of an op."""


class Phase(Struct, frozen=True):
    """Work that all tasks of `role` do side by side."""

    role: str
    flops: float
    """FLOPs of one task."""
    ops: float = 1.0
    """Number of dispatches, each of which costs a node's overhead."""
    to: str = ""
    """Role to which the tasks send; '': nothing is sent."""
    bytes: float = 0.0
    """Bytes from or to one data task: data tasks are many, other tasks are one."""
    cast: bool = False
    """The message is published once for all receivers."""
    often: float = 1.0
    """Fraction of the cycles in which the phase happens."""
    steps: float = 0.0
    """Training steps inside the ops, counted in steps of the standard model; each has an overhead of its own."""
    saves: float = 0.0
    """Saves for which a task waits before it sends."""
    rates: bool = False
    """The FLOPs are those of an evaluation."""
    parts: int = 1
    """One task computes for many in so many equal parts, and sends after each."""


class Requirements(Struct, frozen=True, kw_only=True):
    """One way to run a method."""

    title: str
    """Title for a person, e.g. 'cut after c1'."""
    settings: dict[str, Any] = {}
    """Keys of the job's `method` section that this way fixes."""
    blocks: int | None = None
    """Number of blocks of the first segment; None for a model that is not cut."""
    cycle: tuple[Phase, ...]
    steps: int = 1
    """Training steps in a cycle."""
    cycles: int = 1
    """Cycles in a round."""
    overlaps: bool = False
    """Cycles overlap, so that the slowest phase sets the pace instead of the sum of all."""
    chosen: int | None = None
    """Data tasks that take part in a cycle, drawn at random; None: all."""
    waits_for: float = 1.0
    """Fraction of the data tasks that take part, the fastest, for which a phase waits."""
    buffered: bool = False
    """All data tasks work all the time, and a cycle ends whenever `chosen` of them are done."""
    round: tuple[Phase, ...] = ()
    """Additional phases, once per round."""
    beside: tuple[Phase, ...] = ()
    """Work of other roles during the first phase of a cycle; the second phase waits for both."""
    head_start: tuple[Phase, ...] = ()
    """The end of the cycle before, during which that work runs already."""
    memory: dict[str, int] = {}
    """role -> bytes of its worker."""
    concurrency: int | None = None
    """With `buffered`: only so many data tasks work at a time; None: all."""

    @property
    def round_steps(self) -> int:
        return self.steps * self.cycles


def value_bytes(job: JobFile) -> int:
    """Bytes of one value of the job's dtype."""
    return 8 if job.train.dtype == "float64" else 4


def shared_parameter_count(spec: ModelSpec, layers: Sequence[str]) -> int:
    """Parameters of the blocks that travel."""
    if not layers:
        return spec.exchanged
    blocks = {block.name: block.parameters for block in spec.facts() if block.parameters}
    return sum(blocks.get(name, 0) for name in shared_blocks(layers, blocks))


def worker_memory_bytes(job: JobFile, parameters: int, activations: float, copies: float) -> int:
    """Estimated memory of a worker in bytes. copies: of all parameters; activations: values alive at once."""
    return WORKER_BYTES + int(value_bytes(job) * (parameters * copies + activations))


def role_memory_bytes(
    job: JobFile, spec: ModelSpec, copies: float, trains: bool = False, torch_free: bool = False
) -> int:
    """Memory of a worker that holds `copies` of the whole model and, if it trains, what a batch keeps for its backward pass.

    light: it needs no torch.
    """
    memory_bytes = worker_memory_bytes(
        job, spec.parameters, activation_count(spec) * job.train.batch_size * 2 if trains else 0, copies
    )
    if not torch_free and (section := pretrained_of(job.model)) is not None and section.base is not None:
        memory_bytes += TRANSFORMERS_BYTES + (0 if spec.factory else section.base.file.size_bytes)
    torch_free_bytes = memory_bytes - WORKER_BYTES + TORCH_FREE_WORKER_BYTES
    if is_large(spec.parameters * value_bytes(job)):
        return (
            (torch_free_bytes + LARGE_TORCH_FREE_EXTRA_BYTES) // 1000 * 1000 + TORCH_FREE_MARKER
            if torch_free and not spec.factory
            else memory_bytes + LARGE_MODEL_EXTRA_BYTES
        )
    return torch_free_bytes if torch_free and not spec.factory and torch_free_bytes < WORKER_BYTES else memory_bytes


def interpreter_bytes(memory_bytes: int) -> int:
    """The part of a worker's memory that its tasks share."""
    return (
        WORKER_BYTES
        if memory_bytes >= WORKER_BYTES and memory_bytes % 1000 != TORCH_FREE_MARKER
        else min(memory_bytes, TORCH_FREE_WORKER_BYTES)
    )


def evaluation_phases(job: JobFile, spec: ModelSpec, role: str, test_examples: int) -> tuple[Phase, ...]:
    """The phase of a central evaluation, with its average cost per round; () without one."""
    if job.evaluation.where != "central" or not test_examples:
        return ()
    return (
        Phase(
            role, float(spec.flops) * test_examples, 1 + test_examples / 512, often=1 / job.evaluation.every, rates=True
        ),
    )


def activation_count(spec: ModelSpec, first: int = 0, last: int | None = None) -> int:
    """Values that a forward pass of one example through blocks first..last-1 keeps for its backward."""
    return sum(prod(facts.output_shape) for facts in spec.facts()[first:last])


keep_old_names(__name__)
