"""The verdict of a soak run notices lost events, alarms, verdicts and rounds, doubles and growth, and excuses little."""

from __future__ import annotations

import pytest
from bench.soak.records import (
    Answered,
    Cycle,
    Event,
    Fault,
    Input,
    Job,
    Listed,
    Live,
    Phase,
    Recorder,
    Sample,
    Signal,
    Taught,
    Watched,
    read_records,
)
from bench.soak.verdict import format_verdict, judge
from msgspec.structs import replace

from fog_coordinator.alarms.records import AlarmRecord

HOUR_S = 3600
KILL = Fault(1000, 1010, "kill", "pi-2", stops_serving=True, during_training=False)


def listed(number, started_at, ended_at, **fields):
    record = AlarmRecord(
        number=number,
        kind="anomaly",
        machine="hall/pump-1",
        node="pi-1",
        site="hall",
        started_at=started_at,
        ended_at=ended_at,
    )
    return Listed(HOUR_S, replace(record.to_api(), **fields))


def in_alarm(start, end, node="pi-1"):
    return [Signal(start, "pump-1", node, True), Signal(end, "pump-1", node, False)]


def an_hour(*more, without_events=()):
    records = [Phase(0, "started"), Phase(HOUR_S, "stopped"), Phase(HOUR_S, "done"), *more]
    records += [*in_alarm(100, 200), listed(1, 100, 200, verdict="normal", closed_at=230, effect="learned")]
    records += [Answered(230, 1, "normal"), Taught(HOUR_S, 1, "learned"), Watched(300, "pump-1", True, 25)]
    for at in range(0, HOUR_S, 10):
        records.append(Input(at, "pi-2", "camera", f"{at}.png"))
        if at not in without_events:
            records.append(Event(at + 1, "pi-2", "camera", f"{at}.png", f"id-{at}"))
    for at in range(0, HOUR_S, 600):
        records += [Job(at, f"job-{at}", "finished", 3, (1, 2, 3)), Cycle(at, at, "promoted", "")]
    return records


def samples(subject, quantity, value_at, pid_at=lambda at: 1, is_quiet=True):
    return [Sample(at, subject, pid_at(at), is_quiet, {quantity: value_at(at)}) for at in range(0, HOUR_S, 60)]


def test_a_sound_run_passes_from_its_file_and_counts_a_duplicate(tmp_path):
    recorder = Recorder(tmp_path)
    duplicate = Event(30, "pi-2", "camera", "20.png", "id-20")
    for record in an_hour(duplicate, *samples("pi-1", "memory MB", lambda at: 40)):
        recorder.add(record)
    verdict = judge(read_records(tmp_path))
    assert (verdict.events[0].arrived, verdict.events[0].duplicates) == (360, 1)
    assert format_verdict(verdict).endswith("PASSED")


def test_only_the_inputs_from_a_kill_until_the_source_is_live_are_excused():
    records = an_hour(KILL, Live(1025, "pi-2", "camera"), without_events=range(990, 1040, 10))
    verdict = judge(records)
    assert (verdict.events[0].excused, verdict.events[0].lost) == (3, ("990.png", "1030.png"))
    assert verdict.failures == ["2 events of the camera on pi-2 are lost, the first for 990.png"]


def test_a_source_that_stays_away_is_not_excused_for_long():
    (count,) = judge(an_hour(KILL, without_events=range(1000, HOUR_S))).events
    assert count.lost[0] == "1080.png"


@pytest.mark.parametrize("fault", [replace(KILL, kind="outage", stops_serving=False), replace(KILL, target="pi-1")])
def test_other_faults_excuse_nothing(fault):
    assert judge(an_hour(fault, without_events=[1000])).events[0].lost == ("1000.png",)


@pytest.mark.parametrize(
    ("job", "failure"),
    [
        (Job(5, "a", "finished", 3, (1, 3)), "the job a has the rounds [1, 3] of 3"),
        (Job(5, "a", "submitted", 3), "the job a has not finished: submitted"),
    ],
)
def test_a_lost_round_or_job_fails(job, failure):
    assert judge(an_hour(job)).failures == [failure]


