"""Usage snapshots on their way from a worker to the job's totals: merged, lost, duplicated, late or forged."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from fog_agent.worker.counters import UsageCounter
from fog_common.energy.model import EnergyBreakdown
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.control.usage import Usage, UsageSnapshot
from fog_common.wire.types import MAX_ITEMS, MAX_SAFE_INTEGER
from fog_coordinator.restart.unreadable_rows import DECODERS
from fog_coordinator.state.jobs.usage import MAX_EXTRA_SPANS, RoundUsage

STEPS = st.lists(
    st.tuples(st.integers(1, 6), st.integers(1, 1000), st.sampled_from(["", "report", "heartbeat"])), max_size=30
)
"""(round, bytes sent in it, what follows)"""


def heartbeats(steps: list[tuple[int, int, str]]) -> list[WorkerState]:
    usage_counter, pending, sent, states = UsageCounter(EnergyBreakdown), Usage(), 0, []
    for round_, size, then in [*steps, (7, 0, "heartbeat")]:
        usage_counter.enter_round(round_)
        usage_counter.on_sent(size)
        sent += size
        if then:
            pending = usage_counter.report().merge_earlier(pending)
        if then == "heartbeat":
            states.append(WorkerState("j", 1, "ready", sent=BytesByPlane(up=sent), usage=pending))
            pending = pending.keep_newest(1)
    return states


def counted(states: list[WorkerState]) -> Counter[tuple[int, int]]:
    """Bytes by span, of a coordinator that starts anew from its journal after each heartbeat."""
    usage, journal = RoundUsage("j"), {}
    for state in states:
        usage.update("pi-1", state, 0)
        journal |= {row.key[1]: row.body for row in usage.take_changed_rows()}
        usage = RoundUsage("j")
        for page in sorted(journal):
            usage.load(page, DECODERS["usage"](journal[page]))
    return Counter({(span.first, span.last): span.sent_bytes for span in usage})


@given(STEPS)
def test_every_byte_counts_for_its_round_also_after_a_task_went_back(steps):
    expected = sum((Counter({(round_, round_): size}) for round_, size, _ in steps), Counter())
    assert counted([state for state in heartbeats(steps) for _ in range(2)]) == expected


@given(STEPS, st.data())
def test_lost_and_late_heartbeats_lose_no_byte_and_count_none_twice(steps, data):
    states = heartbeats(steps)
    some = st.lists(st.sampled_from(states), max_size=8)
    assert counted([*data.draw(some), states[-1], *data.draw(some)]).total() == sum(size for _, size, _ in steps)


def test_a_node_that_is_offline_for_long_keeps_a_bounded_number_of_snapshots():
    (state,) = heartbeats([(round_, 10, "report") for round_ in range(1, MAX_ITEMS + 100)])
    assert len(state.usage.snapshots) == MAX_ITEMS
    assert counted([state])[1, 101] == 1010


def test_receiving_counts_for_the_round_that_computes_with_it():
    joules = EnergyBreakdown(compute=7.0)
    usage_counter = UsageCounter(lambda: joules)
    usage_counter.enter_round(1)
    joules.compute, joules.receive = 8.0, 2.0
    usage_counter.enter_round(2)
    usage_counter.on_op()
    assert usage_counter.report() == Usage(
        (UsageSnapshot(1, 0, 1.0), UsageSnapshot(2, 0, 3.0)), preparing_j=7.0, training_j=3.0
    )


def test_forged_snapshots_take_bounded_memory_and_leave_the_journal_readable():
    def forged(incarnation: int, first: int, sent: int) -> WorkerState:
        snapshots = tuple(
            UsageSnapshot(MAX_SAFE_INTEGER - MAX_ITEMS * incarnation - number, sent, float(MAX_SAFE_INTEGER))
            for number in range(MAX_ITEMS)
        )
        return WorkerState(
            "j",
            incarnation,
            "ready",
            sent=BytesByPlane(up=1),
            usage=Usage(snapshots, first, training_j=float(MAX_SAFE_INTEGER)),
        )

    spans = counted(
        [
            forged(1, MAX_SAFE_INTEGER, 1),
            forged(2, 0, MAX_SAFE_INTEGER),
            *(forged(incarnation, 0, 0) for incarnation in range(3, 15)),
        ]
    )
    assert len(spans) == MAX_EXTRA_SPANS and spans.total() == 1
