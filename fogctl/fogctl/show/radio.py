"""The four metrics of a simulated job on a cell that grants its uplink."""

from __future__ import annotations

import math
from statistics import fmean
from typing import TYPE_CHECKING, Any

import msgspec

from fogctl.show.output import aligned, duration, number, step_time

if TYPE_CHECKING:
    from fog_sim.radio.report import RadioReport


def _loss(report: RadioReport) -> float | None:
    return None if math.isnan(report.loss) else report.loss


def radio_data(report: RadioReport) -> dict[str, Any]:
    metrics = {"loss": _loss(report), "seconds": report.seconds, "joules": report.joules, "reliability": report.reliability}
    return {**metrics, "rounds": msgspec.to_builtins(report.rounds)}


def radio_cells(report: RadioReport) -> dict[str, str]:
    """Columns of a table of seeds."""
    return {"evaluation loss": number(_loss(report)), "energy": f"{report.joules:.3g} J", "reliability": f"{report.reliability:.1%}"}


def radio_lines(report: RadioReport) -> list[str]:
    rounds = report.rounds
    granted, counted = sum(each.granted for each in rounds), sum(each.counted for each in rounds)
    if not granted:
        return ["", "no node was allowed to send in any round, so the model is untrained; raise the cell's budgets or its power, or lower air.cutoff"]
    send_s, train_s = sum(each.send_s for each in rounds) / len(rounds), sum(each.train_s for each in rounds) / len(rounds)
    send_j, empty = sum(each.send_j for each in rounds), sum(not each.counted for each in rounds)
    rows = [
        ("loss", f"{number(_loss(report))} on the held-out data"),
        ("convergence time", f"{duration(report.seconds)}: {len(rounds)} rounds, {step_time(send_s)} to send, {step_time(train_s)} to train"),
        ("energy", f"{report.joules:.3g} J: {send_j:.3g} J radiated, {report.joules - send_j:.3g} J to train"),
        ("reliability", f"{report.reliability:.1%}: {counted} of {granted} updates" + (f"; {empty} of the rounds had none" if empty else "")),
    ]
    return ["", "on the cell's uplink:", *aligned([*rows, *_air_rows(report)]), ""]


def _air_rows(report: RadioReport) -> list[tuple[str, str]]:
    rounds = [each.air for each in report.rounds if each.air is not None]
    if not rounds:
        return []
    silent = sum(each.silent for each in rounds)
    rows = [
        ("over the air", f"{sum(each.symbols for each in rounds)} channel uses; the bytes above have reports in place of updates"),
        ("silent", f"{silent} of {silent + sum(each.granted for each in report.rounds)} times that a node was scheduled"),
    ]
    if errors := [(10 * math.log10(each.error), 10 * math.log10(each.formula)) for each in rounds if each.error and each.formula]:
        measured, formula = map(fmean, zip(*errors, strict=True))
        rows.append(("error of the sum", f"{measured:.1f} dB of the exact sum on average over the rounds; {formula:.1f} dB by formula"))
    return rows
