"""Makes the report on the model `baseline` from its result. It says what was recorded, and promises no rate."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from fog_common.wire.api.reports import MachineResult, ModelReport
from fog_common.wire.text import duration_words, format_list, printable
from fog_learning.core.evaluation.anomaly_scores import MEAN_SCORE
from fog_learning.models.baseline import Coverage, FleetBaselines, MachineBaseline

ENOUGH_S: Final = 0.95 * 86_400
ENOUGH_ROWS: Final = 1000
ENOUGH_CYCLES: Final = 20
MAX_NAMED_MACHINES: Final = 12


def baseline_report(
    model: FleetBaselines, features: Sequence[str], round_number: int, roster: Sequence[str] = ()
) -> ModelReport:
    total, count = model.coverage, max(1, round(model.machine_count))
    coverages = [machine.coverage for machine in model.machines]
    coverages = coverages or [Coverage(total.rows / count, total.seconds / count, total.cycles / count)]
    windows, alarms = round(total.windows), round(total.alarms)
    subject = f"Learned {count} machines, each from" if count > 1 else "Learned from"
    summary = f"{subject} {_length_text(coverages)}, {_cycles_text(coverages)}."
    if windows:
        summary += (
            f" {alarms or 'None'} of the {windows} learned windows {'are' if alarms > 1 else 'is'} above the threshold."
        )
    return ModelReport(
        kind="anomalies",
        summary=summary,
        findings=tuple(_findings(model, features)),
        notes=tuple(_notes(model, coverages, roster)),
        round=round_number,
        metric=MEAN_SCORE,
        value=total.score_sum / windows if windows else None,
        examples=windows or None,
        false_alarms=alarms if windows else None,
        machines=tuple(
            MachineResult(
                machine=printable(machine.name),
                baseline="own" if machine.uses_own else "fleet",
                rows=round(machine.coverage.rows),
                duration_s=machine.coverage.seconds or None,
                cycles=round(machine.coverage.cycles),
                long_rows=model.baseline_of(machine).long_rows,
            )
            for machine in model.machines
        ),
    )


def _span(values: Sequence[float], text: Callable[[float], str] = "{:.0f}".format) -> str:
    return " to ".join(dict.fromkeys(map(text, (min(values), max(values)))))


def _length_text(coverages: Sequence[Coverage]) -> str:
    rows = f"{_span([each.rows for each in coverages])} rows"
    seconds = [each.seconds for each in coverages]
    return f"{_span(seconds, duration_words)} ({rows})" if all(seconds) else rows


def _cycles_text(coverages: Sequence[Coverage]) -> str:
    cyclic = [each for each in coverages if each.cycles >= 1]
    if not cyclic:
        return "in which no cycle shows"
    text = f"with {_span([each.cycles for each in cyclic])} cycles"
    if all(each.seconds for each in cyclic):
        text += f" of {_span([each.seconds / each.cycles for each in cyclic], duration_words)}"
    return text if len(cyclic) == len(coverages) else f"{text} in {len(cyclic)} of them"


def _names(model: FleetBaselines, is_meant: Callable[[MachineBaseline], object]) -> str:
    names = [printable(machine.name) or "the machine" for machine in model.machines if is_meant(machine)]
    return format_list(names, MAX_NAMED_MACHINES) if names else ""


def _findings(model: FleetBaselines, features: Sequence[str]) -> Iterator[str]:
    if not model.machines:
        yield "Secure aggregation hides the machines, so all get the fleet's baseline."
    if names := _names(model, lambda each: not each.own):
        yield f"With the fleet's baseline, because the node's policy withholds `own_model`: {names}."
    if model.conditions:
        names = format_list([printable(features[column], 80) for column in model.conditions], MAX_NAMED_MACHINES)
        yield f"Conditions, which raise no alarm and by which the rest is judged: {names}."
    if model.optional:
        yield f"Watched only on the machines that have them: {format_list([printable(features[column], 80) for column in model.optional])}."


def _is_short(coverage: Coverage) -> bool:
    return coverage.rows < ENOUGH_ROWS or 0 < coverage.seconds < ENOUGH_S or 1 <= coverage.cycles < ENOUGH_CYCLES


def _notes(model: FleetBaselines, coverages: Sequence[Coverage], roster: Sequence[str]) -> Iterator[str]:
    if model.machines and (lost := [roster[slot] for slot in sorted({*range(len(roster))} - {*model.slots})]):
        yield f"The machines of {format_list(lost)} are not learned, and get the fleet's baseline. Train again when they are back."
    if any(map(_is_short, coverages)):
        whose = "" if all(map(_is_short, coverages)) else f" of {_names(model, lambda each: _is_short(each.coverage))}"
        yield (
            f"The recording{whose} is short, so expect false alarms. Record for longer: at least a day, {ENOUGH_ROWS} "
            f"rows and {ENOUGH_CYCLES} cycles, and better a week."
        )
    if names := _names(model, lambda each: each.coverage.cycles and not model.baseline_of(each).long):
        yield f"A stop of {names} may go unnoticed, because there is no long window that would show it."
    yield (
        "A state that the recording lacks raises an alarm, even if it is normal. "
        "To see how often, try a later log with `fogctl predict`."
    )
