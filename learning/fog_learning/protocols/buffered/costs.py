"""Estimate the computation, memory and traffic of asynchronous federated learning (FedBuff, Nguyen et al. 2022).

The requirements are used to place a job on nodes, and the traffic estimate is shown beside the measured bytes. Both
start from the estimate for synchronous rounds in a star (one server and its trainers), and adjust it.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_learning.compression.descriptor import COMPRESSION_MODEL_COPIES, link_bytes
from fog_learning.compression.messages import MAX_KEPT_CHANGES
from fog_learning.core.costs.demands import Requirements, role_memory_bytes, shared_parameter_count, value_bytes
from fog_learning.core.costs.large_models import large_model_bytes
from fog_learning.core.costs.traffic import TrafficEstimate
from fog_learning.core.method import Method
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.participation import Participation
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.protocols.buffered.evaluation import MAX_OPEN_EVALUATIONS
from fog_learning.protocols.star import traffic as star_traffic


def _equivalent_synchronous_job(job: JobFile, buffer_size: int) -> JobFile:
    """Return an uncompressed synchronous job that does the same work, by sampling `buffer_size` nodes a round."""
    return replace(job, rounds=None, stated_compression=None, participation=Participation(count=buffer_size))


def _model_bytes(
    job: JobFile, plan: StarSettings, spec: ModelSpec, buffer_size: int
) -> tuple[float, tuple[float, float] | None]:
    """Return the full size of the averaged layers, and their compressed (up, down) sizes if the job compresses."""
    full_bytes = float(shared_parameter_count(spec, plan.layers) * value_bytes(job))
    return full_bytes, link_bytes(job, spec, buffer_size, plan.layers)


def _bytes_per_update(
    job: JobFile, plan: StarSettings, spec: ModelSpec, buffer_size: int, slots: int
) -> tuple[float, float]:
    """Return the (up, down) bytes of one update.

    With compression a trainer gets the weight deltas of all rounds since it last trained, or the model if smaller.
    """
    full_bytes, compressed_bytes = _model_bytes(job, plan, spec, buffer_size)
    if compressed_bytes is None:
        return full_bytes, full_bytes
    up_bytes, down_bytes = compressed_bytes
    return up_bytes, min(full_bytes, slots / buffer_size * down_bytes)


def _bytes_per_evaluation(job: JobFile, plan: StarSettings, spec: ModelSpec, buffer_size: int) -> float:
    """Return the bytes that one trainer receives for one federated evaluation.

    That is the model, or the weight deltas since the previous evaluation if they are smaller.
    """
    full_bytes, compressed_bytes = _model_bytes(job, plan, spec, buffer_size)
    if job.evaluation.where != "federated":
        return 0.0
    if compressed_bytes is None or job.evaluation.every > MAX_KEPT_CHANGES:
        return full_bytes
    _, down_bytes = compressed_bytes
    return min(full_bytes, job.evaluation.every * down_bytes)


def requirements(
    synchronous: Method, job: JobFile, plan: StarSettings, spec: ModelSpec, slots: int, test_examples: int
) -> tuple[Requirements, ...]:
    """Return the requirements of the job. The tuple has one item, because the job can only run in one way.

    Memory is counted in copies of the model, and each trainer may have an update waiting at the server.
    """
    assert job.rounds is not None
    assert synchronous.demands is not None
    buffer_size = max(1, min(job.rounds.buffer, slots - job.held_out))
    compresses = job.compression is not None
    (sync_requirements,) = synchronous.demands(
        _equivalent_synchronous_job(job, buffer_size), plan, spec, slots, test_examples
    )
    slots = max(1, slots - job.held_out)
    # A synchronous trainer holds 4 copies of the model. The rest of its memory is the state that stays on its node.
    local_state_bytes = sync_requirements.memory["trainer"] - role_memory_bytes(job, spec, copies=4, trains=True)
    trainer_phase, server_phase = sync_requirements.cycle
    up_bytes, down_bytes = _bytes_per_update(job, plan, spec, buffer_size, slots)
    evaluation_copies = MAX_OPEN_EVALUATIONS if job.evaluation.where == "federated" else 0
    compression_copies = COMPRESSION_MODEL_COPIES if compresses else 0
    optional_copies = evaluation_copies + compression_copies
    # While it aggregates, the server holds the decoded updates, and a model for each if the rule needs all at once.
    aggregation_copies = 0
    if compresses:
        aggregation_copies += buffer_size
    if not job.averaging.sums_updates_on_arrival:
        aggregation_copies += buffer_size
    # A trainer holds one copy more than a synchronous one. The server has the same 7 as there, plus the updates.
    trainer_copies = 5 + optional_copies
    server_copies = 7 + optional_copies + slots + aggregation_copies
    memory = {
        "trainer": role_memory_bytes(job, spec, trainer_copies, trains=True) + local_state_bytes,
        # The server needs torch only if it evaluates the model itself (`at_root`).
        "server": role_memory_bytes(job, spec, server_copies, torch_free=not job.evaluation.at_root),
    }
    # With a large model, count copies relative to the synchronous job. A trainer also holds the model that it was sent
    # and its last weight delta, and the server keeps waiting updates in files.
    if model_bytes := large_model_bytes(job, spec):
        extra_copies = {"trainer": 2, "server": aggregation_copies if aggregation_copies else -2}
        # Add whole thousands only, because the last three digits of a requirement mark a worker without torch.
        memory = {
            role: sync_requirements.memory[role] + (copies + optional_copies) * model_bytes // 1000 * 1000
            for role, copies in extra_copies.items()
        }
    # Spread the evaluations' bytes over the rounds, as if they went to each round's trainers.
    evaluation_bytes = slots / buffer_size * _bytes_per_evaluation(job, plan, spec, buffer_size) / job.evaluation.every
    # `saves` counts the checkpoints that a trainer writes before it sends. With compression there is at least one.
    cycle = (
        replace(trainer_phase, bytes=up_bytes, saves=max(trainer_phase.saves, compresses)),
        replace(server_phase, bytes=down_bytes + evaluation_bytes),
    )
    concurrency = job.sample_size(slots)
    return (
        replace(
            sync_requirements,
            cycle=cycle,
            chosen=buffer_size,  # the number of updates that end a round
            waits_for=1.0,  # the fraction of them for which it waits
            buffered=True,
            concurrency=concurrency,  # how many trainers work at one time, or None for all
            memory=memory,
        ),
    )


def traffic(
    job: JobFile, plan: StarSettings, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None
) -> TrafficEstimate | None:
    """Estimate the traffic of a job from the records of its closed rounds.

    Each counted update costs one download and one upload, and each training that was still running after the last
    round a download. A federated evaluation sends a model to each trainer, which is uncompressed the first time.

    `stored`, the size of one stored data value, is only passed on. The result's `formula_bytes` is the estimated total.
    """
    assert job.rounds is not None
    if not records:
        return None
    synchronous_job = _equivalent_synchronous_job(job, job.rounds.buffer)
    estimate = star_traffic.traffic(synchronous_job, plan, spec, records, stored)
    if estimate is None:
        return None
    updates = sum(record.updates for record in records)
    # `unchosen` is a bitmap of the live nodes that had no update in the round.
    other_trainers = max(0, int.from_bytes(records[-1].unchosen, "big").bit_count() - job.held_out)
    buffer_size = max(1, records[-1].updates)
    trainer_count = buffer_size + other_trainers
    full_bytes, _ = _model_bytes(job, plan, spec, buffer_size)
    still_training = other_trainers
    if job.participation is not None:
        still_training = min(other_trainers, job.participation.sample_size(trainer_count) - 1)
    up_bytes, down_bytes = _bytes_per_update(job, plan, spec, buffer_size, trainer_count)
    evaluation_bytes = estimate.formula_bytes - 2 * updates * full_bytes
    evaluations = sum(job.evaluation.is_due(record.round, job.train.rounds) for record in records)
    if job.evaluation.where == "federated" and evaluations:
        bytes_per_trainer = full_bytes + (evaluations - 1) * _bytes_per_evaluation(job, plan, spec, buffer_size)
        federated_bytes = trainer_count * bytes_per_trainer
        if records[-1].round >= job.train.rounds:  # the held-out nodes join the last evaluation
            federated_bytes += job.held_out * full_bytes
        evaluation_bytes += federated_bytes
    return replace(
        estimate, formula_bytes=evaluation_bytes + updates * up_bytes + (updates + still_training) * down_bytes
    )
