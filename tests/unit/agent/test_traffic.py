"""The node's bytes by day and month, and the file that keeps them."""

from __future__ import annotations

from pathlib import Path

import pytest

from fog_agent.daemon.node.traffic_file import FILE_NAME, MAX_UNSAVED_BYTES, MIN_SAVE_INTERVAL_S, TrafficFile
from fog_agent.shared.traffic_budget import Date, MonthLimits, Traffic, TrafficCounter

DAY = Date(2027, 1, 31)


def counted(size_bytes: int, limits: MonthLimits = MonthLimits()) -> TrafficCounter:
    count = TrafficCounter(limits)
    count.on_date(DAY)
    count.add(size_bytes)
    return count


@pytest.mark.parametrize(
    ("first_day", "today", "expected"),
    [
        (1, DAY, (70, 70)),
        (1, Date(2027, 2, 1), (0, 0)),
        (15, Date(2027, 2, 14), (0, 70)),
        (15, Date(2027, 2, 15), (0, 0)),
        (1, Date(2028, 1, 31), (0, 0)),
    ],
)
def test_the_counts_reset_with_the_day_and_the_month(first_day: int, today: Date, expected: tuple[int, int]):
    count = counted(70, MonthLimits(first_day=first_day))
    count.on_date(today)
    assert count.traffic == Traffic(today, *expected)


@pytest.mark.parametrize(
    ("today", "renewal"), [(Date(2026, 12, 14), Date(2026, 12, 15)), (Date(2026, 12, 15), Date(2027, 1, 15))]
)
def test_a_month_may_span_the_new_year(today: Date, renewal: Date):
    assert MonthLimits(first_day=15).next_reset_date(today) == renewal


def test_a_board_that_runs_with_an_old_date_for_days_keeps_its_count():
    count = counted(70)
    for today in (Date(1970, 1, 1), Date(1970, 1, 2), Date(1970, 1, 1), DAY):
        count.on_date(today)
        count.add(1)
    assert (count.traffic.day, count.traffic.month_bytes, count.traffic.date_before_clock_jump) == (DAY, 74, None)


def test_a_stored_date_in_the_future_does_not_prevent_the_monthly_reset():
    count = counted(70)
    for today in (Date(2026, 3, 30), Date(2026, 4, 1)):
        count.on_date(today)
    assert count.traffic == Traffic(Date(2026, 4, 1), 0, 0)


def test_the_refusal_names_the_limit_its_end_and_the_key():
    limits = MonthLimits(bytes=5e8, first_day=28)
    assert counted(499_999_999, limits).refusal is None
    assert all(
        part in counted(500_000_000, limits).refusal for part in ("500 MB", "until 2027-02-28", "policy.month.bytes")
    )


@pytest.mark.parametrize(
    ("stopped", "boot_id", "absence"),
    [
        (True, "a", "its agent restarted"),
        (False, "a", "its agent restarted after it was killed or had crashed"),
        (True, "b", "the machine rebooted"),
        (False, "b", "the machine rebooted after a power cut or a crash"),
    ],
)
def test_the_next_agent_has_the_counts_and_knows_why_the_node_was_away(
    tmp_path: Path, stopped: bool, boot_id: str, absence: str
):
    (boot := tmp_path / "boot_id").write_text("a\n")
    first = TrafficFile(tmp_path, boot)
    first.save(Traffic(DAY, 5, 70), stopped)
    boot.write_text(boot_id)
    second = TrafficFile(tmp_path, boot)
    assert (first.absence_reason, second.absence_reason, second.traffic) == ("", absence, Traffic(DAY, 5, 70))


def test_the_file_is_written_only_when_enough_bytes_and_time_have_passed(tmp_path: Path):
    file, stored = TrafficFile(tmp_path), []
    for now, size_bytes in (
        (0.0, 1),
        (9999.0, 1000),
        (10_000.0, 2 * MAX_UNSAVED_BYTES),
        (10_001.0, 10**9),
        (10_000.0 + MIN_SAVE_INTERVAL_S, 10**9),
    ):
        file.save_if_due(now, Traffic(DAY, size_bytes, size_bytes))
        stored.append(TrafficFile(tmp_path).traffic.month_bytes)
    assert stored == [1, 1, 2 * MAX_UNSAVED_BYTES, 2 * MAX_UNSAVED_BYTES, 10**9]


@pytest.mark.parametrize(
    "content", [b"", b"\xff", b"[]", b'{"traffic": {"month_bytes": -1}}', b'{"traffic": {"day": [2027, 13, 1]}}']
)
def test_a_damaged_file_is_set_aside(tmp_path: Path, content: bytes):
    (tmp_path / FILE_NAME).write_bytes(content)
    assert TrafficFile(tmp_path).traffic == Traffic() and (tmp_path / "traffic.damaged").exists()
