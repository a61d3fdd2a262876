"""Describes the FLOPs, bytes and memory that a learning method requires, so that the coordinator can choose nodes.

Training repeats a cycle, which is a sequence of phases. In a phase, all tasks of one role compute in parallel and then
send. The next phase begins when the slowest message has arrived. FLOPs are counted as in `fog_learning.models.layers`,
and a backward pass costs two forward passes.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any, Final, Protocol

from msgspec import Struct

from fog_common.buffers import is_large
from fog_learning.core.costs.sums import MATRIX_COPIES, exchanged_values, reading_bytes, working_bytes
from fog_learning.data.known import DATASETS
from fog_learning.job.blocks import shared_blocks
from fog_learning.job.model_traits import traits_of
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec


def expected_steps(job: JobFile, local_steps: int, slots: int) -> int:
    """Estimate the steps of the average node in a round.

    With `train.local_epochs` they follow from the size of the data set, if its name or `data.train_limit` tells that;
    else they are `local_steps`.
    """
    data = job.data
    known_train_examples = DATASETS[data.name].train_examples if data.name in DATASETS and not data.local else 0
    rows: float = min(filter(None, (known_train_examples, data.train_limit)), default=0)
    # The slots divide the data set, unless each node has its own files (`local`) or sees all examples (`views`).
    if not (data.local or data.views):
        rows /= max(1, slots)
    if job.evaluation.where == "federated" and not data.views:
        rows *= 1 - job.evaluation.holdout
    return job.train.steps_for(round(rows), local_steps) if rows else local_steps


WORKER_BYTES: Final = 250_000_000
"""Memory of a worker that has imported torch, without a model."""
TORCH_FREE_WORKER_BYTES: Final = 60_000_000
"""Memory of a worker that has not imported torch, without a model."""
LARGE_MODEL_EXTRA_BYTES: Final = 70_000_000
LARGE_TORCH_FREE_EXTRA_BYTES: Final = 30_000_000
"""What a worker with and without torch adds for a large model: full transfer buffers, and its libraries' pages."""
TORCH_FREE_MARKER: Final = 999
"""The last three digits that mark a memory requirement of WORKER_BYTES or more as one without torch.

A requirement is stored as one number, from which `interpreter_bytes` must be able to tell the kind of worker.
"""
SERVING_WORKER_BYTES: Final = 110_000_000
"""Memory of a worker with ONNX Runtime and an HTTP server instead of torch, without a model."""
TRANSFORMERS_BYTES: Final = 300_000_000
"""What a pretrained model adds besides its weights: the library, one example's activations, and the cache of images."""
FROZEN_COPIES: Final = 2
"""A frozen weight is in the module, and among the initial weights."""
ELEMENTWISE_FLOPS_PER_PARAMETER: Final = 8.0
"""The FLOPs per parameter of an operation that touches the weights once, such as an optimiser step or a mean.

This is more than its arithmetic, because memory bandwidth limits its speed.
"""
BACKWARD_PASS_COST: Final = 2.0
"""Cost of a backward pass, in forward passes."""
TRAINING_STEP_COST: Final = 3.0
"""Cost of a training step, in forward passes."""
BENCHMARK_MODEL_BLOCKS: Final = 4
"""Blocks of the model on which a node measures the overhead of an op."""


