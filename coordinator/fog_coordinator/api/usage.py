"""Breaks down the bytes and joules of a job by node and by closed round, for the coordinator's replies to operators.

Workers report their usage in heartbeats, which do not line up with rounds. So the coordinator keeps *spans*, each the
usage of a range of rounds, and this module spreads them over single rounds. It changes nothing. A job is in
`core.ending_jobs` from the arrival of its result until its workers have sent their last reports.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import accumulate

from msgspec import Struct

from fog_common.wire.api.fleet import NodeUsage
from fog_common.wire.api.jobs import UsageCompleteness
from fog_common.wire.api.states import ENDED_STATES
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.usage import UsageSpan


class RoundSums(Struct, frozen=True, gc=False):
    """The bytes and joules that a reply shows for one round.

    `bytes` and `joules` are cumulative, and the `round_` fields cover this round alone. `counted` is "pending" while
    reports are outstanding, "spread" if a report covered several rounds, and otherwise "exact".
    """

    bytes: int
    joules: float | None
    round_bytes: int
    round_joules: float | None
    counted: UsageCompleteness


def usage_by_node(core: Core, job: Job) -> dict[str, NodeUsage]:
    """Return each node's bytes and joules.

    `up_bytes` is what it has sent up the aggregation tree. `down_bytes` is what it has received from above, directly
    ("down") or by broadcast ("cast"). `job.meters` counts the bytes of each worker process, by `node/process number`.
    """
    worker_counters = core.job_table[job.id].worker_counters
    up_bytes = Counter[str]()
    for worker, meter in job.meters.items():
        node, _, _ = worker.rpartition("/")
        up_bytes[node] += meter.sent.up

    def down_bytes(node: str) -> float:
        return sum(worker_counters.node_total(node, f"received_bytes/{route}") or 0 for route in ("down", "cast"))

    # The byte counts are capped at 2**53, beyond which a float cannot hold every integer.
    return {
        node: NodeUsage(
            sent_bytes=int(min(sent, MAX_SAFE_INTEGER)),
            received_bytes=int(min(worker_counters.received_bytes(node), MAX_SAFE_INTEGER)),
            up_bytes=min(up_bytes[node], MAX_SAFE_INTEGER),
            down_bytes=int(min(down_bytes(node), MAX_SAFE_INTEGER)),
            joules=job.node_joules.get(node),
        )
        for node, sent in sorted(job.traffic.by_node.items())
    }


def usage_by_round(core: Core, job: Job) -> dict[int, RoundSums]:
    """Return the bytes and joules of each closed round.

    Once the job has ended, the last round also includes everything after it, so that its sums are the job's totals.
    """
    entry = core.job_table[job.id]
    round_numbers = sorted(entry.history.rounds)
    if not round_numbers:
        return {}
    spans = list(entry.usage)  # `entry.usage.joules` is their sum
    total_bytes = job.sent_bytes().payload
    total_j = job.energy().value
    # What no span covers is spread over all rounds. The spans' joules serve only as weights for the job's total, so
    # if they have none, a weight of 1.0 spreads that total evenly.
    unattributed = UsageSpan(
        round_numbers[0],
        round_numbers[-1],
        max(0, total_bytes - sum(span.sent_bytes for span in spans)),
        0.0 if entry.usage.joules else 1.0,
    )
    ended = job.state in ENDED_STATES and job.id not in core.ending_jobs
    last_complete_round = round_numbers[-1] if ended else _last_fully_reported_round(core, job, round_numbers)
    sums: dict[int, RoundSums] = {}
    bytes_before, joules_before = 0, 0.0
    for round_number, (attributed_bytes, attributed_j, shared_spans) in zip(
        round_numbers, _cumulative_usage([*spans, unattributed], round_numbers), strict=True
    ):
        is_final_round = ended and round_number == round_numbers[-1]
        sent = total_bytes if is_final_round else min(total_bytes, max(bytes_before, round(attributed_bytes)))
        energy_fraction = 1.0 if is_final_round else min(1.0, attributed_j / (entry.usage.joules or 1.0))
        joules = max(joules_before, (total_j or 0.0) * energy_fraction)
        completeness: UsageCompleteness = "spread" if shared_spans else "exact"
        sums[round_number] = RoundSums(
            bytes=sent,
            joules=None if total_j is None else joules,
            round_bytes=sent - bytes_before,
            round_joules=None if total_j is None else joules - joules_before,
            counted="pending" if round_number > last_complete_round else completeness,
        )
        bytes_before, joules_before = sent, joules
    return sums


def _cumulative_usage(spans: Iterable[UsageSpan], round_numbers: Sequence[int]) -> Iterable[tuple[float, float, int]]:
    """Return for each round the cumulative bytes and joules, and how many spans with bytes it shares with other rounds.

    A span is usage that was reported for a range of rounds, and is spread evenly over them. A round that the history
    lacks is counted with the next one.
    """
    count = len(round_numbers)
    # Differences from round to round. One running sum gives each round's usage, and a second the cumulative usage.
    byte_deltas = [0.0] * (count + 1)
    joule_deltas = [0.0] * (count + 1)
    shared_deltas = [0] * (count + 1)
    for span in spans:
        start = bisect_left(round_numbers, span.first)
        end = min(count, bisect_left(round_numbers, span.last) + 1)
        if start < count:
            # The span may reach beyond the last closed round. Those later rounds get their share once they close.
            rounds = end - start + max(0, span.last - round_numbers[-1])
            for index, sign in ((start, 1), (end, -1)):
                byte_deltas[index] += sign * span.sent_bytes / rounds
                joule_deltas[index] += sign * span.joules / rounds
                if rounds > 1 and span.sent_bytes > 0:
                    shared_deltas[index] += sign
    return zip(
        accumulate(accumulate(byte_deltas[:-1])),
        accumulate(accumulate(joule_deltas[:-1])),
        accumulate(shared_deltas[:-1]),
        strict=True,
    )


def _last_fully_reported_round(core: Core, job: Job, round_numbers: Sequence[int]) -> int:
    """Return the newest round whose usage every online worker has reported.

    A worker has reported a round if it has moved past it, or has sent a report since the round's record arrived.
    """
    rounds = core.job_table[job.id].history.rounds
    received_at = list(accumulate((rounds[round_number].received_at for round_number in round_numbers), max))
    # The job's last round is complete only when the job has ended.
    last_complete_round = min(round_numbers[-1], job.rounds - 1)
    if job.id in core.ending_jobs and round_numbers[-1] < job.rounds:  # it stops early, so its newest round is its last
        last_complete_round -= 1
    for name in (*job.participants(), *core.ending_jobs.awaited_nodes(job.id)):
        node = core.node_table.get(name)
        if node is None or not node.online:
            continue
        worker = node.workers.get(job.id)
        # A snapshot is the worker's running totals in one round. It has none before it begins to work on the job.
        if worker is None or not worker.usage.snapshots:
            continue
        # `age_s` is how old the worker's report was when the node's heartbeat carried it.
        reported_at = node.last_heartbeat_at - min(worker.age_s, core.rules.offline_after_s)
        reported_count = bisect_left(received_at, reported_at)
        last_round_before_report = round_numbers[reported_count - 1] if reported_count else 0
        last_passed_round = worker.usage.snapshots[-1].round - 1
        last_complete_round = min(last_complete_round, max(last_passed_round, last_round_before_report))
    return last_complete_round
