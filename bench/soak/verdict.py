"""Makes the verdict of a soak run from its records, and formats it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

from msgspec import Struct

from bench.soak.alarms import AlarmCount, VerdictCount, count_alarms, count_verdicts
from bench.soak.events import EventCount, count_events
from bench.soak.growth import MIN_LIFE_S, Trend, find_trends
from bench.soak.records import Cycle, Fault, Job, Phase, Problem, Record, Sample
from fog_common.wire.api.states import FINISHED

MAX_STANDSTILL_S: Final = 1200.0
"""The longest time in which no job finishes, or in which the gate decides on no cycle."""
MAX_UNWATCHED_S: Final = 60.0
"""A takeover may take 30 seconds plus a window, and a status comes every 10."""
DECIDED_PHASES: Final = ("promoted", "rejected")


class Verdict(Struct, frozen=True):
    """The run has passed if there are no `failures`."""

    failures: list[str]
    minutes: float
    cores: float
    """The mean CPU use of the fleet and the harness together."""
    faults: dict[str, int]
    faults_during_training: int
    events: list[EventCount]
    alarms: AlarmCount
    verdicts: VerdictCount
    jobs: int
    rounds: int
    partial_rounds: int
    """The rounds that have closed without one of the nodes, as they may while it is offline."""
    cycles: dict[str, int]
    trends: list[Trend]


def judge(records: Sequence[Record]) -> Verdict:
    phases = {record.name: record.at for record in records if isinstance(record, Phase)}
    ended_at = phases.get("stopped", max((record.at for record in records), default=0.0))
    started_at = phases.get("started", ended_at)
    faults = [record for record in records if isinstance(record, Fault)]
    jobs = list({record.job: record for record in records if isinstance(record, Job)}.values())
    cycles = [record for record in records if isinstance(record, Cycle)]
    events = count_events(records)
    alarms, verdicts = count_alarms(records), count_verdicts(records)
    trends = find_trends(records)

    failures = [] if "done" in phases else ["the run has not come to its end"]
    failures += dict.fromkeys(record.text for record in records if isinstance(record, Problem))
    failures += [
        f"{len(count.lost)} events of the {count.source} on {count.node} are lost, the first for {count.lost[0]}"
        for count in events
        if count.lost
    ]
    failures += _alarm_failures(alarms, verdicts)
    failures += _job_failures(jobs)
    progress = {
        "no job has finished": [job.at for job in jobs if job.state == FINISHED],
        "the loop has completed no cycle": [cycle.at for cycle in cycles if cycle.phase in DECIDED_PHASES],
    }
    for text, times in progress.items():
        standstill_s = max(later - earlier for earlier, later in pairwise(sorted([started_at, *times, ended_at])))
        if not times or standstill_s > MAX_STANDSTILL_S:
            failures.append(f"{text} for {standstill_s / 60:.0f} minutes")
    failures += [
        f"{trend.subject}, {trend.quantity}: {trend.verdict}"
        for trend in trends
        if trend.verdict in ("grows", "never quiet")
    ]
    return Verdict(
        failures=failures,
        minutes=(ended_at - started_at) / 60,
        cores=_mean_cores(records),
        faults=dict(sorted(Counter(f"{fault.kind} {fault.target}" for fault in faults).items())),
        faults_during_training=sum(fault.during_training for fault in faults),
        events=events,
        alarms=alarms,
        verdicts=verdicts,
        jobs=len(jobs),
        rounds=sum(len(job.closed_rounds) for job in jobs),
        partial_rounds=sum(job.partial_rounds for job in jobs),
        cycles=dict(Counter(cycle.phase for cycle in cycles)),
        trends=trends,
    )


def _alarm_failures(alarms: AlarmCount, verdicts: VerdictCount) -> Iterator[str]:
    for text, cases in {
        "these onsets have no alarm": alarms.lost,
        "these alarms repeat another": alarms.doubled,
        "the verdicts on these alarms are lost": verdicts.lost,
        "the verdicts on these alarms count twice": verdicts.doubled,
    }.items():
        if cases:
            yield f"{text}: {', '.join(map(str, cases))}"
    if alarms.max_unwatched_s > MAX_UNWATCHED_S:
        yield f"a machine was not watched for {alarms.max_unwatched_s:.0f} s"
    if not (alarms.alarms and verdicts.effects and alarms.takeovers):
        yield "the run has lacked an alarm, a verdict or a takeover"


def _job_failures(jobs: Sequence[Job]) -> Iterator[str]:
    for job in jobs:
        if job.state != FINISHED:
            yield f"the job {job.job} has not finished: {job.reason or job.state}"
        elif job.closed_rounds != tuple(range(1, job.rounds + 1)):
            yield f"the job {job.job} has the rounds {list(job.closed_rounds)} of {job.rounds}"


def _mean_cores(records: Sequence[Record]) -> float:
    samples = [record for record in records if isinstance(record, Sample) and "cpu_s" in record.values]
    if len(samples) < 2:
        return 0.0
    return (samples[-1].values["cpu_s"] - samples[0].values["cpu_s"]) / (samples[-1].at - samples[0].at)


def format_verdict(verdict: Verdict) -> str:
    """Return the verdict as Markdown. Of the trends it shows the memory, and whatever is not level."""
    alarms, verdicts = verdict.alarms, verdict.verdicts
    lines = [
        f"{verdict.minutes:.0f} minutes, at {verdict.cores:.2f} cores",
        f"faults: {_counts(verdict.faults)}; {verdict.faults_during_training} began while a job was training",
        f"jobs: {verdict.jobs}, with {verdict.rounds} rounds, of which {verdict.partial_rounds} lacked a node",
        f"cycles: {_counts(verdict.cycles)}",
        f"alarms: {alarms.alarms} for {alarms.onsets} onsets, {len(alarms.lost)} lost and {len(alarms.doubled)} doubled",
        f"verdicts: {_counts(verdicts.effects)}; {len(verdicts.lost)} lost and {len(verdicts.doubled)} doubled",
        f"takeovers: {alarms.takeovers} moves of a machine, with at most {alarms.max_unwatched_s:.0f} s between a machine's live statuses",
        "",
        "| Source | Inputs | Arrived | Duplicates | Excused | Lost | Longest delay |",
        "|---|---|---|---|---|---|---|",
        *(
            f"| {count.node} {count.source} | {count.inputs} | {count.arrived} | {count.duplicates} | {count.excused} "
            f"| {len(count.lost)} | {count.max_delay_s:.0f} s |"
            for count in verdict.events
        ),
        "",
    ]
    judged = [trend for trend in verdict.trends if trend.verdict != "too short"]
    if judged:
        lines += ["| Of | Quantity | Minutes | Early | Late | Verdict |", "|---|---|---|---|---|---|"]
        lines += [
            f"| {trend.subject} | {trend.quantity} | {trend.minutes:.0f} | {_number(trend.early)} "
            f"| {_number(trend.late)} | {trend.verdict}{f' by {trend.bound}' if trend.bound else ''} |"
            for trend in judged
            if trend.quantity == "memory MB" or trend.verdict != "level"
        ]
        lines.append("")
    lines.append(
        f"{sum(trend.verdict == 'level' for trend in judged)} of {len(judged)} quantities are level. "
        f"{len(verdict.trends) - len(judged)} more are not judged, as they lived for under {MIN_LIFE_S / 60:.0f} minutes."
    )
    lines += [f"FAILED: {failure}" for failure in verdict.failures] or ["PASSED"]
    return "\n".join(lines)


def _counts(counts: dict[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.items()) or "none"


def _number(value: float | None) -> str:
    return "" if value is None else f"{value:.4g}"
