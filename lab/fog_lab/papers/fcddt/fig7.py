"""FCDDT, Fig. 7: accuracy by batch size. The paper shows VGG-16 on CIFAR-10 without numbers in the text."""

from __future__ import annotations

from functools import partial
from statistics import fmean

import msgspec

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, find_data, mean_row
from fog_lab.papers.fcddt.training import COMMON, SIMULATED, ByteLedger, Setup, bytes_per_step, training_rows

BATCHES = (10, 25, 50, 100, 200, 400)
QUICK_BATCHES = (10, 50, 200)
QUICK_STEPS, STEPS = 120, 600


def run(settings: ExperimentSettings, setup: Setup | None = None, batches: tuple[int, ...] | None = None) -> Outcome:
    """setup, batches: for tests."""
    sizes = batches or (QUICK_BATCHES if settings.quick else BATCHES)
    seeds, steps = settings.repeat(full=3, quick=1), QUICK_STEPS if settings.quick else STEPS
    base = setup or Setup(data=find_data(("cifar10", "cifar10-subset"), settings.env), model={"name": "lenet5"}, steps=steps, lr=0.05, momentum=0.9)
    outcome = Outcome(
        setting=base.setting(seeds),
        assumptions=[
            *COMMON[:1],
            "The paper's figure is VGG-16 on CIFAR-10 on a GPU; here the model is LeNet-5, which a CPU can do. B is the batch of one node.",
            "All batch sizes take the same number of steps: a larger batch sees more images.",
        ],
        simulated=list(SIMULATED),
    )
    points, ledger, rows = [], ByteLedger("batch"), training_rows(base.data, settings)
    setups = {batch: msgspec.structs.replace(base, batch=batch) for batch in sizes}
    runs = settings.by_seed({f"B={batch}": partial(each.run, "FCDDT") for batch, each in setups.items()}, seeds)
    for (batch, each), done in zip(setups.items(), runs.values(), strict=True):
        accuracies, moved = [one.accuracy() for one in done], bytes_per_step(each, "FCDDT", done[-1], rows)
        ledger.add(f"B={batch}", found=moved)
        points.append((float(batch), fmean(accuracies)))
        outcome.rows.append(mean_row(f"B={batch}", "FCDDT", accuracies, "accuracy", more={"batch": batch, **moved.as_json()}))
    outcome.tables.append(ledger.table())
    outcome.plots = [
        Plot(name="batch", title="Accuracy by batch size", x="batch of one node", y="accuracy", lines=[Line("FCDDT", points)], log_x=True)
    ]
    best, small = max(points, key=lambda point: point[1]), points[0]
    outcome.findings.append(
        f"Best at B={best[0]:g} ({best[1]:.3f}), smallest batch {small[1]:.3f}: with the same number of steps a larger batch is "
        f"{'better, until it no longer matters' if best[0] > small[0] else 'no better here'}."
    )
    outcome.findings.append(ledger.finding())
    return outcome
