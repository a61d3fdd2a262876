"""Demands, traffic and parameters of one model over several sources. A cycle is a step; each possible place of the junction is one way to run the job.

p sources, B examples in a step, Z_i values of an example's features from source i.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import prod
from statistics import fmean

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.control.slots import Slots
from fog_learning.core.costs.demands import BACKWARD, STANDARD_BLOCKS, TRAIN, UPDATE_FLOPS, Demands, Phase, activations, value_bytes, worker_bytes
from fog_learning.core.costs.traffic import Count, row_bytes, target_bytes
from fog_learning.core.method import AUTO
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.models.sources import JointSpec, branch, seen_shape
from fog_learning.research.vertical.settings import JointSettings, cut


class Sizes(Struct, frozen=True):
    """Of one job whose cut is known. Parameters are numbers, not bytes."""

    features: tuple[int, ...]
    """Values of an example's features, by slot."""
    branches: tuple[int, ...]
    """Parameters of each source's blocks."""
    junction: int
    """Parameters of the junction layer; 0 without one."""
    segments: tuple[int, ...]
    """Parameters of each segment, the junction layer left out."""

    @property
    def parameters(self) -> int:
        return sum(self.branches) + self.junction + sum(self.segments)


def sizes(job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int) -> Sizes:
    """spec: the job's model. The blocks of a custom module count as they were measured, on one source of the job's shape."""
    bounds, joint = (*cut(plan, spec.block_names), len(spec.block_names)), _joined(job, plan, spec, slots)
    features, shared = tuple(map(prod, joint.features)), joint.shared
    blocks = [block.parameters for block in shared.facts()]
    return Sizes(
        features=features,
        branches=tuple(each.parameters for each in joint.branches),
        junction=(sum(features) + 1) * prod(shared.input_shape) if joint.junction else 0,
        segments=tuple(sum(blocks[first - joint.first : last - joint.first]) for first, last in pairwise(bounds)),
    )


def joining(job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int) -> tuple[float, float]:
    """As Segments.joining."""
    joint, facts = _joined(job, plan, spec, slots), spec.facts()
    wide, one = joint.shared.facts()[0], facts[joint.first]
    own = fmean(branch.flops for branch in joint.branches) - sum(block.flops for block in facts[: joint.first])
    return own, float(wide.flops - one.flops) + 2.0 * sizes(job, plan, spec, slots).junction


def _joined(job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int) -> JointSpec:
    first, views = cut(plan, spec.block_names)[0], map(job.data.view, range(slots))
    branches = (branch(view, job.model, spec, seen_shape(job, spec, slot) or spec.input_shape, first) for slot, view in enumerate(views))
    return JointSpec(tuple(branches), spec, first, junction=bool(plan.init))


