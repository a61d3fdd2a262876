"""Reproduces Fig. 5 of the flexible parallel learning (FPL) paper, Malandrino and Chiasserini 2021.

The figure shows the validation loss by epoch of each arm (compared method). The paper's text gives no numbers, so the
verdicts check that JOINT_ARMS, the two variants of FPL, reach their lowest loss in fewer epochs than the others.
"""

from __future__ import annotations

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, Plot, mean_row, verdict_above
from fog_lab.papers.fpl.learning import ARMS, FiveSourceSetup
from fog_lab.papers.fpl.runs import JOINT_ARMS, loss_lines, new_outcome, train_all_arms


def run(settings: ExperimentSettings, setup: FiveSourceSetup | None = None) -> ExperimentOutcome:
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
    # `verdict_above` tests whether its first list of values exceeds the second, seed by seed.
    for joint_arm in JOINT_ARMS:
        outcome.findings += [
            verdict_above(f"{joint_arm} needs fewer epochs than {arm}", epochs[arm], epochs[joint_arm], " epochs")
            for arm in ARMS
            if arm not in JOINT_ARMS
        ]
    return outcome
