"""Bytes of a star by formula. Payload of tensors only, without headers and repairs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from fog_common.runtime.machine import RoundRecord
from fog_learning.compression.descriptor import link_bytes
from fog_learning.core.costs.demands import expected_steps, shared_values
from fog_learning.core.costs.demands import value_bytes as job_value_bytes
from fog_learning.core.costs.traffic import Count, Traffic
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.protocols.rounds.local_steps import steps_in


def per_step(spec: ModelSpec, nodes: int, local_steps: int = 1, value_bytes: int = 4, layers: Sequence[str] = (), sampled: bool = False) -> Traffic:
    """Bytes of one local step: a round's weights up and down, divided by its local steps. layers: blocks that travel; empty: all.
    sampled: the nodes are chosen from more, so each gets the weights in a message of its own."""
    weights = value_bytes * shared_values(spec, layers) / local_steps
    return Traffic(up=nodes * weights, down=nodes * weights if sampled else 0.0, cast=0.0 if sampled else weights)


def paper(spec: ModelSpec, nodes: int) -> int:
    """Values per step by the formula of the FCDDT paper: 2 p |w|, for p nodes."""
    return 2 * nodes * spec.parameters


def traffic(job: JobFile, plan: StarSettings, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    slots = job.nodes.count or max((record.updates + int.from_bytes(record.unchosen).bit_count() for record in records), default=1)
    size, steps = job_value_bytes(job), expected_steps(job, plan.nominal_steps, slots)
    rounds = Counter(record.updates for record in records).items()  # (updates, rounds with so many)
    formula = sum(times * steps * per_step(spec, updates, steps, size, plan.layers, job.participation is not None).total for updates, times in rounds)
    if coded := [(updates, times, sizes) for updates, times in rounds if (sizes := link_bytes(job, spec, updates, plan.layers))]:
        formula = sum(times * (updates * up + (updates if job.participation else 1) * down) for updates, times, (up, down) in coded)
    if job.evaluation.by == "data_node":
        formula += size * spec.exchanged * sum(record.round % job.evaluation.every == 0 or record.round >= job.train.rounds for record in records)
    return Count(
        sum(steps_in(record, steps) for record in records), formula, float(size * sum(times * paper(spec, updates) for updates, times in rounds))
    )
