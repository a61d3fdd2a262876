"""The bytes and joules of a job by node and by closed round. Pure; changes nothing."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import accumulate

from msgspec import Struct

from fog_common.wire.api.fleet import NodeUsage
from fog_common.wire.api.jobs import Completeness
from fog_common.wire.api.states import ENDED
from fog_common.wire.types import LARGEST
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.usage import UsageSpan


class RoundSums(Struct, frozen=True, gc=False):
    """The fields of RoundShown with these names."""

    bytes: int
    joules: float | None
    round_bytes: int
    round_joules: float | None
    counted: Completeness


def by_node(core: Core, job: Job) -> dict[str, NodeUsage]:
    tally, up = core.book[job.id].tally, Counter[str]()
    for worker, meter in job.meters.items():
        up[worker.rpartition("/")[0]] += meter.sent.up
    return {
        node: NodeUsage(
            sent_bytes=int(min(sent, LARGEST)),
            received_bytes=int(min(tally.received(node), LARGEST)),
            up_bytes=min(up[node], LARGEST),
            down_bytes=int(min(sum(tally.of(node, f"received_bytes/{plane}") or 0 for plane in ("down", "cast")), LARGEST)),
            joules=job.node_joules.get(node),
        )
        for node, sent in sorted(job.metering.by_node.items())
    }


def by_round(core: Core, job: Job) -> dict[int, RoundSums]:
    """Closed round -> its bytes and joules. After the end the last round also has all that followed it, so that its sums are the job's."""
    entry = core.book[job.id]
    numbers = sorted(entry.history.rounds)
    if not numbers:
        return {}
    spans, all_bytes, all_j = list(entry.usage), job.sent().payload, job.energy().value
    unmarked = UsageSpan(numbers[0], numbers[-1], max(0, all_bytes - sum(span.sent_bytes for span in spans)), 0.0 if entry.usage.joules else 1.0)
    ended = job.state in ENDED and job.id not in core.ending
    complete = numbers[-1] if ended else _reported(core, job, numbers)
    sums: dict[int, RoundSums] = {}
    bytes_before, joules_before = 0, 0.0
    for number, (marked_bytes, marked_j, spread) in zip(numbers, _cumulative([*spans, unmarked], numbers), strict=True):
        last = ended and number == numbers[-1]
        sent = all_bytes if last else min(all_bytes, max(bytes_before, round(marked_bytes)))
        joules = max(joules_before, (all_j or 0.0) * (1.0 if last else min(1.0, marked_j / (entry.usage.joules or 1.0))))
        sums[number] = RoundSums(
            bytes=sent,
            joules=None if all_j is None else joules,
            round_bytes=sent - bytes_before,
            round_joules=None if all_j is None else joules - joules_before,
            counted="pending" if number > complete else "spread" if spread else "exact",
        )
        bytes_before, joules_before = sent, joules
    return sums


def _cumulative(spans: Iterable[UsageSpan], numbers: Sequence[int]) -> Iterable[tuple[float, float, int]]:
    """(bytes so far, joules so far, spans with bytes that it shares with other rounds) for each of these rounds. A round that the history lacks
    counts with the next one."""
    count = len(numbers)
    sent, joules, shared = [0.0] * (count + 1), [0.0] * (count + 1), [0] * (count + 1)  # differences from round to round
    for span in spans:
        start, end = bisect_left(numbers, span.first), min(count, bisect_left(numbers, span.last) + 1)
        if start < count:
            rounds = end - start + max(0, span.last - numbers[-1])
            for at, sign in ((start, 1), (end, -1)):
                sent[at] += sign * span.sent_bytes / rounds
                joules[at] += sign * span.joules / rounds
                shared[at] += sign * (rounds > 1 and span.sent_bytes > 0)
    return zip(accumulate(accumulate(sent[:-1])), accumulate(accumulate(joules[:-1])), accumulate(shared[:-1]), strict=True)


def _reported(core: Core, job: Job, numbers: Sequence[int]) -> int:
    """The newest round that every online worker has reported: it has left the round, or has spoken since the round's record came."""
    rounds = core.book[job.id].history.rounds
    came = list(accumulate((rounds[number].at for number in numbers), max))
    complete = min(numbers[-1], job.rounds - 1) - (job.id in core.ending and numbers[-1] < job.rounds)  # the last round waits for the end
    for name in (*job.participants(), *core.ending.nodes(job.id)):
        node = core.registry.get(name)
        if node is not None and node.online and (worker := node.workers.get(job.id)) is not None and worker.usage.marks:
            known = bisect_left(came, node.reported_at - min(worker.age_s, core.rules.silent_s))
            complete = min(complete, max(worker.usage.marks[-1].round - 1, numbers[known - 1] if known else 0))
    return complete
