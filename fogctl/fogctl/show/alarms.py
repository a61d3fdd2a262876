"""Formats the alarms of a log."""

from __future__ import annotations

from typing import Any

from fog_common.wire.text import duration_words, format_list, printable
from fogctl.show.answer_csv import as_written, causes_text
from fogctl.show.output import format_full_table


def alarm_lines(predictions: dict[str, Any]) -> list[str]:
    if "alarms" not in predictions:
        return []
    alarms, faults = predictions["alarms"], predictions["faults"]
    lines = ["", {0: "No alarm.", 1: "1 alarm:"}.get(len(alarms), f"{len(alarms)} alarms:")]
    if alarms:
        cells = [(_start(each), _length(each), _peak(each["peak"]), causes_text(each["causes"])) for each in alarms]
        lines += format_full_table(("start", "length", "peak", "cause"), cells)
    if faults is not None:
        missed = [_start(fault) for fault in faults if not fault["caught"]]
        unmarked = sum(not alarm["marked"] for alarm in alarms)
        lines.append(
            f"Marked faults caught: {len(faults) - len(missed)} of {len(faults)}. Alarms outside them: {unmarked}."
        )
        lines += [f"Missed: {format_list(missed)}."] if missed else []
    if drawings := predictions.get("drawings"):
        lines.append(f"Drawn in {format_list(drawings, 3)}.")
    return lines


def _start(span: dict[str, Any]) -> str:
    return printable(f"{span['machine']} {as_written(span['start'])}".lstrip())


def _length(alarm: dict[str, Any]) -> str:
    length = f"{alarm['rows']} rows" if alarm["duration_s"] is None else duration_words(alarm["duration_s"])
    if alarm["rows"] == 1:
        return "1 window"
    return length if alarm["occurrences"] == 1 else f"{length}, {alarm['occurrences']} times"


def _peak(ratio: float) -> str:
    return f"{float(f'{ratio:.2g}'):g} x"
