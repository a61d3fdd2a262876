"""Early exit (BranchyNet): how many requests end before the cloud, what that costs in accuracy, and the bytes beside all other ways to serve."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from statistics import fmean
from typing import Final

from fog_lab.papers.base import ExperimentSettings, Outcome, ResultTable, TableRow, held, mean_row
from fog_lab.papers.inference.early_exit_runs import PAYLOADS, PLACES, Carried, ExitFigures, ExitRun, ExitSetup

ENVELOPE_BYTES: Final = 573
"""Envelope, acknowledgements and answer of one request that leaves the device: `cut_bytes` of `python -m bench --only cut`."""
LEAST_SHARE: Final = 0.6
JUDGED: Final[Carried] = "activations int8"
COLUMNS: Final = (
    "exits",
    "a request carries",
    "end on device %",
    "end at edge %",
    "accuracy %",
    "points lost",
    "B from device",
    f"with {ENVELOPE_BYTES} B a request (modelled)",
    "B from edge",
)


def run(settings: ExperimentSettings, setups: Sequence[ExitSetup] = ()) -> Outcome:
    """setups: for tests. The bars apply to the first."""
    setups = setups or [ExitSetup(data=data, rounds=2 if settings.quick else 15) for data in ("mnist", "emnist-byclass-subset")]
    seeds, first = settings.repeat(full=3, quick=1), setups[0]
    runs = settings.by_seed({each.data: partial(each.run) for each in setups}, seeds, "with side heads")
    plain = settings.by_seed({each.data: partial(each.plain_accuracy) for each in setups}, seeds, "without")
    outcome = Outcome(
        setting={name: getattr(first, name) for name in first.__struct_fields__} | {"data": list(runs), "seeds": list(seeds)},
        assumptions=[
            f"The device has block {first.exits[0]}, the edge {first.exits[1]}, the cloud the others. A request is one image.",
            "Thresholds come from held-out training rows, before any test row is read. The keys of the side heads have their defaults.",
            "Accuracy points lost are measured against the main head of the same model. "
            "The model without side heads has also trained on the held-out rows.",
            "A tier that receives the image computes the earlier blocks again. int8: a byte a value, and 8 B for a row's lowest value and step.",
        ],
        simulated=[
            "Training (federated averaging), export and choice of thresholds are the product's, on a simulated fleet.",
            "The test rows pass through the exported files in one process, rounded at each cut; bytes follow from shapes and shares.",
        ],
    )
    for data, found in runs.items():
        outcome.rows += _rows(data, found, plain[data])
        title = f"{data}: {found[0].test_rows} test rows, thresholds from {found[0].held_out_rows} held-out training rows"
        outcome.tables.append(ResultTable(title, COLUMNS, [_cells(found, place, payload) for place in PLACES for payload in PAYLOADS]))
    outcome.findings = _verdicts(first, runs[first.data])
    return outcome


def _whole(run: ExitRun) -> float:
    return run.figures["none"]["picture float32"].accuracy


def _with_envelope(figures: ExitFigures) -> float:
    return figures.sent_bytes[0] + (1 - figures.ended[0]) * ENVELOPE_BYTES


def _rows(data: str, runs: Sequence[ExitRun], plain: Sequence[float]) -> list[TableRow]:
    def row(name: str, column: str, values: Sequence[float], unit: str = "") -> TableRow:
        return mean_row(f"{data}, {name}", column, values, unit)

    rows = [row("no side heads", "accuracy", plain), row("main head", "accuracy", [*map(_whole, runs)])]
    for place in (place for place, tiers in PLACES.items() if tiers):
        name, figures = f"exits: {place}", [each.figures[place][JUDGED] for each in runs]
        rows += [
            row(name, "threshold", [each.exits[place][0].threshold for each in runs]),
            row(name, "end early, held-out", [100 * sum(one.share for one in each.exits[place]) for each in runs], "%"),
            row(name, "end early, test", [100 * sum(each.ended) for each in figures], "%"),
            row(name, "lost, with int8", [100 * (_whole(run) - each.accuracy) for run, each in zip(runs, figures, strict=True)], "points"),
        ]
    return rows


def _cells(runs: Sequence[ExitRun], place: str, payload: Carried) -> list[str]:
    """Means over the seeds, in the order of COLUMNS."""
    figures = [each.figures[place][payload] for each in runs]
    accuracy = fmean(each.accuracy for each in figures)
    shares = [f"{100 * fmean(each.ended[tier] for each in figures):.1f}" for tier in (0, 1)]
    device, edge = (fmean(each.sent_bytes[tier] for each in figures) for tier in (0, 1))
    sent = [f"{each:.0f}" for each in (device, fmean(map(_with_envelope, figures)), edge)]
    return [place, payload, *shares, f"{100 * accuracy:.2f}", f"{100 * (fmean(map(_whole, runs)) - accuracy):z.2f}", *sent]


def _verdicts(setup: ExitSetup, runs: Sequence[ExitRun]) -> list[str]:
    """By the worst seed, with the exit on the device alone."""
    figures = [each.figures["device"][JUDGED] for each in runs]
    share = min(each.ended[0] for each in figures)
    lost = round(max(_whole(run) - each.accuracy for run, each in zip(runs, figures, strict=True)), 12)
    picture = runs[0].figures["none"]["picture uint8"].sent_bytes[0]
    payload, enveloped = max(each.sent_bytes[0] for each in figures), max(map(_with_envelope, figures))
    return [
        held(
            f"{setup.data}: at least {100 * LEAST_SHARE:g} % of the test rows end on the device, with at most {100 * setup.most_lost:g} points lost",
            share >= LEAST_SHARE and lost <= setup.most_lost,
            f"worst of {len(runs)} seeds: {100 * share:.1f} %, {100 * lost:.2f} points",
        ),
        held(
            f"{setup.data}: exit, then int8 activations, sends less than the image's {picture:g} B, even with its envelopes",
            enveloped < picture,
            f"worst of {len(runs)} seeds: {payload:.0f} B, with envelopes {enveloped:.0f} B",
        ),
    ]
