"""Demands of a star: a cycle is a round (fog_learning.core.costs.demands)."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_learning.compression.descriptor import CODING_COPIES, link_bytes
from fog_learning.core.costs.demands import (
    STANDARD_BLOCKS,
    TRAIN,
    UPDATE_FLOPS,
    Demands,
    Phase,
    evaluation,
    expected_steps,
    role_bytes,
    shared_values,
    value_bytes,
)
from fog_learning.core.costs.large_models import averaging_copies, large_bytes, training_copies
from fog_learning.core.op import CODE_FLOPS, combined
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.models.layers import Flatten, Linear, Relu
from fog_learning.protocols.evaluator.remote import EVALUATOR
from fog_learning.protocols.star.trainer import UNDONE

WITHOUT_GRAPH: Final = 0.4
"""Overhead of a block that trains without autograd (fog_learning.training.backends.dense), in that of one with it; measured: 0.31 to 0.41."""


def _block_overhead(job: JobFile, spec: ModelSpec) -> float:
    dense = all(isinstance(layer, Linear | Relu | Flatten) for block in spec.blocks for layer in block.layers)
    return WITHOUT_GRAPH if dense and not (spec.factory or spec.exits) and job.loss == "cross_entropy" and job.train.plain_loss else 1.0


def demands(
    job: JobFile, plan: StarSettings, spec: ModelSpec, slots: int, test_examples: int, passes: float = 1.0, keeps: bool = False
) -> tuple[Demands, ...]:
    """The only way to run the job. slots: number of trainers. passes: gradients of a batch per local step. keeps: a trainer has a whole model of its own."""
    steps, batch, parameters = expected_steps(job, plan.nominal_steps, slots), job.train.batch_size, spec.parameters
    shared = shared_values(spec, plan.layers)
    weights, slots = float(shared * value_bytes(job)), max(1, slots - job.held_out)
    own = (UNDONE + 1) * (1.0 if keeps else 1.0 - shared / parameters if plan.layers and parameters else 0.0)
    """Models that a trainer holds of its own state."""
    blocks = (len(spec.facts()) + len(spec.exits)) * _block_overhead(job, spec) + 1  # drawing a batch counts as a block
    inner = passes * steps * blocks / STANDARD_BLOCKS
    chosen = None if job.participation is None else job.participation.among(slots)
    updates = chosen or slots
    up, down = link_bytes(job, spec, updates, plan.layers) or (weights, weights)
    coded = int(job.compression is not None)
    saves_first = coded or job.stragglers.late == "accept" or keeps or bool(plan.layers) or job.data.shared is not None  # ADR 27
    work = (TRAIN * spec.flops * batch + UPDATE_FLOPS * parameters) * passes * steps + coded * CODE_FLOPS * parameters
    trainer = Phase("trainer", work, 1 + 2 * coded, to="server", bytes=up, steps=inner, saves=int(saves_first))
    kept = 0 if job.root_averaging.streams else updates
    """Updates that the server holds until the round closes."""
    flops = UPDATE_FLOPS * parameters * (updates + 1) + (combined(parameters, updates, job.averaging.rule) if kept else 0.0)
    server = Phase("server", flops + coded * CODE_FLOPS * parameters, updates + 1 + coded, to="trainer", bytes=down, cast=chosen is None, saves=1)
    training, averaging = 4.0, 7.0 + max(kept, updates * up / max(1.0, weights))  # small updates arrive in memory, all at once
    if large_bytes(job, spec):
        holds_call = (saves_first and not coded) or passes > 1 or job.checkpoint_every_s or job.stragglers.quorum < 1
        training = training_copies(job, spec) + bool(holds_call) + 2 * (passes > 1)
        averaging = averaging_copies(job, spec, updates) + kept * (coded or job.strategy is not UNSET) - coded
    return (
        Demands(
            title="",
            cycle=(trainer, server),
            beside=evaluation(job, spec, "server" if job.evaluation.at_root else EVALUATOR, test_examples),
            steps=steps,
            chosen=chosen,
            waits_for=job.stragglers.quorum,
            memory={
                "trainer": role_bytes(job, spec, training + own + coded * CODING_COPIES, trains=True),
                "server": role_bytes(job, spec, averaging + coded * CODING_COPIES, light=not job.evaluation.at_root),
            },
        ),
    )
