"""Estimates the FLOPs, memory and traffic of vertical federated learning, to place a job on nodes and for its reports.

The `plan` is the method's settings, in which `wire` is the codec for activations.

A cycle, a sequence of phases, is one training step. Each possible position of the junction (a cut) is one option for
running the job.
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
from fog_learning.core.costs.demands import (
    BACKWARD_PASS_COST,
    BENCHMARK_MODEL_BLOCKS,
    ELEMENTWISE_FLOPS_PER_PARAMETER,
    TRAINING_STEP_COST,
    Phase,
    Requirements,
    value_bytes,
)
from fog_learning.core.costs.segments import (
    ACTIVATION_COPIES,
    replica_copies,
    root_extra_bytes,
    segment_memory_bytes,
    state_copies,
)
from fog_learning.core.costs.traffic import TrafficEstimate, row_bytes, target_bytes
from fog_learning.core.method import AUTO
from fog_learning.job.sections import JobFile
from fog_learning.methods.vertical.settings import JointSettings, cut_points
from fog_learning.models import ModelSpec
from fog_learning.models.sources import JointSpec, branch_spec, source_input_shape

_EVALUATION_BATCH_SIZE = 512
"""The batch size that the estimate assumes for an evaluation."""


class JointSizes(Struct, frozen=True):
    """The sizes of a model whose cut is known. All are counts of values, not bytes."""

    features: tuple[int, ...]
    """The number of values that each source's branch outputs for one example."""
    branches: tuple[int, ...]
    """Parameters of each source's blocks."""
    junction: int
    """The number of parameters in the junction layer, or 0 if there is none."""
    segments: tuple[int, ...]
    """Parameters of each segment, the junction layer left out."""

    @property
    def parameters(self) -> int:
        return sum(self.branches) + self.junction + sum(self.segments)


def joint_sizes(job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int) -> JointSizes:
    """Return the sizes of the job's model `spec` over `slots` sources.

    The blocks of a custom module count as they were measured, on one source with the job's input shape.
    """
    bounds = (*cut_points(plan, spec.block_names), len(spec.block_names))
    joint = _joint_spec(job, plan, spec, slots)
    features = tuple(map(prod, joint.feature_shapes))
    shared = joint.shared
    block_parameters = [block.parameters for block in shared.facts()]  # `facts` gives each block's sizes and FLOPs
    return JointSizes(
        features=features,
        branches=tuple(branch_spec.parameters for branch_spec in joint.branches),
        junction=(sum(features) + 1) * prod(shared.input_shape) if joint.junction else 0,  # weights and biases
        segments=tuple(
            sum(block_parameters[start - joint.first_shared_block : end - joint.first_shared_block])
            for start, end in pairwise(bounds)
        ),
    )


def junction_extra_flops(job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int) -> tuple[float, float]:
    """Return the FLOPs per example that a branch and the first segment need beyond the same blocks for one source."""
    joint = _joint_spec(job, plan, spec, slots)
    block_facts = spec.facts()
    joined_block = joint.shared.facts()[0]
    single_source_block = block_facts[joint.first_shared_block]
    single_source_branch_flops = sum(block.flops for block in block_facts[: joint.first_shared_block])
    extra_branch_flops = fmean(branch.flops for branch in joint.branches) - single_source_branch_flops
    wider_block_flops = float(joined_block.flops - single_source_block.flops)
    junction_layer_flops = 2.0 * joint_sizes(job, plan, spec, slots).junction
    return extra_branch_flops, wider_block_flops + junction_layer_flops


def _joint_spec(job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int) -> JointSpec:
    first_shared_block = cut_points(plan, spec.block_names)[0]
    views = map(job.data.view, range(slots))
    branches = (
        branch_spec(view, job.model, spec, source_input_shape(job, spec, slot) or spec.input_shape, first_shared_block)
        for slot, view in enumerate(views)
    )
    # `junction_init` says how the junction layer is initialised, and is empty if there is no such layer.
    return JointSpec(tuple(branches), spec, first_shared_block, junction=bool(plan.junction_init))


