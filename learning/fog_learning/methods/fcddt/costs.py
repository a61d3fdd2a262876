"""Estimates the traffic and resource requirements of `fcddt`, a form of split learning.

The method is Fog Computing-based Decomposed Deep Training (Qian and Barzegaran 2021). The model, a sequence of blocks
(top-level layers), is cut into a front, which runs on each node with data, and a trunk, which runs on one node. With
`u_shaped`, the last blocks (the tail) run on the nodes with data too. `plan` holds these settings from the job file,
and `plan.wire` is the codec for the values at a cut. `spec.facts()` gives each block's shape, parameters and FLOPs.

The coordinator uses the requirements to choose nodes and a cut, and reports show the traffic beside the measured bytes.
The cost model describes a round as repeated cycles, and here one cycle is one training step. A cycle is a sequence of
phases, in each of which the fronts or the trunk compute and then send. Only the bytes of tensors are counted.

In the formulas, B_i is the batch size of node i, l_m the number of values per row (example) at the cut, and |w_local|
the number of parameters below the cut.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from math import prod

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import RoundRecord
from fog_learning.core.costs.demands import (
    BACKWARD_PASS_COST,
    ELEMENTWISE_FLOPS_PER_PARAMETER,
    TRAINING_STEP_COST,
    Phase,
    Requirements,
    evaluation_phases,
    value_bytes,
)
from fog_learning.core.costs.segments import (
    onnx_front_memory_bytes,
    root_extra_bytes,
    segment_memory_bytes,
    state_copies,
)
from fog_learning.core.costs.traffic import Traffic, TrafficEstimate, row_bytes, target_bytes
from fog_learning.core.method import AUTO
from fog_learning.job.sections import JobFile
from fog_learning.methods.fcddt.plan import Plan, cut_points
from fog_learning.models import ModelSpec


def traffic_per_step(
    spec: ModelSpec, plan: Plan, batches: Sequence[float], value_bytes: int = 4, regression: bool = False
) -> Traffic:
    """Return the bytes that one step sends. `batches` holds each node's B_i, and `value_bytes` is the dtype's size."""
    trunk_start, *_, trunk_end = cut_points(plan, spec.block_names)
    blocks = spec.facts()
    cut_values = prod(blocks[trunk_start - 1].output_shape)
    tail_values = prod(blocks[trunk_end - 1].output_shape) if plan.u_shaped else 0
    front_bytes = value_bytes * _trained_parameters(spec, [*range(trunk_start), *range(trunk_end, len(blocks))])
    cut_row_bytes = row_bytes(cut_values, plan.wire, value_bytes)
    tail_row_bytes = row_bytes(tail_values, plan.wire, value_bytes)
    label_bytes = 0 if plan.u_shaped else target_bytes(spec.classes, value_bytes if regression else 0)
    total_rows = sum(batches)
    front_count = len(batches)
    if plan.is_front_frozen:
        return Traffic(up=total_rows * (cut_row_bytes + label_bytes), down=0.0, broadcast=0.0)
    return Traffic(
        up=total_rows * (cut_row_bytes + tail_row_bytes + label_bytes) + front_count * front_bytes / plan.sync_every,
        down=total_rows * (cut_row_bytes + tail_row_bytes),
        broadcast=front_bytes / plan.sync_every,
    )


def paper_values_per_step(spec: ModelSpec, trunk_start: int, batches: Sequence[float]) -> float:
    """Return the values sent per step by the paper's formula, sum_i (B_i l_m + |w_local|)."""
    blocks = spec.facts()
    cut_values = prod(blocks[trunk_start - 1].output_shape)
    front_parameters = sum(block.parameters for block in blocks[:trunk_start])
    return sum(batches) * cut_values + len(batches) * front_parameters


def traffic(
    job: JobFile, plan: Plan, spec: ModelSpec, records: Sequence[RoundRecord], stored_value_bytes: int | None
) -> TrafficEstimate | None:
    """Estimate the traffic of the recorded rounds.

    The result has both the bytes that this implementation should send and those of the paper's formula. It is None with
    federated evaluation, because the history does not say how many rows the fronts hold out. `stored_value_bytes`, the
    size of a raw input value, is unused because no inputs are sent.
    """
    if job.evaluation.where == "federated":
        return None
    trunk_start, *_ = cut_points(plan, spec.block_names)
    bytes_per_value = value_bytes(job)
    steps = plan.round_steps
    formula_bytes = 0.0
    paper_bytes = 0.0
    # Most rounds are alike, so each kind is computed once. A record's `updates` is the number of fronts that took part.
    for (updates, examples), round_count in Counter((record.updates, record.examples) for record in records).items():
        front_count = max(1, updates)
        batches = [examples / steps / front_count] * front_count
        step_traffic = traffic_per_step(spec, plan, batches, bytes_per_value, job.regression)
        # If a round samples its fronts, they get the weights one by one, not by broadcast.
        extra_copy_bytes = 0.0 if job.participation is None else (front_count - 1) * step_traffic.broadcast
        formula_bytes += round_count * steps * (step_traffic.total + extra_copy_bytes)
        paper_bytes += round_count * steps * bytes_per_value * paper_values_per_step(spec, trunk_start, batches)
    return TrafficEstimate(steps * len(records), formula_bytes, paper_bytes)


