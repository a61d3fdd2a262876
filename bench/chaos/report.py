"""Formats the results of `python -m bench.chaos`, which runs jobs under schedules (lists of timed faults).

There is one line for each schedule, and a table with one row for each kind of fault. A round is "closed again" if the
server had to complete it a second time, after falling back to an older checkpoint.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence

from msgspec import Struct

from bench.chaos.watch import RecoveryMetrics
from fog_sim.faults import Schedule


class Outcome(Struct, frozen=True):
    """The result of one schedule on the live fleet. Its field names are the keys in the JSON results."""

    name: str
    seed: int
    schedule: Schedule
    state: str
    line: str
    """The job's last status line."""
    whole: bool
    """Whether every round included every update, so that the weights are those of an undisturbed run."""
    took_s: float
    figures: RecoveryMetrics | None
    """How the job recovered, or None if it had too few rounds before or after the fault to tell."""
    violations: tuple[str, ...]


def format_line(outcome: Outcome, at_s: float) -> str:
    recovery = outcome.figures
    recovery_text = (
        f"recovered in {recovery.recover_s:.1f} s, {recovery.repeated_rounds} rounds closed again"
        if recovery
        else "not measured"
    )
    text = (
        f"[{at_s:5.0f} s] {outcome.name} #{outcome.seed}: {outcome.state} in {outcome.took_s:.1f} s; "
        f"{recovery_text}{'' if outcome.whole else '; some rounds without all'}"
    )
    for violation in outcome.violations:
        text += (
            f"\n    VIOLATION {violation}\n"
            f"    {[f'{fault.at:g} {fault.kind} {fault.node} {fault.seconds:g}' for fault in outcome.schedule.faults]}"
        )
    return text


def format_table(outcomes: Sequence[Outcome], real_s: float, small_disks: bool) -> str:
    """Return the Markdown table for docs/results/fault-tolerance.md. `real_s` is the duration of the whole run."""
    names = list(dict.fromkeys(outcome.name for outcome in outcomes))
    lines = [
        "",
        (
            "| fault | away, s | schedules | median to recover, s | worst, "
            "s | rounds closed again | all updates in every round |"
        ),
        "|---|---|---|---|---|---|---|",
    ]
    for name in names:
        matching = [outcome for outcome in outcomes if outcome.name == name]
        recovery_times = sorted(outcome.figures.recover_s for outcome in matching if outcome.figures is not None)
        repeated_rounds = sum(outcome.figures.repeated_rounds for outcome in matching if outcome.figures is not None)
        fault_durations = {fault.seconds for outcome in matching for fault in outcome.schedule.faults[:1]}
        if not fault_durations:
            duration_text = ""
        elif len(fault_durations) == 1:
            duration_text = f"{fault_durations.pop():g}"
        else:
            duration_text = "0.5–8"  # the range of the random schedules
        median = worst = ""
        if recovery_times:
            median = f"{statistics.median(recovery_times):.1f}"
            worst = f"{recovery_times[-1]:.1f}"
        lines.append(
            f"| {name} | {duration_text} | {len(matching)} | {median} | {worst} | {repeated_rounds} | "
            f"{sum(outcome.whole for outcome in matching)} of {len(matching)} |"
        )
    violating = [outcome for outcome in outcomes if outcome.violations]
    round_times = sorted(outcome.figures.round_s for outcome in outcomes if outcome.figures is not None)
    hung = sum(outcome.state != "finished" for outcome in outcomes)
    lines += [
        "",
        f"{len(outcomes)} schedules in {real_s / 60:.1f} minutes: "
        f"{hung} jobs hung or failed, {len(violating)} schedules with violations; "
        f"an undisturbed round took {round_times[len(round_times) // 2] if round_times else 0:.2f} s; "
        f"full disks were {'small tmpfs mounts' if small_disks else 'folders that refuse writes'}.",
    ]
    return "\n".join(lines) + "\n"


def format_memory(before: Mapping[str, float], after: Mapping[str, float]) -> str:
    """Return a line with each process's resident MB before and after. A restarted process counts as the same."""
    changes = ", ".join(f"{name} {before[name]:.0f} → {after[name]:.0f}" for name in after if name in before)
    return f"Resident memory before the first and after the last schedule, MB: {changes}.\n"
