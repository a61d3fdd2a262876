"""Traffic and demands of fcddt by formula. A cycle is a step, and each cut is one way to run the job. Bytes are those of tensors only.

p nodes, B_i rows of node i in a step, l_m values per row at the cut, |w_local| parameters below the cut.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import prod

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import RoundRecord
from fog_learning.core.costs.demands import BACKWARD, TRAIN, UPDATE_FLOPS, Demands, Phase, activations, evaluation, value_bytes, worker_bytes
from fog_learning.core.costs.traffic import Count, Traffic, row_bytes, target_bytes
from fog_learning.core.method import AUTO
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.research.fcddt.messages import Plan, cut_at


def per_step(spec: ModelSpec, plan: Plan, batches: Sequence[float], value_bytes: int = 4, regression: bool = False) -> Traffic:
    """Bytes of one step of this implementation. batches: B_i of each node; value_bytes: of the job's dtype."""
    first, end = cut_at(plan, spec.block_names)
    facts = spec.facts()
    width = prod(facts[first - 1].output_shape)
    tail = prod(facts[end - 1].output_shape) if plan.u_shaped else 0
    local = value_bytes * sum(block.parameters for block in [*facts[:first], *facts[end:]])
    row, tail_row = (row_bytes(values, plan.wire, value_bytes) for values in (width, tail))
    label = 0 if plan.u_shaped else target_bytes(spec.classes, value_bytes if regression else 0)
    rows, p = sum(batches), len(batches)
    if plan.frozen:
        return Traffic(rows * (row + label), 0.0, 0.0)
    return Traffic(
        up=rows * (row + tail_row + label) + p * local / plan.sync_every,
        down=rows * (row + tail_row),
        cast=local / plan.sync_every,
    )


def paper(spec: ModelSpec, first: int, batches: Sequence[float]) -> float:
    """Values per step by the paper's formula: sum_i (B_i l_m + |w_local|). first: first block of the trunk."""
    facts = spec.facts()
    return sum(batches) * prod(facts[first - 1].output_shape) + len(batches) * sum(block.parameters for block in facts[:first])


