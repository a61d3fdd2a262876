"""Demands and bytes of asynchronous rounds: a cycle is a round (fog_learning.core.costs.demands)."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_learning.compression.descriptor import CODING_COPIES
from fog_learning.compression.link_bytes import link_bytes
from fog_learning.core.costs.demands import Demands, role_bytes, value_bytes
from fog_learning.core.costs.traffic import Count
from fog_learning.job.participation import Participation
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.protocols.star import demands as star_demands
from fog_learning.protocols.star import traffic as star_traffic


def _sampled(job: JobFile, size: int) -> JobFile:
    """The synchronous job without compression whose rounds do the same work: so many nodes get a model each, and send an update."""
    return replace(job, rounds=None, compression=None, participation=Participation(count=size))


def _exchange(job: JobFile, spec: ModelSpec, size: int, slots: int) -> tuple[float, float]:
    """Bytes (up, down) of one update. With compression a trainer gets the changes of all rounds since its last turn, or the model if that is less."""
    whole = float(spec.exchanged * value_bytes(job))
    coded = link_bytes(job, spec, size)
    return (whole, whole) if coded is None else (coded[0], min(whole, slots / size * coded[1]))


def demands(job: JobFile, plan: Struct, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    """The only way to run the job. slots: number of trainers, each of which may have an update at the server."""
    assert job.rounds is not None
    size, coded = max(1, min(job.rounds.buffer, slots)), job.compression is not None
    (way,) = star_demands.demands(_sampled(job, size), plan, spec, slots, test_examples)
    (trainer, server), (up, down) = way.cycle, _exchange(job, spec, size, slots)
    memory = {
        "trainer": role_bytes(job, spec, 5 + coded * CODING_COPIES, trains=True),
        "server": role_bytes(
            job, spec, 7 + coded * CODING_COPIES + slots + size * (coded + (not job.averaging.streams)), light=not job.evaluation.at_root
        ),
    }
    cycle = (replace(trainer, bytes=up, saves=int(coded)), replace(server, bytes=down))
    return (replace(way, cycle=cycle, chosen=size, waits_for=1.0, buffered=True, memory=memory),)


def traffic(job: JobFile, plan: Struct, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    """A model down and a change up for each counted update, and a model for each training that the last round has left running."""
    assert job.rounds is not None
    if not records or (count := star_traffic.traffic(_sampled(job, job.rounds.buffer), plan, spec, records, stored)) is None:
        return None
    updates, running = sum(record.updates for record in records), int.from_bytes(records[-1].unchosen).bit_count()
    size = max(1, records[-1].updates)
    up, down = _exchange(job, spec, size, size + running)
    ratings = count.formula - 2 * updates * spec.exchanged * value_bytes(job)
    return replace(count, formula=ratings + updates * up + (updates + running) * down)
