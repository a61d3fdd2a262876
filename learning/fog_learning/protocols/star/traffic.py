"""Formulas for the network traffic of federated averaging with one server (a star).

They count tensor payloads only, without headers or retransmissions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from fog_common.runtime.machine import RoundRecord
from fog_learning.compression.descriptor import link_bytes
from fog_learning.core.costs.demands import expected_steps, shared_parameter_count
from fog_learning.core.costs.demands import value_bytes as job_value_bytes
from fog_learning.core.costs.traffic import Traffic, TrafficEstimate
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.protocols.rounds.local_steps import local_steps_of


def traffic_per_step(
    spec: ModelSpec,
    nodes: int,
    local_steps: int = 1,
    value_bytes: int = 4,
    layers: Sequence[str] = (),
    sampled: bool = False,
) -> Traffic:
    """Return the bytes of one round's weights in both directions, divided by its local steps.

    Args:
        layers: The top-level layers of the model that are sent. If it is empty, all are.
        sampled: Whether the nodes are a sample of the trainers, so that each gets its own message and no broadcast.
    """
    weight_bytes = value_bytes * shared_parameter_count(spec, layers) / local_steps
    return Traffic(
        up=nodes * weight_bytes,
        down=nodes * weight_bytes if sampled else 0.0,
        broadcast=0.0 if sampled else weight_bytes,
    )


def paper_values_per_step(spec: ModelSpec, nodes: int) -> int:
    """Return the values sent per step by the formula of Qian and Barzegaran 2021.

    It is 2 p |w|, for p nodes and a model of |w| parameters.
    """
    return 2 * nodes * spec.parameters


def traffic(
    job: JobFile, plan: StarSettings, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None
) -> TrafficEstimate | None:
    """Estimate the traffic of a job from the records of its closed rounds, by this module's formula and by the paper's.

    `stored`, the size of a stored value, is not used here, but every learning method's `traffic` function takes it.
    """
    # `record.unchosen` is a bitmap of the trainers that a round left out.
    trainer_counts = (record.updates + int.from_bytes(record.unchosen, "big").bit_count() for record in records)
    trainer_count = job.nodes.count or max(trainer_counts, default=1)
    bytes_per_value = job_value_bytes(job)
    steps = expected_steps(job, plan.initial_local_steps, trainer_count)
    # Each node that takes part in a round sends one update. These are pairs of (nodes, rounds with that many nodes).
    rounds_by_node_count = Counter(record.updates for record in records).items()
    formula_bytes = sum(
        round_count
        * steps
        * traffic_per_step(spec, node_count, steps, bytes_per_value, plan.layers, job.participation is not None).total
        for node_count, round_count in rounds_by_node_count
    )
    # If the job compresses, `link_bytes` gives one node's (up, down) bytes in a round, which replace the formula above.
    compressed_rounds = [
        (node_count, round_count, sizes)
        for node_count, round_count in rounds_by_node_count
        if (sizes := link_bytes(job, spec, node_count, plan.layers))
    ]
    if compressed_rounds:
        formula_bytes = sum(
            round_count * (node_count * up_bytes + (node_count if job.participation else 1) * down_bytes)
            for node_count, round_count, (up_bytes, down_bytes) in compressed_rounds
        )
    if job.evaluation.by == "data_node":
        # A node with training data evaluates in place of the server, so each evaluated model is sent to it.
        # `spec.exchanged` is the model's number of values.
        evaluation_count = sum(job.evaluation.is_due(record.round, job.train.rounds) for record in records)
        formula_bytes += bytes_per_value * spec.exchanged * evaluation_count
    total_steps = sum(local_steps_of(record, steps) for record in records)
    paper_values = sum(
        round_count * paper_values_per_step(spec, node_count) for node_count, round_count in rounds_by_node_count
    )
    return TrafficEstimate(total_steps, formula_bytes, float(bytes_per_value * paper_values))