def requirements(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Requirements, ...]:
    """Return the requirements of the cut that the job names or, with `auto`, of every possible cut.

    `slots` is the number of nodes with data. Raise ConfigError if the model cannot be cut.
    """
    names = spec.block_names
    if plan.cut != AUTO:
        return (_requirements_for_cut(job, plan, spec, slots, test_examples),)
    trunk_end = len(names) - (plan.tail if plan.u_shaped else 0)
    if trunk_end < 2:
        raise ConfigError(
            f"method.cut: model {spec.name} has {len(names)} blocks ({', '.join(names)}); there is no place to cut it"
        )
    return tuple(
        _requirements_for_cut(job, replace(plan, cut=trunk_start), spec, slots, test_examples)
        for trunk_start in range(1, trunk_end)
    )


def _requirements_for_cut(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> Requirements:
    """Return the phases and the memory of training with the cut in `plan`.

    A Phase takes a role, its FLOPs, and its number of `ops` (dispatched computations, each with an overhead). `often`
    is the fraction of the cycles in which it happens, `cast` means a broadcast, `parts` counts micro-batches, and
    `saves` counts checkpoints.
    """
    trunk_start, *_, trunk_end = cut_points(plan, spec.block_names)
    sample_size = None if job.participation is None else job.participation.sample_size(slots)
    slots = sample_size or slots
    blocks = spec.facts()
    batch = job.train.batch_size
    front_flops = sum(block.flops for block in blocks[:trunk_start])
    trunk_flops = sum(block.flops for block in blocks[trunk_start:trunk_end])
    tail_flops = sum(block.flops for block in blocks[trunk_end:])
    # The tail's weights travel with the front's.
    front_parameters = _trained_parameters(spec, [*range(trunk_start), *range(trunk_end, len(blocks))])
    trunk_parameters = _trained_parameters(spec, range(trunk_start, trunk_end))
    bytes_per_value = value_bytes(job)
    activation_bytes = batch * row_bytes(prod(blocks[trunk_start - 1].output_shape), plan.wire, bytes_per_value)
    if plan.u_shaped:
        tail_bytes = batch * row_bytes(prod(blocks[trunk_end - 1].output_shape), plan.wire, bytes_per_value)
        label_bytes = 0
    else:
        tail_bytes = 0.0
        label_bytes = batch * target_bytes(spec.classes, bytes_per_value if job.regression else 0)
    total_rows = batch * slots
    front_bytes = float(front_parameters * bytes_per_value)
    sync_frequency = 1.0 / plan.sync_every

    forward_phase = Phase("front", float(front_flops * batch), to="trunk", bytes=activation_bytes + label_bytes)
    # The trunk defers the gradient of its weights until it has answered the fronts. A user's own module, which has a
    # `factory`, computes it at once.
    deferred_flops = 0.0 if spec.factory else float(trunk_flops * total_rows)
    update_phase = Phase("trunk", deferred_flops + ELEMENTWISE_FLOPS_PER_PARAMETER * trunk_parameters)
    gradient_phase = Phase("trunk", flops=0.0, ops=0.0, to="front", bytes=activation_bytes)
    backward_phases = _backward_phases(plan, front_flops * batch, front_parameters, front_bytes, slots, sync_frequency)
    if sample_size is not None:
        backward_phases = tuple(replace(phase, cast=False) for phase in backward_phases)
    micro_batches = plan.micro_batch_count(batch, slots, prod(blocks[trunk_start - 1].output_shape))
    if plan.is_front_frozen:
        training_flops = TRAINING_STEP_COST * trunk_flops * total_rows
        update_flops = ELEMENTWISE_FLOPS_PER_PARAMETER * (trunk_parameters + front_parameters * slots)
        cycle: tuple[Phase, ...] = (forward_phase, Phase("trunk", training_flops + update_flops, ops=2))
    elif plan.u_shaped:
        cycle = (
            forward_phase,
            Phase("trunk", float(trunk_flops * total_rows), to="front", bytes=tail_bytes),
            Phase("front", TRAINING_STEP_COST * tail_flops * batch, to="trunk", bytes=tail_bytes),
            replace(gradient_phase, flops=BACKWARD_PASS_COST * trunk_flops * total_rows - deferred_flops, ops=1.0),
            *backward_phases,
        )
    else:
        cycle = (
            forward_phase,
            replace(
                gradient_phase,
                flops=TRAINING_STEP_COST * trunk_flops * total_rows - deferred_flops,
                ops=micro_batches,
                parts=micro_batches,
            ),
            *backward_phases,
        )

    # If the fronts are averaged in every step, the trunk's last update of a round comes before its checkpoint, and
    # overlaps nothing.
    syncs_every_step = not plan.is_front_frozen and not plan.takes_local_steps
    round_end_updates = (update_phase,) if syncs_every_step else ()
    # All its other updates run `beside` the fronts' next forward pass.
    overlapped_updates: tuple[Phase, ...] = ()
    if not plan.is_front_frozen:
        overlapped_updates = (replace(update_phase, often=1.0 - len(round_end_updates) / plan.round_steps),)
    # Those updates get a head start, because they begin during the last phases of the step before: the sending of the
    # last gradients at the cut, the fronts' backward pass, and the sending of the fronts' new weights.
    head_start: tuple[Phase, ...] = ()
    if plan.takes_local_steps or micro_batches > 1:
        head_start = (replace(gradient_phase, often=1.0 / micro_batches), backward_phases[0])
    if not plan.takes_local_steps:
        head_start += (replace(backward_phases[-1], flops=0.0, ops=0.0),)

    return Requirements(
        title=f"cut after {spec.block_names[trunk_start - 1]}",
        settings={"cut": trunk_start},
        blocks=trunk_start,
        cycle=cycle,
        cycles=plan.round_steps,
        overlaps=plan.is_front_frozen,
        chosen=sample_size,
        waits_for=1.0 - plan.straggler_rate,
        beside=overlapped_updates,
        head_start=head_start,
        round=(
            *round_end_updates,
            *evaluation_phases(job, spec, "trunk", test_examples),
            Phase("trunk", flops=0.0, ops=0.0, saves=1),
        ),
        memory=_memory_by_role(job, plan, spec, total_rows),
    )


def _memory_by_role(job: JobFile, plan: Plan, spec: ModelSpec, total_rows: int) -> dict[str, int]:
    trunk_start, *_, trunk_end = cut_points(plan, spec.block_names)
    on_nodes = [*range(trunk_start), *range(trunk_end, len(spec.block_names))]
    # A front has its initial weights, the received ones, their gradients, and those again as a message.
    front_copies = 2 if plan.is_front_frozen else 4 + plan.takes_local_steps * state_copies(job)
    front_bytes = onnx_front_memory_bytes(job, prod(spec.shape_before(trunk_start))) or segment_memory_bytes(
        job, spec, on_nodes, job.train.batch_size, front_copies, trains=not plan.is_front_frozen
    )
    # The trunk has the state of all blocks, that again as a checkpoint, and the gradients.
    trunk_copies = 2 * state_copies(job) + 1
    trunk_bytes = segment_memory_bytes(job, spec, range(trunk_start, trunk_end), total_rows, trunk_copies)
    front_state_bytes = trunk_copies * value_bytes(job) * _trained_parameters(spec, on_nodes)
    return {"front": front_bytes, "trunk": trunk_bytes + front_state_bytes + root_extra_bytes(job, spec)}


def _trained_parameters(spec: ModelSpec, indices: Iterable[int]) -> int:
    blocks = spec.facts()
    return sum(blocks[index].parameters - blocks[index].frozen for index in indices)


def _backward_phases(
    plan: Plan, flops: float, front_parameters: int, front_bytes: float, slots: int, sync_frequency: float
) -> tuple[Phase, ...]:
    """Return the phases between the arrival of the cut's gradient and the next step."""
    if not plan.takes_local_steps:
        return (
            Phase("front", BACKWARD_PASS_COST * flops, to="trunk", bytes=front_bytes),
            Phase(
                "trunk",
                ELEMENTWISE_FLOPS_PER_PARAMETER * front_parameters * slots,
                to="front",
                bytes=front_bytes,
                cast=True,
            ),
        )
    return (
        Phase("front", BACKWARD_PASS_COST * flops + ELEMENTWISE_FLOPS_PER_PARAMETER * front_parameters),
        Phase("front", flops=0.0, ops=0.0, to="trunk", bytes=front_bytes, often=sync_frequency),
        Phase(
            "trunk",
            ELEMENTWISE_FLOPS_PER_PARAMETER * front_parameters * slots,
            to="front",
            bytes=front_bytes,
            cast=True,
            often=sync_frequency,
        ),
    )