TAKEN_OVER = [*in_alarm(1000, 1200), Signal(1100, "pump-1", "pi-2", True)]
RECURRING = [*in_alarm(1000, 1020), *in_alarm(1100, 1120), *in_alarm(1180, 1200)]
FIRST = listed(2, 1000, 1200)


@pytest.mark.parametrize(
    ("records", "failures"),
    [
        ([*TAKEN_OVER, FIRST], []),
        ([*RECURRING, FIRST], []),
        ([*RECURRING, FIRST, listed(3, 1100, 1120)], []),  # another cause in between
        ([*TAKEN_OVER, listed(2, 1000, 1100, closed_at=1050), listed(3, 1100, 1200)], []),
        ([*RECURRING, listed(2, 1000, 1120)], ["these onsets have no alarm: pump-1 at 1180"]),
        ([*TAKEN_OVER, listed(2, 1000, 1090), listed(3, 1100, 1200)], ["these alarms repeat another: 3"]),
        ([*TAKEN_OVER, FIRST, listed(3, 1001, 1200)], ["these alarms repeat another: 3"]),
        ([Watched(1000, "pump-1", False, 61)], ["a machine was not watched for 61 s"]),
    ],
)
def test_each_onset_needs_exactly_one_alarm(records, failures):
    assert judge(an_hour(*records)).failures == failures


@pytest.mark.parametrize(
    ("stored", "taught", "failure"),
    [
        ({}, ["learned"], "are lost"),
        ({"verdict": "normal", "effect": "pending"}, ["learned"], "are lost"),
        ({"verdict": "normal", "effect": "learned"}, [], "are lost"),
        ({"verdict": "normal", "effect": "none"}, ["no_evidence"], "are lost"),
        ({"verdict": "normal", "effect": "learned"}, ["learned", "learned"], "count twice"),
    ],
)
def test_a_verdict_must_be_in_the_served_model_once(stored, taught, failure):
    records = [*TAKEN_OVER, listed(2, 1000, 1200, **stored), Answered(1230, 2, "normal")]
    verdict = judge(an_hour(*records, *(Taught(HOUR_S, 2, effect) for effect in taught)))
    assert verdict.failures == [f"the verdicts on these alarms {failure}: 2"]


def test_a_run_without_a_takeover_proves_too_little():
    records = [record for record in an_hour() if not isinstance(record, Watched)]
    assert judge(records).failures == ["the run has lacked an alarm, a verdict or a takeover"]


def test_a_loop_that_has_stopped_cycling_fails():
    records = [record for record in an_hour() if not (isinstance(record, Cycle) and record.at > 600)]
    assert judge(records).failures == ["the loop has completed no cycle for 50 minutes"]


@pytest.mark.parametrize(
    ("measured", "expected"),
    [
        (samples("pi-1", "memory MB", lambda at: 40 + at / 600), "grows"),
        (samples("pi-1", "memory MB", lambda at: 40 + min(at, 600)), "level"),
        (samples("pi-1", "memory MB", lambda at: 40 + min(at, 1800) / 100), "settled"),
        (samples("pi-1", "memory MB", lambda at: 40 + at / 850), "grows"),
        (samples("pi-1", "open files", lambda at: 20 + at // 600), "grows"),
        (samples("pi-1", "threads", lambda at: 9, is_quiet=False), "never quiet"),
        (samples("pi-2", "memory MB", lambda at: at, pid_at=lambda at: at // 600), "too short"),
        (samples("pi-1 state", "agent.log MB", lambda at: at / HOUR_S), "bounded"),
        (samples("pi-1 state", "agent.log MB", lambda at: at / 600), "grows"),
        (samples("coordinator state", "tombstones", lambda at: at // 60), "bounded"),
        (samples("coordinator state", "tombstones", lambda at: at // 10), "grows"),
    ],
)
def test_growth_fails_unless_it_has_ended_or_is_within_a_bound(measured, expected):
    verdict = judge(an_hour(*measured))
    assert [trend.verdict for trend in verdict.trends] == [expected]
    assert bool(verdict.failures) == (expected in ("grows", "never quiet"))


def test_a_run_that_broke_off_fails():
    assert "the run has not come to its end" in judge([]).failures
