"""How a root reports closed rounds to the coordinator: none is lost or reordered, and checkpoints stay small."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.errors import WireError
from fog_common.runtime.checkpoints.closed_rounds import (
    MAX_ACK_LAG_ROUNDS,
    MAX_REPORT_BYTES,
    MAX_REPORT_ROUNDS,
    PAGE_FAN_IN,
    ROUNDS_PER_PAGE,
    ClosedRounds,
)
from fog_common.runtime.machine import RoundRecord
from fog_common.runtime.refs import BlobTable

METRICS = {"loss": 0.1, "slots": 20.0, "accuracy": 0.9, "rated_loss": 0.2}


def record(number: int, wave: int = 0) -> RoundRecord:
    """wave: how often the root fell back before it closed the round."""
    return RoundRecord(number, number * 1.5, 20, 2000 + wave, METRICS)


def closed(rounds: int) -> ClosedRounds:
    log = ClosedRounds(BlobTable())
    for number in range(1, rounds + 1):
        log.add(record(number))
        log.to_checkpoint()
    return log


def test_a_round_is_reported_once_it_is_safe_until_it_is_acknowledged():
    log = closed(3)
    assert log.next_report(0) == ((), False)
    assert log.next_report(2) == ((record(1), record(2)), False)
    log.acknowledge(1)
    assert log.next_report(3) == ((record(2), record(3)), False)
    log.acknowledge(3)
    assert log.next_report(9) == ((), False) and log.all_unacknowledged() == ()


def test_pages_keep_the_pairs_of_a_round():
    log, records = (
        ClosedRounds(BlobTable()),
        [
            RoundRecord(number, 1.0, pairs=b"abc" * (number == 2))
            for number in range(1, 2 * ROUNDS_PER_PAGE + MAX_ACK_LAG_ROUNDS)
        ],
    )
    for each in records:
        log.add(each)
        _, pages = log.to_checkpoint()
    assert pages and list(log.all_unacknowledged()) == records


def test_a_report_is_bounded_and_flags_remaining_rounds():
    records, more = closed(300).next_report(300)
    assert [each.round for each in records] == list(range(1, len(records) + 1)) and more
    assert len(records) <= MAX_REPORT_ROUNDS
    log = ClosedRounds(BlobTable())
    for number in range(1, 9):
        log.add(
            RoundRecord(number, 1.0, 1, 1, {f"a number with quite a long name {index}": 1.0 for index in range(200)})
        )
    records, more = log.next_report(8)
    assert 1 <= len(records) <= max(1, MAX_REPORT_BYTES // 8000) and more


def test_a_checkpoint_stays_small_however_long_the_coordinator_is_away():
    sizes = {}
    log = ClosedRounds(BlobTable())
    for number in range(1, 5001):
        log.add(record(number))
        content, pages = log.to_checkpoint()
        sizes[number] = len(content)
        assert len(pages) < 3 * PAGE_FAN_IN
    assert max(sizes.values()) < 6_000
    assert all(size <= 100 * number for number, size in sizes.items() if number > 4)
    assert [each.round for each in log.all_unacknowledged()] == list(range(1, 5001))


def test_pages_are_dropped_once_their_last_round_is_acknowledged():
    log = closed(ROUNDS_PER_PAGE * 3)
    assert len(log.pages) == 3
    log.acknowledge(2 * ROUNDS_PER_PAGE - 1)
    assert len(log.pages) == 2
    assert [each.round for each in log.next_report(9 * ROUNDS_PER_PAGE)[0]][:2] == [
        2 * ROUNDS_PER_PAGE,
        2 * ROUNDS_PER_PAGE + 1,
    ]


def test_an_unreadable_page_holds_back_the_later_rounds():
    blobs = BlobTable()
    log = ClosedRounds(blobs)
    for number in range(1, ROUNDS_PER_PAGE + 5):
        log.add(record(number))
        log.to_checkpoint()
    blobs.keep_only(set())
    assert log.next_report(999) == ((), True)


def test_a_truncated_log_raises_a_wire_error():
    with pytest.raises(WireError, match="rounds of a checkpoint"):
        ClosedRounds(BlobTable(), b"\x93\x01")


STEPS = st.lists(
    st.sampled_from(["close", "close", "close", "save", "persist", "report", "lose", "repeat", "kill", "move"]),
    min_size=1,
    max_size=400,
)


@given(STEPS, st.integers(1, 40))
def test_the_coordinator_ends_with_every_round_in_order_as_it_was_closed_last(steps: list[str], burst: int):
    """Rounds are closed in bursts; reports are lost and repeated; the root is killed between checkpoint and
    acknowledgement, or moves with its newest copy. What is shown as closed is never taken back.
    """
    disk = BlobTable()  # holds all blobs: that checkpoints name what they need is seen in `to_checkpoint`
    log, number, saved, durable, wave = ClosedRounds(disk), 0, (0, b""), (0, b""), 0
    truth: dict[int, RoundRecord] = {}
    coordinator: dict[int, RoundRecord] = {}
    seen, last = 0, ()
    for step in [*steps, "save", "persist", *["report"] * (2 + len(steps) * burst // 30)]:
        match step:
            case "close":
                for _ in range(burst):
                    number += 1
                    truth[number] = record(number, wave)
                    log.add(truth[number])
            case "save":
                saved = (number, log.to_checkpoint()[0])
            case "persist":
                durable = saved
            case "report" | "lose" | "repeat":
                if step != "repeat":
                    last = log.next_report(durable[0])[0]
                if step != "lose":
                    for each in last:
                        assert each.round <= seen + 1, "a round is missing before it"
                        if each.round <= seen:
                            assert coordinator[each.round] == each, "a round that was shown is taken back"
                        coordinator[each.round] = each
                        seen = max(seen, each.round)
                    log.acknowledge(seen)
            case "kill" | "move":
                wave += 1
                number, saved = durable[0], durable
                log, last = ClosedRounds(disk, durable[1]), ()
                log.acknowledge(seen if step == "kill" else 0)
    assert coordinator == {number: truth[number] for number in range(1, number + 1)}


@given(lags=st.lists(st.integers(0, MAX_ACK_LAG_ROUNDS), min_size=80, max_size=80))
def test_checkpoint_size_does_not_depend_on_the_timing_of_acknowledgements(lags: list[int]):
    """Otherwise the bytes of a job would follow from microseconds, and a simulated run could not have them."""
    prompt, late = ClosedRounds(BlobTable()), ClosedRounds(BlobTable())
    for number, lag in enumerate(lags, 1):
        for log, seen in ((prompt, number - 1), (late, number - lag)):
            log.add(record(number))
            log.acknowledge(seen)
        assert prompt.to_checkpoint() == late.to_checkpoint()
        assert len(prompt.to_checkpoint()[0]) < 2000
