"""Estimates the traffic and resource requirements of centralised training, in which one node trains on all samples.

The cost model describes a round as repeated cycles of phases, and here one cycle is one optimiser step. Only the bytes
of tensors are counted.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

from fog_common.runtime.machine import RoundRecord
from fog_learning.core.costs.demands import (
    ELEMENTWISE_FLOPS_PER_PARAMETER,
    TRAINING_STEP_COST,
    Phase,
    Requirements,
    activation_count,
    evaluation_phases,
    value_bytes,
    worker_memory_bytes,
)
from fog_learning.core.costs.traffic import Traffic, TrafficEstimate, target_bytes
from fog_learning.job.sections import JobFile
from fog_learning.methods.centralized.messages import Plan
from fog_learning.models import ModelSpec


def traffic_per_step(spec: ModelSpec, samples: int, steps: int, value_bytes: int = 4, number_bytes: int = 0) -> Traffic:
    """Return the bytes of uploading all samples and their targets once, spread evenly over `steps` steps.

    `value_bytes` is the size of an input value. `number_bytes` is that of a regression target, or 0 for class labels.
    """
    return Traffic(
        up=samples * (value_bytes * prod(spec.input_shape) + target_bytes(spec.classes, number_bytes)) / steps,
        down=0.0,
        broadcast=0.0,
    )


def paper_values_per_step(spec: ModelSpec, batches: Sequence[int]) -> int:
    """Return the values per step as Qian and Barzegaran 2021 count them: sum_i B_i d, for B_i samples of d values."""
    return sum(batches) * prod(spec.input_shape)


def traffic(
    job: JobFile, plan: Plan, spec: ModelSpec, records: Sequence[RoundRecord], stored_value_bytes: int | None
) -> TrafficEstimate | None:
    """Estimate the traffic of the recorded rounds.

    Samples travel as they are stored, so the result is None if `stored_value_bytes`, the size of a stored input value,
    is not known. The result has both the bytes that this implementation should send and those of the paper's formula.
    """
    if stored_value_bytes is None:
        return None
    steps = plan.round_steps * len(records)
    sample_count = int(records[-1].numbers["samples"])  # `numbers` holds the round's metrics
    regression_target_bytes = 8 if job.regression else 0
    step_traffic = traffic_per_step(spec, sample_count, steps, stored_value_bytes, regression_target_bytes)
    formula_bytes = steps * step_traffic.total
    # In a federated evaluation the sources evaluate the model, which is broadcast to them each time.
    if job.evaluation.where == "federated":
        evaluations = sum(job.evaluation.is_due(record.round, job.train.rounds) for record in records)
        formula_bytes += spec.parameters * value_bytes(job) * evaluations
    paper_bytes = float(value_bytes(job) * paper_values_per_step(spec, [record.examples for record in records]))
    return TrafficEstimate(steps, formula_bytes, paper_bytes)


def requirements(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Requirements, ...]:
    """Return the requirements of the only option for running the job, with `slots` sources."""
    batch = job.train.batch_size * slots
    parameters = spec.parameters
    # The memory is estimated as twice the activations that a batch keeps for its backward pass, and five copies of the
    # parameters.
    activation_values = activation_count(spec) * batch * 2
    # A cycle does not count the samples, which are uploaded only once.
    return (
        Requirements(
            title="",
            cycle=(
                Phase("center", TRAINING_STEP_COST * spec.flops * batch + ELEMENTWISE_FLOPS_PER_PARAMETER * parameters),
            ),
            cycles=plan.round_steps,
            round=evaluation_phases(job, spec, "center", test_examples),
            memory={"center": worker_memory_bytes(job, parameters, activation_values, copies=5)},
        ),
    )