def requirements(
    job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int, test_examples: int
) -> tuple[Requirements, ...]:
    """Return the requirements of the junction's position that the job names or, with `auto`, of every possible one.

    Raise ConfigError if the sources cannot be joined anywhere.
    """
    names = spec.block_names
    if plan.first_shared_block != AUTO:
        return (_requirements_for_cut(job, plan, spec, slots, test_examples),)
    # `stages` names the blocks at which the later segments begin. The junction must come before the first of them.
    block_limit = names.index(plan.stages[0]) if plan.stages and plan.stages[0] in names else len(names)
    if block_limit < 2:
        raise ConfigError(
            f"method.{plan.first_shared_block_key}: model {spec.name} has {', '.join(names)}; "
            "there is no place to join the sources"
        )
    return tuple(
        _requirements_for_cut(job, plan.with_first_shared_block(first_shared_block), spec, slots, test_examples)
        for first_shared_block in range(1, block_limit)
    )


def _requirements_for_cut(
    job: JobFile, plan: JointSettings, spec: ModelSpec, slots: int, test_examples: int
) -> Requirements:
    bounds = (*cut_points(plan, spec.block_names), len(spec.block_names))
    first_shared_block = bounds[0]
    block_facts = spec.facts()
    sizes = joint_sizes(job, plan, spec, slots)
    batch_size = job.train.batch_size
    joint = _joint_spec(job, plan, spec, slots)
    branches = joint.branches
    segment_flops = [float(sum(block.flops for block in block_facts[start:end])) for start, end in pairwise(bounds)]
    branch_flops = max(float(branch.flops) for branch in branches)
    _, joining_flops = junction_extra_flops(job, plan, spec, slots)
    segment_flops[0] += joining_flops
    junction_flops = segment_flops[0]
    later_segment_flops = sum(segment_flops[1:])
    feature_bytes = batch_size * max(row_bytes(values, plan.wire, value_bytes(job)) for values in sizes.features)
    segment_link_bytes = 0.0
    if later_segment_flops:
        junction_output_values = prod(block_facts[bounds[1] - 1].output_shape)
        segment_link_bytes = batch_size * row_bytes(junction_output_values, plan.wire, value_bytes(job))
    segment_phases = (
        Phase("junction", junction_flops * batch_size, to="segment", bytes=segment_link_bytes),
        Phase(
            "segment",
            TRAINING_STEP_COST * later_segment_flops * batch_size
            + ELEMENTWISE_FLOPS_PER_PARAMETER * sum(sizes.segments[1:]),
            ops=len(sizes.segments) - 1,
            to="junction",
            bytes=segment_link_bytes,
        ),
    )
    junction_parameters = sizes.junction + sizes.segments[0]
    # Each source's features add the overhead of one block. That of an op is measured on BENCHMARK_MODEL_BLOCKS blocks.
    junction_ops = 1 + slots / BENCHMARK_MODEL_BLOCKS
    # The junction computes the gradient of its weights, and takes the optimiser step.
    update_phase = Phase(
        "junction", junction_flops * batch_size + ELEMENTWISE_FLOPS_PER_PARAMETER * junction_parameters
    )
    # The junction's remaining work before it answers, in forward passes. The gradient of its weights comes later.
    answer_cost = (BACKWARD_PASS_COST if later_segment_flops else TRAINING_STEP_COST) - 1.0
    cycle = (
        Phase("source", branch_flops * batch_size, to="junction", bytes=feature_bytes),
        *(segment_phases if later_segment_flops else ()),
        Phase(
            "junction",
            answer_cost * junction_flops * batch_size,
            junction_ops,
            to="source",
            bytes=feature_bytes,
        ),
        Phase(
            "source",
            BACKWARD_PASS_COST * branch_flops * batch_size + ELEMENTWISE_FLOPS_PER_PARAMETER * max(sizes.branches),
        ),
    )
    examples = test_examples / max(1, len(job.data.views))
    evaluation_flops = 0.0
    if job.evaluation.where == "central":
        evaluation_flops = examples * (sum(branch.flops for branch in branches) + sum(segment_flops))
    evaluation_ops = (slots + 1) * (1 + examples // _EVALUATION_BATCH_SIZE)
    # `often` is the fraction of the rounds in which a phase happens, and `rates` marks an evaluation.
    evaluation_phase = Phase("junction", evaluation_flops, evaluation_ops, often=1 / job.evaluation.every, rates=True)
    # The last update of a round overlaps nothing, because the checkpoints need its result. `saves` is their number
    # in a round.
    checkpoint_phase = Phase(
        "junction", update_phase.flops, ops=0.0, saves=plan.round_steps / (plan.save_every or plan.round_steps)
    )
    # A task has its initial weights, their gradients, its state, and that again as a checkpoint.
    copies = 2 + 2 * state_copies(job)
    # The junction also has its layer and the sources' features, and receives all other parts to join them.
    junction_values = (
        copies * sizes.junction + ACTIVATION_COPIES * batch_size * sum(sizes.features) + 2 * sizes.parameters
    )
    memory = {
        "source": max(
            segment_memory_bytes(job, branch, range(len(branch.block_names)), batch_size, copies) for branch in branches
        ),
        "junction": segment_memory_bytes(job, joint.shared, range(bounds[1] - first_shared_block), batch_size, copies)
        + int(value_bytes(job) * junction_values)
        + root_extra_bytes(job, spec),
    }
    if later_segment_flops:
        memory["segment"] = max(
            segment_memory_bytes(job, spec, range(*span), batch_size, copies) for span in pairwise(bounds[1:])
        )
    collected_values = 0 if job.evaluation.where == "none" else sum(sizes.branches) + sum(sizes.segments[1:])
    replica_values = replica_copies(job) * (sizes.junction + sum(sizes.segments)) + collected_values
    link_values = (*sizes.features, *(prod(block_facts[start - 1].output_shape) for start in bounds[1:-1]))
    step_bytes = 2 * batch_size * sum(row_bytes(values, plan.wire, value_bytes(job)) for values in link_values)
    round_bytes = plan.round_steps * step_bytes + value_bytes(job) * collected_values / job.evaluation.every
    return Requirements(
        replicas=(value_bytes(job) * replica_values, round_bytes),
        title=f"sources joined before {spec.block_names[first_shared_block]}",
        settings=plan.cut_setting(),
        blocks=first_shared_block,
        cycle=cycle,
        cycles=plan.round_steps,
        # The junction's update runs in parallel with (`beside`) the sources' next forward pass. It already begins
        # during the last phases of the previous cycle (`head_start`).
        beside=(replace(update_phase, often=1.0 - 1.0 / plan.round_steps),),
        head_start=(Phase("junction", 0.0, ops=0.0, to="source", bytes=feature_bytes), cycle[-1]),
        round=(evaluation_phase, checkpoint_phase) if evaluation_flops else (checkpoint_phase,),
        memory=memory,
    )


def traffic(
    job: JobFile, plan: JointSettings, spec: ModelSpec, records: Sequence[RoundRecord], stored_value_bytes: int | None
) -> TrafficEstimate | None:
    """Estimate the traffic of the recorded rounds.

    It counts features, their gradients, and the parameters sent for averages and evaluations. The estimate also has
    the bytes by the formula of Malandrino and Chiasserini 2021, which counts only features and gradients.
    """
    slots = len(job.data.views) or max((record.updates for record in records), default=1)
    steps = plan.round_steps
    bytes_per_value = value_bytes(job)
    sizes = joint_sizes(job, plan, spec, slots)
    bounds = cut_points(plan, spec.block_names)
    segment_link_values = [prod(spec.facts()[start - 1].output_shape) for start in bounds[1:]]
    formula_bytes = paper_bytes = 0.0
    for record in records:
        # `record.slots` is a bitmap of the sources that took part in the round.
        present_slots = [slot for slot in range(slots) if Slots.in_bits(slot, record.slots)]
        paper_bytes += 2 * record.examples * sum(sizes.features[slot] for slot in present_slots) * bytes_per_value
        feature_bytes = sum(row_bytes(sizes.features[slot], plan.wire, bytes_per_value) for slot in present_slots)
        formula_bytes += 2 * record.examples * feature_bytes
        formula_bytes += record.examples * sum(
            2 * row_bytes(values, plan.wire, bytes_per_value) + target_bytes(spec.classes)
            for values in segment_link_values
        )
        branch_bytes = sum(sizes.branches[slot] for slot in present_slots) * bytes_per_value
        averages_per_round = steps / plan.average_branches_every if plan.average_branches_every else 0.0
        formula_bytes += 2 * branch_bytes * averages_per_round
        if collects_parameters(job, record.round):
            formula_bytes += branch_bytes + bytes_per_value * sum(sizes.segments[1:])
    return TrafficEstimate(steps * len(records), formula_bytes, paper_bytes)


def collects_parameters(job: JobFile, round_number: int) -> bool:
    """Whether the junction needs all parameters after this round."""
    return round_number >= job.train.rounds or (
        job.evaluation.where == "central" and round_number % job.evaluation.every == 0
    )
