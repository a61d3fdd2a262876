"""Estimates the computation, traffic and memory of federated averaging with one server (a star).

The coordinator chooses a job's nodes by these estimates. In the cost model of `fog_learning.core.costs.demands`, a job
repeats a `cycle` of phases, and other work such as evaluation runs `beside` it. Here the cycle is one round: a phase of
the trainers, then one of the server. A `Phase` gives the FLOPs, the number of dispatched computations, the bytes sent
(as a broadcast with `cast`), and the checkpoints to wait for (`saves`).
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_learning.compression.descriptor import COMPRESSION_MODEL_COPIES, link_bytes
from fog_learning.core.costs.demands import (
    BENCHMARK_MODEL_BLOCKS,
    ELEMENTWISE_FLOPS_PER_PARAMETER,
    TRAINING_STEP_COST,
    Phase,
    Requirements,
    evaluation_phases,
    expected_steps,
    role_memory_bytes,
    shared_parameter_count,
    value_bytes,
)
from fog_learning.core.costs.large_models import averaging_copies, large_model_bytes, training_copies
from fog_learning.core.op import CODEC_FLOPS, robust_rule_flops
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.models.layers import Flatten, Linear, Relu
from fog_learning.protocols.evaluator.remote import EVALUATOR
from fog_learning.protocols.star.trainer import MAX_UNDO_ROUNDS

NO_AUTOGRAD_OVERHEAD: Final = 0.4
"""The overhead of a block that trains without autograd, relative to one that trains with it.

Measurements of `fog_learning.training.backends.dense` range from 0.31 to 0.41.
"""


def _block_overhead(job: JobFile, spec: ModelSpec) -> float:
    """Return a block's relative overhead. Autograd is skipped for a plain MLP without user code or early exits."""
    dense = all(isinstance(layer, Linear | Relu | Flatten) for block in spec.blocks for layer in block.layers)
    has_plain_loss = job.loss == "cross_entropy" and job.train.has_default_loss
    return NO_AUTOGRAD_OVERHEAD if dense and not (spec.factory or spec.exits) and has_plain_loss else 1.0


def requirements(
    job: JobFile,
    plan: StarSettings,
    spec: ModelSpec,
    slots: int,
    test_examples: int,
    passes: float = 1.0,
    keeps: bool = False,
) -> tuple[Requirements, ...]:
    """Return the requirements of the job. The tuple has one item, because a star can only run in one way.

    Args:
        slots: The number of trainers, including any that `job.held_out` excludes from training.
        passes: How many gradients of a batch each local step computes.
        keeps: Whether each trainer keeps a full personalised model.
    """
    steps = expected_steps(job, plan.initial_local_steps, slots)
    batch = job.train.batch_size
    parameters = spec.parameters
    shared_value_count = shared_parameter_count(spec, plan.layers)
    weight_bytes = float(shared_value_count * value_bytes(job))
    slots = max(1, slots - job.held_out)
    # The weights that stay on a trainer, in copies of the model. It also keeps their earlier values, to undo rounds.
    if keeps:
        local_fraction = 1.0
    elif plan.layers and parameters:
        local_fraction = 1.0 - shared_value_count / parameters
    else:
        local_fraction = 0.0
    local_state_copies = (MAX_UNDO_ROUNDS + 1) * local_fraction
    # `facts()` has one item per block. Each early exit counts as a block too, and so does drawing a batch.
    blocks = (len(spec.facts()) + len(spec.exits)) * _block_overhead(job, spec) + 1
    # A node's overhead per step is measured on a benchmark model, so count in steps of that model.
    benchmark_steps = passes * steps * blocks / BENCHMARK_MODEL_BLOCKS
    sample_size = job.sample_size(slots)
    updates = sample_size or slots
    up_bytes, down_bytes = link_bytes(job, spec, updates, plan.layers) or (weight_bytes, weight_bytes)
    compresses = job.compression is not None
    codec_passes = 1 if compresses else 0
    codec_flops = codec_passes * CODEC_FLOPS * parameters
    compression_copies = COMPRESSION_MODEL_COPIES if compresses else 0
    # A trainer saves checkpoints only if it has state that the server's request cannot restore (ADR 27).
    trainer_checkpoints = (
        compresses or job.stragglers.late == "accept" or keeps or bool(plan.layers) or job.data.shared is not None
    )
    step_flops = TRAINING_STEP_COST * spec.flops * batch + ELEMENTWISE_FLOPS_PER_PARAMETER * parameters
    trainer_flops = step_flops * passes * steps + codec_flops
    trainer_phase = Phase(
        "trainer",
        trainer_flops,
        ops=1 + 2 * codec_passes,
        to="server",
        bytes=up_bytes,
        steps=benchmark_steps,
        saves=int(trainer_checkpoints),
        batch_flops=TRAINING_STEP_COST * spec.flops * batch * passes * steps,
        batch_shares=job.train.batch_shares or {},
    )
    held_updates = 0 if job.root_aggregation.sums_updates_on_arrival else updates
    robust_flops = robust_rule_flops(parameters, updates, job.averaging.rule) if held_updates else 0.0
    server_flops = ELEMENTWISE_FLOPS_PER_PARAMETER * parameters * (updates + 1) + robust_flops
    server_phase = Phase(
        "server",
        server_flops + codec_flops,
        ops=updates + 1 + codec_passes,
        to="trainer",
        bytes=down_bytes,
        cast=sample_size is None,
        saves=1,
    )
    # Memory is counted in copies of the model. Small updates arrive in memory, all at once.
    trainer_copies = 4.0
    server_copies = 7.0 + max(held_updates, updates * up_bytes / max(1.0, weight_bytes))
    if large_model_bytes(job, spec):  # 0 for a small model; a large one's copies are counted in detail
        keeps_received_model = (
            (trainer_checkpoints and not compresses)
            or passes > 1
            or job.checkpoint_every_s
            or job.stragglers.quorum < 1
        )
        trainer_copies = training_copies(job, spec)
        if keeps_received_model:
            trainer_copies += 1
        if passes > 1:
            trainer_copies += 2
        server_copies = averaging_copies(job, spec, updates)
        if compresses or job.strategy is not UNSET:
            server_copies += held_updates
        if compresses:
            server_copies -= 1
    return (
        Requirements(
            title="",  # only needed to tell several ways apart
            cycle=(trainer_phase, server_phase),
            beside=evaluation_phases(job, spec, "server" if job.evaluation.at_root else EVALUATOR, test_examples),
            steps=steps,
            chosen=sample_size,  # the trainers sampled for a round, or None for all
            waits_for=job.stragglers.quorum,  # the fraction of them for which a round waits
            memory={
                "trainer": role_memory_bytes(
                    job, spec, trainer_copies + local_state_copies + compression_copies, trains=True
                ),
                "server": role_memory_bytes(
                    job,
                    spec,
                    server_copies + compression_copies,
                    torch_free=not job.evaluation.at_root,
                ),
            },
        ),
    )
