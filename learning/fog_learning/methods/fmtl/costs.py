"""FLOPs, bytes and memory of a round. A node sends one last layer and gets two, whatever the number of nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import RoundRecord
from fog_learning.core.costs.demands import STANDARD_BLOCKS, TRAIN, UPDATE_FLOPS, Demands, Phase, role_bytes, value_bytes
from fog_learning.core.costs.traffic import Count
from fog_learning.core.op import Arguments, Work
from fog_learning.job.sections import JobFile
from fog_learning.methods.fmtl.plan import MultiTaskPlan
from fog_learning.models import ModelSpec

SERVER_COPIES: Final = 10
"""Last layers that the server holds for each node: sums, updates, calls, and products in float64."""


def mixing_flops(parameters: int, slots: float) -> float:
    """Of one product of an (n, n) matrix with n models, and of solving for that matrix."""
    return slots * (UPDATE_FLOPS * parameters + 2.0 * slots * (parameters + slots))


def mixing(work: Work, numbers: Arguments) -> float:
    return mixing_flops(work.parameters, float(numbers["slots"]))


def taking(work: Work, numbers: Arguments) -> float:
    return UPDATE_FLOPS * work.parameters * float(numbers["slots"]) + 2.0 * float(numbers["relate"]) * mixing(work, numbers)


def demands(job: JobFile, plan: Struct, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    assert isinstance(plan, MultiTaskPlan)
    steps, layer = plan.local_steps, spec.facts()[-1].parameters
    size, chosen = float(layer * value_bytes(job)), None if job.participation is None else job.participation.among(slots)
    trainer = Phase("trainer", TRAIN * spec.flops * job.train.batch_size * steps, to="server", bytes=size, steps=steps / STANDARD_BLOCKS, saves=1)
    server = Phase("server", mixing_flops(layer, slots), (chosen or slots) + 2, to="trainer", bytes=2 * size, saves=1)
    memory = {
        "trainer": role_bytes(job, spec, 4, trains=True),
        "server": role_bytes(job, spec, 2 + SERVER_COPIES * slots * layer / spec.parameters, light=True),
    }
    return (Demands(title="", cycle=(trainer, server), steps=steps, chosen=chosen, waits_for=job.stragglers.quorum, memory=memory),)


def traffic(job: JobFile, plan: Struct, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    """The paper sends one layer each way."""
    assert isinstance(plan, MultiTaskPlan)
    layers = float(spec.facts()[-1].parameters * value_bytes(job) * sum(record.updates for record in records))
    return Count(plan.local_steps * len(records), 3 * layers, 2 * layers)
