"""FPL, Fig. 5: validation loss by epoch, and the epoch of its minimum. The paper gives no numbers in the text."""

from __future__ import annotations

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, Plot, mean_row, verdict_above
from fog_lab.papers.fpl.learning import ARMS, FiveSourceSetup
from fog_lab.papers.fpl.runs import JOINT_ARMS, loss_lines, new_outcome, train_all_arms


def run(settings: ExperimentSettings, setup: FiveSourceSetup | None = None) -> ExperimentOutcome:
    """Run the experiment. Tests override `setup`."""
    results = train_all_arms(settings, setup)
    outcome = new_outcome(results)
    epochs = {arm: results.values_by_seed(arm, lambda curve: float(curve.epochs)) for arm in ARMS}
    for arm in ARMS:
        losses = results.values_by_seed(arm, lambda curve: curve.best.loss)
        outcome.rows += [
            mean_row(arm, "epochs to the minimum", epochs[arm], "epochs"),
            mean_row(arm, "lowest validation loss", losses, "nats"),
        ]
    outcome.plots = [
        Plot(name="loss", title="Validation loss", x="epoch", y="cross entropy", lines=loss_lines(results))
    ]
    for joint_arm in JOINT_ARMS:
        outcome.findings += [
            verdict_above(f"{joint_arm} needs fewer epochs than {arm}", epochs[arm], epochs[joint_arm], " epochs")
            for arm in ARMS
            if arm not in JOINT_ARMS
        ]
    return outcome
