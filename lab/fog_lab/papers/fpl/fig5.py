"""FPL, Fig. 5: validation loss by epoch, and the epoch of its minimum. The paper gives no numbers in the text."""

from __future__ import annotations

from fog_lab.papers.base import ExperimentSettings, Outcome, Plot, above, mean_row
from fog_lab.papers.fpl.learning import ARMS, FiveSources
from fog_lab.papers.fpl.runs import JOINT, loss_lines, report, runs


def run(settings: ExperimentSettings, setup: FiveSources | None = None) -> Outcome:
    """setup: for tests."""
    found = runs(settings, setup)
    outcome = report(found)
    epochs = {arm: found.each(arm, lambda curve: float(curve.epochs)) for arm in ARMS}
    for arm in ARMS:
        losses = found.each(arm, lambda curve: curve.best.loss)
        outcome.rows += [mean_row(arm, "epochs to the minimum", epochs[arm], "epochs"), mean_row(arm, "lowest validation loss", losses, "nats")]
    outcome.plots = [Plot(name="loss", title="Validation loss", x="epoch", y="cross entropy", lines=loss_lines(found))]
    for joint in JOINT:
        outcome.findings += [
            above(f"{joint} needs fewer epochs than {arm}", epochs[arm], epochs[joint], " epochs") for arm in ARMS if arm not in JOINT
        ]
    return outcome
