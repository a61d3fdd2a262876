"""FLOPs, bytes and memory of distillation by formula. Bytes are those of the outputs, without headers."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from fog_common.runtime.machine import RoundRecord
from fog_learning.core.costs.demands import STANDARD_BLOCKS, TRAIN, UPDATE_FLOPS, Demands, Phase, role_bytes, value_bytes
from fog_learning.core.costs.traffic import Count
from fog_learning.core.op import Arguments, Work, counted_steps
from fog_learning.job.sections import JobFile
from fog_learning.methods.distill.plan import DistillPlan
from fog_learning.models import ModelSpec
from fog_learning.protocols.star.own_state import UNDONE


def digest_steps(numbers: Arguments) -> float:
    return float(numbers["digest_steps"])


def digest_flops(work: Work, numbers: Arguments) -> float:
    return TRAIN * work.batch * digest_steps(numbers) + UPDATE_FLOPS * work.parameters


def revisit_flops(work: Work, numbers: Arguments) -> float:
    """Per label a node's rows count as those of its steps."""
    steps = counted_steps(numbers)
    return TRAIN * work.batch * steps + work.forward * (float(numbers["rows"]) or steps * work.batch_size)


def consensus_flops(work: Work, numbers: Arguments) -> float:
    """A row counts as a hundred outputs."""
    return UPDATE_FLOPS * 100 * float(numbers.get("rows") or 10)


def outputs_bytes(job: JobFile, plan: DistillPlan, spec: ModelSpec) -> int:
    """Of an update, and of a consensus."""
    return (plan.turn_rows(job) or spec.classes) * spec.classes * value_bytes(job)


def demands(job: JobFile, plan: Struct, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    """The only way to run the job. slots: number of trainers."""
    assert isinstance(plan, DistillPlan)
    batch, size = job.train.batch_size, outputs_bytes(job, plan, spec)
    steps = plan.local_steps + (0 if plan.per_label else plan.distill_steps)
    rated = test_examples / job.evaluation.every if job.evaluation.where == "central" else 0.0
    flops = (TRAIN * spec.flops * batch + UPDATE_FLOPS * spec.parameters) * steps + spec.flops * ((plan.turn_rows(job) or steps * batch) + rated)
    chosen = None if job.participation is None else job.participation.among(slots)
    updates = chosen or slots
    trainer = Phase("trainer", flops, 2, to="server", bytes=size, steps=steps * (len(spec.facts()) + 1) / STANDARD_BLOCKS, saves=1)
    server = Phase("server", UPDATE_FLOPS * size / value_bytes(job) * updates, updates + 1, to="trainer", bytes=size, cast=chosen is None, saves=1)
    memory = {"trainer": role_bytes(job, spec, 6 + UNDONE, trains=True), "server": role_bytes(job, spec, 0, light=True) + 8 * size}
    return (Demands(title="", cycle=(trainer, server), steps=steps, chosen=chosen, waits_for=job.stragglers.quorum, memory=memory),)


def traffic(job: JobFile, plan: Struct, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count:
    """The papers count an update and a consensus for each node."""
    assert isinstance(plan, DistillPlan)
    size, updates = outputs_bytes(job, plan, spec), sum(record.updates for record in records)
    return Count(plan.local_steps * len(records), size * (updates + (updates if job.participation else len(records))), 2.0 * size * updates)
