"""The time left while a job runs, the waits that are worth a line, and the summary at its end."""

import pytest
from msgspec.structs import replace

from fog_common.wire.api.jobs import RoundInfo
from fog_common.wire.api.reports import ModelReport
from fogctl.show.summary import training_summary_lines
from fogctl.show.watch import is_ordinary_wait, summary_lines, time_left_text
from support.statuses import status_of, wait_status

REPORT = ModelReport(kind="classes", summary="9 of 10 test photos right.")


def rounds_closed_at(*times):
    return [RoundInfo(round=number, wall_s=at, updates=1, examples=1, bytes=0) for number, at in enumerate(times, 1)]


@pytest.mark.parametrize(
    ("times", "text"),
    [
        pytest.param((60,), None, id="one round"),
        pytest.param((60, 62, 64), "about 34 s left", id="slow start"),
        pytest.param((*range(1, 6), *range(900, 905)), "about 10 s left", id="outage"),
        pytest.param((60, 120), "about 18 min left", id="minutes"),
        pytest.param(range(1, 20), None, id="nearly done"),
    ],
)
def test_the_time_left_follows_from_the_recent_rounds(times, text):
    status = replace(status_of("running", 1), round=len(times), rounds=20)
    assert time_left_text(status, rounds_closed_at(*times)) == text


@pytest.mark.parametrize(
    ("what", "since_s", "times", "is_ordinary"),
    [
        ("2 of 3 updates, waiting for pi-3", 3.0, (), True),
        ("2 of 3 updates, waiting for pi-3", 70.0, (60, 120), True),
        ("2 of 3 updates, waiting for pi-3", 20.0, (1, 2), False),
        ("trainer-2 waits for pi-3: offline", 3.0, (60, 120), False),
    ],
)
def test_a_wait_for_updates_is_ordinary_unless_it_outlasts_the_rounds(what, since_s, times, is_ordinary):
    assert is_ordinary_wait(wait_status(what, since_s), rounds_closed_at(*times)) == is_ordinary


def test_the_summary_ends_with_the_command_that_serves_the_model():
    status = status_of("finished", 3, report=REPORT, name="clothes", version="clothes:1")
    summary, _, costs, next_step = training_summary_lines(status)
    assert (summary, next_step) == (REPORT.summary, "Next: `fogctl serve clothes`")
    assert costs.startswith("Cost: ")


def test_the_summary_of_a_later_version_names_it_and_its_rollout():
    status = status_of("finished", 3, report=REPORT, name="clothes", version="clothes:11")
    assert training_summary_lines(status)[-2].endswith("`fogctl rollout clothes:11`")


def test_a_job_without_a_report_gets_the_table():
    status = status_of("finished", 3)
    assert training_summary_lines(status) == summary_lines(status, details=False)