class Phase(Struct, frozen=True):
    """Work that all tasks of one role do in parallel, and the message that each sends afterwards."""

    role: str
    flops: float
    """FLOPs of one task."""
    ops: float = 1.0
    """Number of dispatches, each of which costs a node's overhead."""
    to: str = ""
    """The role to which the tasks send. It is empty if they send nothing."""
    bytes: float = 0.0
    """The bytes sent from or to one task with data. There are many of those, but only one task of any other role."""
    cast: bool = False
    """Whether the message is a broadcast, which is published once for all receivers."""
    often: float = 1.0
    """Fraction of the cycles in which the phase happens."""
    steps: float = 0.0
    """The training steps inside the ops, counted in steps of the benchmark model. Each adds overhead."""
    saves: float = 0.0
    """The number of checkpoints for which a task waits before it sends."""
    rates: bool = False
    """Whether the FLOPs are those of an evaluation."""
    parts: int = 1
    """The micro-batches into which the work and the bytes are divided. The phases that have several overlap."""
    window: int = 0
    """How many micro-batches may be under way between this phase and its role's next one, or 0 for any number."""
    batch_flops: float = 0.0
    """The part of `flops` that shrinks with the batch."""
    batch_shares: dict[str, float] = {}
    """The job's `train.batch_shares`."""
    node_bytes: dict[str, float] = {}
    """The bytes of each data node if their codecs differ. `bytes` is then their mean."""


class Requirements(Struct, frozen=True, kw_only=True):
    """The costs of one option for running a method, such as one cut point. Placement chooses among the options.

    A data task is a task that holds training data.
    """

    title: str
    """Title for a person, e.g. 'cut after c1'."""
    settings: dict[str, Any] = {}
    """The keys of the job's `method` section that this option sets."""
    blocks: int | None = None
    """The number of blocks before the first cut, or None if the model is not cut."""
    cycle: tuple[Phase, ...]
    steps: int = 1
    """Training steps in a cycle."""
    cycles: int = 1
    """Cycles in a round."""
    overlaps: bool = False
    """Whether cycles overlap, so that the slowest phase sets the pace instead of the sum of all."""
    chosen: int | None = None
    """The number of data tasks that are sampled for a cycle, or None if all take part."""
    waits_for: float = 1.0
    """The fraction of the participating data tasks for which a phase waits, counted from the fastest."""
    buffered: bool = False
    """Whether rounds are asynchronous: data tasks work all the time, and a cycle ends when `chosen` are done."""
    round: tuple[Phase, ...] = ()
    """Additional phases, once per round."""
    beside: tuple[Phase, ...] = ()
    """Work of other roles during the first phase of a cycle; the second phase waits for both."""
    head_start: tuple[Phase, ...] = ()
    """The last phases of the previous cycle, during which the work in `beside` is already running."""
    memory: dict[str, int] = {}
    """The memory of each role's worker, in bytes. Tasks that differ go by their ids, here and in the phases."""
    concurrency: int | None = None
    """With `buffered`, the number of data tasks that work at one time, or None if all do."""
    replicas: tuple[int, float] | None = None
    """The bytes of all tasks' replicas and those of a round's traffic, if the model and `cycle` do not tell them."""

    @property
    def round_steps(self) -> int:
        return self.steps * self.cycles


class StageCosts(Protocol):
    """The costs of a step for any cuts of a model. Part 0 runs on the nodes with data, 1 is the root, and 2 a stage."""

    cuts: list[int]
    """The blocks at which a part can begin, in order."""
    first_cuts: list[int]
    """Those at which part 1 can begin."""
    end: int
    """The block after the last part."""

    def flops(self, first: int, end: int) -> float: ...

    def cut_bytes(self, cut: int) -> float:
        """Return the bytes in each direction."""

    def memory_bytes(self, part: int, parts_behind: int, first: int, end: int) -> int: ...


class ChainCosts(StageCosts, Protocol):
    thin_link_settings: dict[str, Any]
    """The keys of the `method` section that would send fewer bytes, if the job allows any."""

    def requirements(self, cut: int | tuple[int, ...]) -> Requirements: ...


def value_bytes(job: JobFile) -> int:
    """Return the size of one value of the job's dtype."""
    return 8 if job.train.dtype == "float64" else 4


