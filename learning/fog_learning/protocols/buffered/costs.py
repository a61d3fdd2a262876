"""Demands and bytes of asynchronous rounds: a cycle is a round (fog_learning.core.costs.demands)."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_learning.compression.descriptor import CODING_COPIES, link_bytes
from fog_learning.compression.messages import CHANGES
from fog_learning.core.costs.demands import Demands, role_bytes, shared_values, value_bytes
from fog_learning.core.costs.large_models import large_bytes
from fog_learning.core.costs.traffic import Count
from fog_learning.core.method import Method
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.participation import Participation
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.protocols.buffered.evaluation import MOST_OPEN
from fog_learning.protocols.star import traffic as star_traffic


def _sampled(job: JobFile, size: int) -> JobFile:
    """The synchronous job without compression whose rounds do the same work: so many nodes get a model each, and send an update."""
    return replace(job, rounds=None, compression=None, participation=Participation(count=size))


def _sizes(job: JobFile, plan: StarSettings, spec: ModelSpec, size: int) -> tuple[float, tuple[float, float] | None]:
    """Bytes of the averaged blocks: whole, and (up, down) as compressed changes."""
    return float(shared_values(spec, plan.layers) * value_bytes(job)), link_bytes(job, spec, size, plan.layers)


def _exchange(job: JobFile, plan: StarSettings, spec: ModelSpec, size: int, slots: int) -> tuple[float, float]:
    """Bytes (up, down) of one update. With compression a trainer gets the changes of all rounds since its last turn, or the model if that is less."""
    whole, coded = _sizes(job, plan, spec, size)
    return (whole, whole) if coded is None else (coded[0], min(whole, slots / size * coded[1]))


def _evaluated(job: JobFile, plan: StarSettings, spec: ModelSpec, size: int) -> float:
    """Bytes that one trainer gets for one federated evaluation: the model, or the changes since the evaluation before if that is less."""
    whole, coded = _sizes(job, plan, spec, size)
    if job.evaluation.where != "federated":
        return 0.0
    return whole if coded is None or job.evaluation.every > CHANGES else min(whole, job.evaluation.every * coded[1])


def demands(synchronous: Method, job: JobFile, plan: StarSettings, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    """The only way to run the job. slots: number of trainers, each of which may have an update at the server."""
    assert job.rounds is not None
    assert synchronous.demands is not None
    size, coded = max(1, min(job.rounds.buffer, slots - job.held_out)), job.compression is not None
    (way,) = synchronous.demands(_sampled(job, size), plan, spec, slots, test_examples)
    slots, own_bytes = max(1, slots - job.held_out), way.memory["trainer"] - role_bytes(job, spec, 4, trains=True)
    (trainer, server), (up, down) = way.cycle, _exchange(job, plan, spec, size, slots)
    kept = MOST_OPEN if job.evaluation.where == "federated" else 0
    memory = {
        "trainer": role_bytes(job, spec, 5 + kept + coded * CODING_COPIES, trains=True) + own_bytes,
        "server": role_bytes(
            job, spec, 7 + kept + coded * CODING_COPIES + slots + size * (coded + (not job.averaging.streams)), light=not job.evaluation.at_root
        ),
    }
    if size_bytes := large_bytes(job, spec):  # its trainers hold the call and their last change, and waiting updates lie in files
        moved = size * (coded + (not job.averaging.streams))
        more = {"trainer": 2, "server": moved - 2 * (not moved)}
        memory = {role: way.memory[role] + (copies + kept + coded * CODING_COPIES) * size_bytes // 1000 * 1000 for role, copies in more.items()}
    evaluated = slots / size * _evaluated(job, plan, spec, size) / job.evaluation.every  # a round's share, as if it went to its trainers
    cycle = (replace(trainer, bytes=up, saves=max(trainer.saves, coded)), replace(server, bytes=down + evaluated))
    concurrency = None if job.participation is None else job.participation.among(slots)
    return (replace(way, cycle=cycle, chosen=size, waits_for=1.0, buffered=True, concurrency=concurrency, memory=memory),)


def traffic(job: JobFile, plan: StarSettings, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    """A model down and a change up for each counted update, and a model for each training that the last round has left running.

    A federated evaluation sends a model to each trainer, the first time whole.
    """
    assert job.rounds is not None
    if not records or (count := star_traffic.traffic(_sampled(job, job.rounds.buffer), plan, spec, records, stored)) is None:
        return None
    updates, others = sum(record.updates for record in records), max(0, int.from_bytes(records[-1].unchosen).bit_count() - job.held_out)
    size = max(1, records[-1].updates)
    whole = _sizes(job, plan, spec, size)[0]
    running = others if job.participation is None else min(others, job.participation.among(size + others) - 1)
    up, down = _exchange(job, plan, spec, size, size + others)
    ratings = count.formula - 2 * updates * whole
    evaluations = sum(record.round % job.evaluation.every == 0 or record.round >= job.train.rounds for record in records)
    if job.evaluation.where == "federated" and evaluations:
        ratings += (size + others) * (whole + (evaluations - 1) * _evaluated(job, plan, spec, size)) + job.held_out * whole * (
            records[-1].round >= job.train.rounds
        )
    return replace(count, formula=ratings + updates * up + (updates + running) * down)