def demands(job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    """One way to run the job per possible place of the junction, or the one that the job names. ConfigError without a possible place."""
    names = spec.block_names
    if plan.start != AUTO:
        return (_demands_at(job, plan, spec, slots, test_examples),)
    last = names.index(plan.stages[0]) if plan.stages and plan.stages[0] in names else len(names)
    if last < 2:
        raise ConfigError(f"method.{plan.start_key}: model {spec.name} has {', '.join(names)}; there is no place to join the sources")
    return tuple(_demands_at(job, plan.starting(first), spec, slots, test_examples) for first in range(1, last))


def _demands_at(job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int, test_examples: int) -> Demands:
    bounds = (*cut(plan, spec.block_names), len(spec.block_names))
    first, facts, size, batch = bounds[0], spec.facts(), sizes(job, plan, spec, slots), job.train.batch_size
    branches = _joined(job, plan, spec, slots).branches
    flops = [float(sum(block.flops for block in facts[start:end])) for start, end in zip((0, *bounds), bounds, strict=False)]
    flops[0], flops[1] = max(float(each.flops) for each in branches), flops[1] + joining(job, plan, spec, slots)[1]
    up, later = batch * max(row_bytes(values, plan.wire, value_bytes(job)) for values in size.features), sum(flops[2:])
    between = batch * row_bytes(prod(facts[bounds[1] - 1].output_shape), plan.wire, value_bytes(job)) if later else 0.0
    above = (
        Phase("junction", flops[1] * batch, to="segment", bytes=between),
        Phase("segment", TRAIN * later * batch + UPDATE_FLOPS * sum(size.segments[1:]), len(size.segments) - 1, to="junction", bytes=between),
    )
    held = size.junction + size.segments[0]
    ops = 1 + slots / STANDARD_BLOCKS  # the features of each source pass a block of their own
    update = Phase("junction", flops[1] * batch + UPDATE_FLOPS * held)  # the gradient of its weights, and their step
    cycle = (
        Phase("source", flops[0] * batch, to="junction", bytes=up),
        *(above if later else ()),
        Phase("junction", ((BACKWARD if later else TRAIN) - 1.0) * flops[1] * batch, ops, to="source", bytes=up),
        Phase("source", BACKWARD * flops[0] * batch + UPDATE_FLOPS * max(size.branches)),
    )
    examples = test_examples / max(1, len(job.data.views))
    rated = examples * (sum(each.flops for each in branches) + sum(flops[1:])) if job.evaluation.where == "central" else 0.0
    rating = Phase("junction", rated, (slots + 1) * (1 + examples // 512), often=1 / job.evaluation.every, rates=True)
    # the last update of a round is part of its step's op, and overlaps nothing
    saving = Phase("junction", update.flops, 0.0, saves=plan.round_steps / (plan.save_every or plan.round_steps))
    state = 3 if job.train.optimizer != "sgd" else 2 if job.train.momentum else 1
    return Demands(
        title=f"sources joined before {spec.block_names[first]}",
        settings=plan.said(),
        blocks=first,
        cycle=cycle,
        cycles=plan.round_steps,
        beside=(replace(update, often=1.0 - 1.0 / plan.round_steps),),
        head_start=(Phase("junction", 0.0, 0.0, to="source", bytes=up), cycle[-1]),
        round=(rating, saving) if rated else (saving,),
        memory={
            "source": worker_bytes(job, max(size.branches), 2 * batch * max(map(activations, branches)), 2 + state),
            "junction": worker_bytes(job, held, 3 * batch * (sum(size.features) + activations(spec, first, bounds[1])), 2 + state),
            **({"segment": worker_bytes(job, max(size.segments[1:]), 2 * batch * activations(spec, bounds[1]), 2 + state)} if later else {}),
        },
    )


def traffic(job: JobFile, plan: JointSettings, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    """Features up and their gradients down, and the parameters after shared steps and evaluated rounds. The paper counts features and gradients."""
    slots, steps, value = len(job.data.views) or max((record.updates for record in records), default=1), plan.round_steps, value_bytes(job)
    size, bounds = sizes(job, plan, spec, slots), cut(plan, spec.block_names)
    between = [prod(spec.facts()[start - 1].output_shape) for start in bounds[1:]]
    formula = paper = 0.0
    for record in records:
        present = [slot for slot in range(slots) if Slots.in_bits(slot, record.slots)]
        paper += 2 * record.examples * sum(size.features[slot] for slot in present) * value
        formula += 2 * record.examples * sum(row_bytes(size.features[slot], plan.wire, value) for slot in present)
        formula += record.examples * sum(2 * row_bytes(values, plan.wire, value) + target_bytes(spec.classes) for values in between)
        branches = sum(size.branches[slot] for slot in present) * value
        formula += 2 * branches * (steps / plan.averages_every if plan.averages_every else 0.0)
        if collects(job, record.round):
            formula += branches + value * sum(size.segments[1:])
    return Count(steps * len(records), formula, paper)


def collects(job: JobFile, number: int) -> bool:
    """Whether the junction needs all parameters after this round."""
    return number >= job.train.rounds or (job.evaluation.where == "central" and number % job.evaluation.every == 0)
