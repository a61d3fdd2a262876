"""Formats the report of a federated job that was simulated on a radio cell, in which the nodes share one uplink.

It has the four metrics of the survey by Chen et al. 2021: loss, convergence time, energy and reliability. In each round
the cell grants some nodes the right to send their updates, and an update is counted if it went into the model.
Reliability is the fraction of granted updates that were counted. Names that end in `_s` are seconds, and `_j` joules.
"""

from __future__ import annotations

import math
from statistics import fmean
from typing import TYPE_CHECKING, Any

import msgspec

from fog_common.wire.text import format_duration
from fogctl.show.output import align_columns, format_number, format_step_time

if TYPE_CHECKING:
    from fog_sim.radio.report import RadioReport


def _loss_or_none(report: RadioReport) -> float | None:
    return None if math.isnan(report.loss) else report.loss


def radio_json(report: RadioReport) -> dict[str, Any]:
    return {
        "loss": _loss_or_none(report),
        "seconds": report.seconds,
        "joules": report.joules,
        "reliability": report.reliability,
        "rounds": msgspec.to_builtins(report.rounds),
    }


def radio_cells(report: RadioReport) -> dict[str, str]:
    """Return this run's cells for the table that compares several seeds."""
    return {
        "evaluation loss": format_number(_loss_or_none(report)),
        "energy": f"{report.joules:.3g} J",
        "reliability": f"{report.reliability:.1%}",
    }


def radio_lines(report: RadioReport) -> list[str]:
    rounds = report.rounds
    granted_updates = sum(round_report.granted for round_report in rounds)
    counted_updates = sum(round_report.counted for round_report in rounds)
    # The message names the simulated cell's settings that can keep a node from sending.
    if not granted_updates:
        return [
            "",
            (
                "no node was allowed to send in any round, so the model is untrained; "
                "raise the cell's budgets or its power, or lower air.cutoff"
            ),
        ]
    mean_send_s = sum(round_report.send_s for round_report in rounds) / len(rounds)
    mean_train_s = sum(round_report.train_s for round_report in rounds) / len(rounds)
    send_j = sum(round_report.send_j for round_report in rounds)
    empty_rounds = sum(not round_report.counted for round_report in rounds)
    rows = [
        ("loss", f"{format_number(_loss_or_none(report))} on the held-out data"),
        (
            "convergence time",
            (
                f"{format_duration(report.seconds)}: {len(rounds)} rounds, {format_step_time(mean_send_s)} to send, "
                f"{format_step_time(mean_train_s)} to train"
            ),
        ),
        ("energy", f"{report.joules:.3g} J: {send_j:.3g} J radiated, {report.joules - send_j:.3g} J to train"),
        (
            "reliability",
            f"{report.reliability:.1%}: {counted_updates} of {granted_updates} updates"
            + (f"; {empty_rounds} of the rounds had none" if empty_rounds else ""),
        ),
    ]
    return ["", "on the cell's uplink:", *align_columns([*rows, *_over_the_air_rows(report)]), ""]


def _over_the_air_rows(report: RadioReport) -> list[tuple[str, str]]:
    """Return table rows for over-the-air aggregation, in which all nodes send at once and the channel adds the signals.

    A node is silent if its channel's gain is below the setting `air.cutoff`. Updates travel as analogue signals, so the
    job's byte counts include only the short report that a node sends with each. `error` is the squared error of the
    received sum relative to the exact sum, and `formula` is the expected value of that error.
    """
    air_rounds = [round_report.air for round_report in report.rounds if round_report.air is not None]
    if not air_rounds:
        return []
    silent_count = sum(air.silent for air in air_rounds)
    channel_uses = sum(air.symbols for air in air_rounds)
    scheduled_count = silent_count + sum(round_report.granted for round_report in report.rounds)
    rows = [
        ("over the air", f"{channel_uses} channel uses; the bytes above have reports in place of updates"),
        ("silent", f"{silent_count} of {scheduled_count} times that a node was scheduled"),
    ]
    errors_db = [
        (10 * math.log10(air.error), 10 * math.log10(air.formula)) for air in air_rounds if air.error and air.formula
    ]
    if errors_db:
        measured_db, expected_db = map(fmean, zip(*errors_db, strict=True))
        text = f"{measured_db:.1f} dB of the exact sum on average over the rounds; {expected_db:.1f} dB by formula"
        rows.append(("error of the sum", text))
    return rows
