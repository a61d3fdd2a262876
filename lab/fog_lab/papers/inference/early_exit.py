"""Measures early exit (BranchyNet, Teerapittayanon et al. 2016), for `fogctl paper run early-exit`.

A model's blocks (groups of layers) are spread over three tiers: a device, an edge node and the cloud. A side head, an
extra classifier on the device or the edge, answers the requests that it is sure of. The report shows how many requests
end before the cloud, what that costs in accuracy, and the bytes sent. It does so for each exit option (the tiers that
may answer early) and each payload (the image or activations that a tier passes on).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from statistics import fmean
from typing import Final

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, TableRow, format_verdict, mean_row, setting_of
from fog_lab.papers.inference.early_exit_runs import (
    EXIT_OPTIONS,
    PAYLOADS,
    ExitMetrics,
    ExitRun,
    ExitSetup,
    PayloadKind,
)

ENVELOPE_BYTES: Final = 573
"""The fixed overhead of a request that leaves the device: message headers, acknowledgements and the answer.

It was measured as `cut_bytes` by `python -m bench --only cut`, the benchmark of a model that is cut between nodes.
"""
MIN_EARLY_SHARE: Final = 0.6
"""The fraction of the test images that must be answered on the device for the experiment to pass."""
JUDGED_PAYLOAD: Final[PayloadKind] = "activations int8"
"""The payload to which the pass criteria apply."""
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


def run(settings: ExperimentSettings, setups: Sequence[ExitSetup] = ()) -> ExperimentOutcome:
    """Run the experiment.

    The pass criteria apply to the first setup, whose `most_lost` is the largest accepted loss of accuracy.
    """
    setups = setups or [
        ExitSetup(data=data, rounds=2 if settings.quick else 15) for data in ("mnist", "emnist-byclass-subset")
    ]
    seeds = settings.seed_range(full=3, quick=1)
    first_setup = setups[0]
    runs = settings.run_per_seed({setup.data: partial(setup.run) for setup in setups}, seeds, "with side heads")
    accuracy_without_heads = settings.run_per_seed(
        {setup.data: partial(setup.accuracy_without_heads) for setup in setups}, seeds, "without"
    )
    outcome = ExperimentOutcome(
        setting=setting_of(first_setup, seeds, data=list(runs)),
        assumptions=[
            (
                f"The device has block {first_setup.exits[0]}, the edge {first_setup.exits[1]}, the cloud the others. "
                "A request is one image."
            ),
            (
                "The side heads' confidence thresholds are chosen on held-out training rows, before any test row is "
                "read. All settings of the side heads have their default values."
            ),
            "Accuracy points lost are measured against the main head of the same model. "
            "The model without side heads has also trained on the held-out rows.",
            (
                "A tier that receives the image computes the earlier blocks again. The int8 encoding takes one byte "
                "for each value, and 8 B for each example's lowest value and quantisation step."
            ),
        ],
        simulated=[
            "Training (federated averaging), export and the choice of thresholds use the real code on simulated nodes.",
            (
                "The test rows pass through the exported files in one process, and are rounded to the payload's "
                "precision between tiers. Bytes are computed from the tensors' shapes and the fraction of requests "
                "that each tier passes on."
            ),
        ],
    )
    for data, seed_runs in runs.items():
        outcome.rows += _rows(data, seed_runs, accuracy_without_heads[data])
        title = (
            f"{data}: {seed_runs[0].test_rows} test rows, "
            f"thresholds from {seed_runs[0].held_out_rows} held-out training rows"
        )
        cells = [_cells(seed_runs, exit_option, payload) for exit_option in EXIT_OPTIONS for payload in PAYLOADS]
        outcome.add_table(title, COLUMNS, cells)
    outcome.findings = _verdicts(first_setup, runs[first_setup.data])
    return outcome


def _full_model_accuracy(run: ExitRun) -> float:
    """Return the accuracy of the main head, with no early exit and with the image passed on unrounded."""
    return run.figures["none"]["picture float32"].accuracy


def _bytes_with_envelope(metrics: ExitMetrics) -> float:
    """Return the mean bytes that a request costs on the device's link.

    `metrics.sent_bytes` and `metrics.ended` (the fraction answered at a tier) are both pairs of (device, edge).
    """
    share_leaving_device = 1 - metrics.ended[0]
    return metrics.sent_bytes[0] + share_leaving_device * ENVELOPE_BYTES


def _rows(data: str, runs: Sequence[ExitRun], accuracy_without_heads: Sequence[float]) -> list[TableRow]:
    """Return the report's rows for one data set."""

    def row(name: str, column: str, values: Sequence[float], unit: str = "") -> TableRow:
        return mean_row(f"{data}, {name}", column, values, unit)

    rows = [
        row("no side heads", "accuracy", accuracy_without_heads),
        row("main head", "accuracy", [*map(_full_model_accuracy, runs)]),
    ]
    for exit_option, tiers in EXIT_OPTIONS.items():
        if not tiers:
            continue
        name = f"exits: {exit_option}"
        metrics = [run.figures[exit_option][JUDGED_PAYLOAD] for run in runs]
        # An exit's `share` is the fraction of the held-out rows that end there.
        held_out_percent = [100 * sum(early_exit.share for early_exit in run.exits[exit_option]) for run in runs]
        points_lost = [
            100 * (_full_model_accuracy(run) - each.accuracy) for run, each in zip(runs, metrics, strict=True)
        ]
        rows += [
            row(name, "threshold", [run.exits[exit_option][0].threshold for run in runs]),
            row(name, "end early, held-out", held_out_percent, "%"),
            row(name, "end early, test", [100 * sum(each.ended) for each in metrics], "%"),
            row(name, "lost, with int8", points_lost, "points"),
        ]
    return rows


