"""Demands and bytes of asynchronous rounds: a cycle is a round (fog_learning.costs.demands)."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_learning.costs.demands import Demands, role_bytes, value_bytes
from fog_learning.costs.traffic import Count
from fog_learning.job.participation import Participation
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.star import demands as star_demands
from fog_learning.star import traffic as star_traffic


def _sampled(job: JobFile, slots: int | None = None) -> JobFile:
    """The synchronous job whose rounds do the same work: so many nodes get a model each, and send an update."""
    assert job.rounds is not None
    return replace(job, rounds=None, participation=Participation(count=min(job.rounds.buffer, slots or job.rounds.buffer)))


def demands(job: JobFile, plan: Struct, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    """The only way to run the job. slots: number of trainers, each of which may have an update at the server."""
    (way,) = star_demands.demands(_sampled(job, slots), plan, spec, slots, test_examples)
    moved = 0 if job.averaging.streams else way.chosen or slots
    memory = {
        "trainer": role_bytes(job, spec, 5, trains=True),
        "server": role_bytes(job, spec, 7 + slots + moved, light=not job.evaluation.at_root),
    }
    return (replace(way, chosen=way.chosen or slots, waits_for=1.0, buffered=True, memory=memory),)


def traffic(job: JobFile, plan: Struct, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    """A model down and a change up for each counted update, and a model for each training that the last round has left running."""
    count = star_traffic.traffic(_sampled(job), plan, spec, records, stored)
    running = int.from_bytes(records[-1].unchosen).bit_count() if records else 0
    return count and replace(count, formula=count.formula + running * value_bytes(job) * spec.parameters)