def traffic(job: JobFile, plan: Plan, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    """None with federated evaluation, because the history does not tell how many rows the fronts hold out."""
    if job.evaluation.where == "federated":
        return None
    first, _ = cut_at(plan, spec.block_names)
    size, steps = value_bytes(job), plan.round_steps
    formula, paper_bytes = 0.0, 0.0
    for (updates, examples), times in Counter((record.updates, record.examples) for record in records).items():  # most rounds are alike
        fronts = max(1, updates)
        batches = [examples / steps / fronts] * fronts
        step = per_step(spec, plan, batches, size, job.regression)
        formula += times * steps * (step.total + (0.0 if job.participation is None else (fronts - 1) * step.cast))  # no broadcast
        paper_bytes += times * steps * size * paper(spec, first, batches)
    return Count(steps * len(records), formula, paper_bytes)


def demands(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    """One way to run the job per possible cut, or the cut that the job names. ConfigError without a possible cut."""
    names = spec.block_names
    if plan.cut != AUTO:
        return (_cut(job, plan, spec, slots, test_examples),)
    last = len(names) - (plan.tail if plan.u_shaped else 0)
    if last < 2:
        raise ConfigError(f"method.cut: model {spec.name} has {len(names)} blocks ({', '.join(names)}); there is no place to cut it")
    return tuple(_cut(job, replace(plan, cut=first), spec, slots, test_examples) for first in range(1, last))


def _cut(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> Demands:
    first, end = cut_at(plan, spec.block_names)
    chosen = None if job.participation is None else job.participation.among(slots)
    slots = chosen or slots
    facts, batch = spec.facts(), job.train.batch_size
    front, trunk, tail = (sum(block.flops for block in part) for part in (facts[:first], facts[first:end], facts[end:]))
    local, rest = sum(block.parameters for block in [*facts[:first], *facts[end:]]), sum(block.parameters for block in facts[first:end])
    size = value_bytes(job)
    rows = batch * row_bytes(prod(facts[first - 1].output_shape), plan.wire, size)
    back = batch * row_bytes(prod(facts[end - 1].output_shape), plan.wire, size) if plan.u_shaped else 0.0
    labels = 0 if plan.u_shaped else batch * target_bytes(spec.classes, size if job.regression else 0)
    n, weights, sync = batch * slots, float(local * size), 1.0 / plan.sync_every
    forward = Phase("front", float(front * batch), to="trunk", bytes=rows + labels)
    late = 0.0 if spec.factory else float(trunk * n)  # the gradient of the trunk's weights; a custom module computes it at once
    update = Phase("trunk", late + UPDATE_FLOPS * rest)
    down, after = Phase("trunk", 0.0, 0.0, to="front", bytes=rows), _backward(plan, front * batch, local, weights, slots, sync)
    after = after if chosen is None else tuple(replace(phase, cast=False) for phase in after)
    parts = plan.micro_batches(plan.chosen(slots), plan.chosen(slots) * (rows + labels))
    if plan.frozen:
        cycle: tuple[Phase, ...] = (forward, Phase("trunk", TRAIN * trunk * n + UPDATE_FLOPS * (rest + local * slots), 2))
    elif plan.u_shaped:
        cycle = (
            forward,
            Phase("trunk", float(trunk * n), to="front", bytes=back),
            Phase("front", TRAIN * tail * batch, to="trunk", bytes=back),
            replace(down, flops=BACKWARD * trunk * n - late, ops=1.0),
            *after,
        )
    else:
        cycle = (forward, replace(down, flops=TRAIN * trunk * n - late, ops=parts, parts=parts), *after)
    exact = not plan.frozen and not plan.own  # the last update of a round comes before its checkpoint, and overlaps nothing
    last = (replace(down, often=1.0 / parts), after[0]) if plan.own or parts > 1 else ()  # the last Cuts, and the backward pass after them
    whole, optimiser = local + rest, 2 if job.train.optimizer != "sgd" else 1 if job.train.momentum else 0
    return Demands(
        title=f"cut after {spec.block_names[first - 1]}",
        settings={"cut": first},
        blocks=first,
        cycle=cycle,
        cycles=plan.round_steps,
        overlaps=plan.frozen,
        chosen=chosen,
        waits_for=1.0 - plan.straggler_rate,
        beside=() if plan.frozen else (replace(update, often=1.0 - exact / plan.round_steps),),
        head_start=last
        if plan.own
        else (
            *last,
            replace(after[-1], flops=0.0, ops=0.0),
        ),
        round=(*((update,) if exact else ()), *evaluation(job, spec, "trunk", test_examples), Phase("trunk", 0.0, 0.0, saves=1)),
        memory={
            "front": worker_bytes(job, local, 2 * batch * (activations(spec, 0, first) + activations(spec, end)), 4),
            "trunk": worker_bytes(job, whole, (2 if plan.frozen else 3) * n * activations(spec, first - 1, end), 4 + optimiser),
        },
    )


def _backward(plan: Plan, flops: float, local: int, weights: float, slots: int, sync: float) -> tuple[Phase, ...]:
    """The phases from the gradient of the cut to the next step."""
    if not plan.own:
        return (
            Phase("front", BACKWARD * flops, to="trunk", bytes=weights),
            Phase("trunk", UPDATE_FLOPS * local * slots, to="front", bytes=weights, cast=True),
        )
    return (
        Phase("front", BACKWARD * flops + UPDATE_FLOPS * local),
        Phase("front", 0.0, 0.0, to="trunk", bytes=weights, often=sync),
        Phase("trunk", UPDATE_FLOPS * local * slots, to="front", bytes=weights, cast=True, often=sync),
    )