def _cells(runs: Sequence[ExitRun], exit_option: str, payload: PayloadKind) -> list[str]:
    """Return the means over the seeds, in the order of COLUMNS."""
    metrics = [run.figures[exit_option][payload] for run in runs]
    accuracy = fmean(each.accuracy for each in metrics)
    shares = [f"{100 * fmean(each.ended[tier] for each in metrics):.1f}" for tier in (0, 1)]
    device_bytes, edge_bytes = (fmean(each.sent_bytes[tier] for each in metrics) for tier in (0, 1))
    sent = [f"{each:.0f}" for each in (device_bytes, fmean(map(_bytes_with_envelope, metrics)), edge_bytes)]
    return [
        exit_option,
        payload,
        *shares,
        f"{100 * accuracy:.2f}",
        f"{100 * (fmean(map(_full_model_accuracy, runs)) - accuracy):z.2f}",
        *sent,
    ]


def _verdicts(setup: ExitSetup, runs: Sequence[ExitRun]) -> list[str]:
    """Judge the pass criteria by the worst seed, with an exit on the device only."""
    metrics = [run.figures["device"][JUDGED_PAYLOAD] for run in runs]
    device_share = min(seed_metrics.ended[0] for seed_metrics in metrics)
    # Rounding removes float noise, which could fail a loss that is exactly at the limit.
    accuracy_lost = round(
        max(_full_model_accuracy(run) - seed_metrics.accuracy for run, seed_metrics in zip(runs, metrics, strict=True)),
        12,
    )
    image_bytes = runs[0].figures["none"]["picture uint8"].sent_bytes[0]
    payload_bytes = max(seed_metrics.sent_bytes[0] for seed_metrics in metrics)
    with_envelope_bytes = max(map(_bytes_with_envelope, metrics))
    return [
        format_verdict(
            f"{setup.data}: at least {100 * MIN_EARLY_SHARE:g} % of the test rows end on the device, "
            f"with at most {100 * setup.most_lost:g} points lost",
            device_share >= MIN_EARLY_SHARE and accuracy_lost <= setup.most_lost,
            f"worst of {len(runs)} seeds: {100 * device_share:.1f} %, {100 * accuracy_lost:.2f} points",
        ),
        format_verdict(
            f"{setup.data}: exit, then int8 activations, sends less than the image's {image_bytes:g} B, "
            "even with its envelopes",
            with_envelope_bytes < image_bytes,
            f"worst of {len(runs)} seeds: {payload_bytes:.0f} B, with envelopes {with_envelope_bytes:.0f} B",
        ),
    ]