def shared_parameter_count(spec: ModelSpec, layers: Sequence[str]) -> int:
    """Return the number of parameters in the blocks that nodes exchange."""
    if traits_of(spec.name).is_from_sums and not spec.factory:
        return exchanged_values(spec)
    if not layers:
        return spec.exchanged  # all that are not frozen
    blocks = {block.name: block.parameters for block in spec.facts() if block.parameters}
    return sum(blocks.get(name, 0) for name in shared_blocks(layers, blocks))


def worker_memory_bytes(job: JobFile, parameters: int, activations: float, copies: float) -> int:
    """Estimate the memory of a worker that holds `copies` of all parameters, and `activations` further values."""
    return WORKER_BYTES + int(value_bytes(job) * (parameters * copies + activations))


def role_memory_bytes(
    job: JobFile, spec: ModelSpec, copies: float, trains: bool = False, torch_free: bool = False
) -> int:
    """Estimate the memory of a worker that holds `copies` of the full model.

    If it `trains`, this includes the activations that a batch keeps for its backward pass, counted twice.
    `torch_free` says that the worker does not import torch.
    """
    if job.fits_from_sums:
        reads_examples = trains or not torch_free  # otherwise the task only adds up what others send
        sums_bytes = working_bytes(job, spec, copies + MATRIX_COPIES, reads_examples)
        return (TORCH_FREE_WORKER_BYTES + sums_bytes) // 1000 * 1000 + TORCH_FREE_MARKER
    activations = activation_count(spec) * job.train.batch_size * 2 if trains else 0
    if job.trains_with_numpy:
        head_bytes = int(value_bytes(job) * (spec.parameters * copies + activations))
        reader_bytes = reading_bytes(job) if trains or not torch_free else 0
        return (TORCH_FREE_WORKER_BYTES + head_bytes + reader_bytes) // 1000 * 1000 + TORCH_FREE_MARKER
    frozen = spec.parameters - spec.exchanged
    memory_bytes = worker_memory_bytes(job, spec.exchanged, activations + min(copies, FROZEN_COPIES) * frozen, copies)
    pretrained = None if torch_free else pretrained_of(job.model)
    # `base` describes the pretrained weights. It is filled in when the job is submitted.
    if pretrained is not None and pretrained.base is not None:
        memory_bytes += TRANSFORMERS_BYTES + (0 if spec.factory else pretrained.base.file.size_bytes)
    torch_free_bytes = memory_bytes - WORKER_BYTES + TORCH_FREE_WORKER_BYTES
    runs_without_torch = torch_free and not spec.factory
    if is_large(spec.parameters * value_bytes(job)):
        if runs_without_torch:
            # Replace the last three digits by the marker.
            return (torch_free_bytes + LARGE_TORCH_FREE_EXTRA_BYTES) // 1000 * 1000 + TORCH_FREE_MARKER
        return memory_bytes + LARGE_MODEL_EXTRA_BYTES
    if runs_without_torch and torch_free_bytes < WORKER_BYTES:
        return torch_free_bytes
    return memory_bytes


def interpreter_bytes(memory_bytes: int) -> int:
    """Return the part of a memory requirement that is the interpreter, which all tasks of a worker share."""
    if memory_bytes >= WORKER_BYTES and memory_bytes % 1000 != TORCH_FREE_MARKER:
        return WORKER_BYTES
    return min(memory_bytes, TORCH_FREE_WORKER_BYTES)


def evaluation_phases(job: JobFile, spec: ModelSpec, role: str, test_examples: int) -> tuple[Phase, ...]:
    """Return the phase of central evaluation with its average cost per round, or nothing if the job has none."""
    if job.evaluation.where != "central" or not test_examples:
        return ()
    flops = float(spec.flops) * test_examples
    dispatches = 1 + test_examples / 512  # one more for each batch of 512 examples
    return (Phase(role, flops, dispatches, often=1 / job.evaluation.every, rates=True),)


def activation_count(spec: ModelSpec) -> int:
    """Return how many values one example's forward pass keeps for the backward pass."""
    return sum(max(facts.kept_values, prod(facts.output_shape)) for facts in spec.facts())
