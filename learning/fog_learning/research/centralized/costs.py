"""Traffic and demands of centralized training by formula. A cycle is a step. Bytes are those of tensors only."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

from fog_common.runtime.machine import RoundRecord
from fog_learning.core.costs.demands import TRAIN, UPDATE_FLOPS, Demands, Phase, activations, evaluation, value_bytes, worker_bytes
from fog_learning.core.costs.traffic import Count, Traffic, target_bytes
from fog_learning.core.method import ledger_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.research.centralized.messages import Plan


def per_step(spec: ModelSpec, samples: int, steps: int, value_bytes: int = 4, number_bytes: int = 0) -> Traffic:
    """Bytes of one of `steps` steps if all samples (values and target) go up once. number_bytes: as of target_bytes."""
    return Traffic(up=samples * (value_bytes * prod(spec.input_shape) + target_bytes(spec.classes, number_bytes)) / steps, down=0.0, cast=0.0)


def paper(spec: ModelSpec, batches: Sequence[int]) -> int:
    """Values per step by the formula of the FCDDT paper: sum_i B_i d, for B_i rows of node i and d values per sample."""
    return sum(batches) * prod(spec.input_shape)


def traffic(job: JobFile, plan: Plan, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    """None without `stored`, because samples travel as they are stored."""
    if stored is None:
        return None
    steps = plan.round_steps * len(records)
    formula = steps * per_step(spec, int(records[-1].numbers["samples"]), steps, stored, 8 if job.regression else 0).total
    if job.evaluation.where == "federated":  # one broadcast of the model for each evaluation
        formula += spec.parameters * value_bytes(job) * sum(ledger_of(job).rates(record.round) for record in records)
    return Count(steps, formula, float(value_bytes(job) * paper(spec, [record.examples for record in records])))


def demands(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    """The only way to run the job. slots: number of sources."""
    batch, parameters = job.train.batch_size * slots, spec.parameters
    kept = activations(spec) * batch * 2
    return (
        Demands(  # a cycle does not count the samples, which go up once
            title="",
            cycle=(Phase("center", TRAIN * spec.flops * batch + UPDATE_FLOPS * parameters),),
            cycles=plan.round_steps,
            round=evaluation(job, spec, "center", test_examples),
            memory={"center": worker_bytes(job, parameters, kept, 5)},
        ),
    )
