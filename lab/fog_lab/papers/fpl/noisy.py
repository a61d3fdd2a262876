"""Checks a claim of the flexible parallel learning (FPL) paper: a poor source gets a lower weight.

In FPL (Malandrino and Chiasserini 2021, section II), several sources see the same examples, and a junction layer merges
their features. The claim is about the weights of that layer. Here one source, identified by its number (slot), turns to
noise halfway through training.
"""

from __future__ import annotations

from functools import partial
from statistics import fmean

import torch
from msgspec import Struct

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, Plot, PlotLine, mean_row, verdict_accuracy_above
from fog_lab.papers.fpl.learning import SOURCES, FiveSourceSetup, JointModel, open_arm_backend
from fog_lab.papers.fpl.runs import FULL_SETUP, JOINT_ARMS, QUICK_SETUP
from fog_learning.core.evaluation.source_contributions import ADDED_VALUE_PREFIX, SHARE_PREFIX
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.runs.progress import report_progress

EPOCHS_PER_PHASE, QUICK_EPOCHS_PER_PHASE = 6, 4
"""Epochs before and after the change."""
BEFORE_NOISE, WITH_NOISE, WITHOUT_NOISE = "before the noise", "after, with noise", "after, without"


class SourceContribution(Struct, frozen=True):
    """The contribution of the source that turns to noise, measured after an epoch."""

    share: float
    """The norm of the source's columns in the junction layer, as a share of the sum for all sources."""
    adds: float
    """The accuracy that is lost if the source's features are set to zero."""
    accuracy: float


def run(
    settings: ExperimentSettings, setup: FiveSourceSetup | None = None, phase_epochs: int | None = None
) -> ExperimentOutcome:
    setup = setup or (QUICK_SETUP if settings.quick else FULL_SETUP)
    phase_epochs = phase_epochs or (QUICK_EPOCHS_PER_PHASE if settings.quick else EPOCHS_PER_PHASE)
    seeds = settings.seed_range(full=5, quick=1)
    outcome = ExperimentOutcome(
        setting={
            "data": setup.data,
            "training examples": setup.examples,
            "epochs": f"{phase_epochs} + {phase_epochs}",
            "optimiser": f"Adam {setup.lr:g}",
            "seeds": list(seeds),
        },
        assumptions=[
            "Share of a source: the norm of its columns in the junction layer, "
            "over the sum of these norms for all sources, as in the numbers of every job (see `fogctl docs fpl`).",
            (
                "Noise: each pixel any value from 0 to 255, drawn again for each epoch, "
                "in the training and in the test part. Seed k: source k modulo 5."
            ),
            "The other run continues from the same state without noise.",
        ],
        simulated=["Training is real: the ops of the job, one after another in one process; no message is sent."],
    )
    cases = {arm: partial(_train_noisy_and_clean, setup, arm, phase_epochs) for arm in JOINT_ARMS}
    for arm, pairs in settings.run_per_seed(cases, seeds).items():
        _report_comparison(outcome, arm, phase_epochs, [noisy for noisy, _ in pairs], [clean for _, clean in pairs])
    return outcome


def _train_noisy_and_clean(
    setup: FiveSourceSetup, arm: str, phase_epochs: int, seed: int
) -> tuple[list[SourceContribution], list[SourceContribution]]:
    """Return the source's contribution after each epoch, once with noise in the second half and once without."""
    slot = seed % len(SOURCES)
    backend = open_arm_backend(setup, arm, seed)
    model = JointModel(backend)
    noisy = [_train_epoch(setup, model, epoch, slot) for epoch in range(phase_epochs)]
    report_progress(1 / 3)
    clean_model = model.clone()
    clean = [
        *noisy,
        *(_train_epoch(setup, clean_model, epoch, slot) for epoch in range(phase_epochs, 2 * phase_epochs)),
    ]
    report_progress(2 / 3)
    rng = torch.Generator().manual_seed(seed)
    for epoch in range(phase_epochs, 2 * phase_epochs):
        _turn_to_noise(backend, slot, rng)
        noisy.append(_train_epoch(setup, model, epoch, slot))
    return noisy, clean


def _report_comparison(
    outcome: ExperimentOutcome,
    arm: str,
    phase_epochs: int,
    noisy: list[list[SourceContribution]],
    clean: list[list[SourceContribution]],
) -> None:
    """Add the results, verdicts and plot of one arm. `noisy` and `clean` are indexed by seed and then by epoch."""
    contributions_by_stage = {
        BEFORE_NOISE: [run[phase_epochs - 1] for run in clean],
        WITH_NOISE: [run[-1] for run in noisy],
        WITHOUT_NOISE: [run[-1] for run in clean],
    }
    for field, column in (
        ("share", "share of the junction"),
        ("adds", "accuracy that the source adds"),
        ("accuracy", "accuracy"),
    ):
        outcome.rows += [
            mean_row(arm, f"{column}, {stage}", [getattr(measured, field) for measured in contributions], "fraction")
            for stage, contributions in contributions_by_stage.items()
        ]
    shares = {
        stage: [measured.share for measured in contributions] for stage, contributions in contributions_by_stage.items()
    }
    outcome.findings += [
        verdict_accuracy_above(
            f"{arm}: the share falls once the source is noise", shares[BEFORE_NOISE], shares[WITH_NOISE]
        ),
        verdict_accuracy_above(f"{arm}: it is below that without noise", shares[WITHOUT_NOISE], shares[WITH_NOISE]),
    ]
    lines = [
        PlotLine(
            name,
            [(float(epoch), fmean(run[epoch - 1].share for run in runs)) for epoch in range(1, 2 * phase_epochs + 1)],
        )
        for name, runs in (("noise", noisy), ("no noise", clean))
    ]
    outcome.plots.append(
        Plot(
            name=arm[-2:].lower(),  # the layer after the junction: "f1" or "f2"
            title=f"{arm}: share of the source that turns to noise",
            x="epoch",
            y="share",
            lines=lines,
        )
    )


def _train_epoch(setup: FiveSourceSetup, model: JointModel, epoch: int, slot: int) -> SourceContribution:
    model.train(range(epoch * setup.steps, (epoch + 1) * setup.steps))
    metrics = model.test_metrics(with_contributions=True)
    return SourceContribution(
        metrics[f"{SHARE_PREFIX}{slot}"], metrics[f"{ADDED_VALUE_PREFIX}{slot}"], metrics["accuracy"]
    )


def _turn_to_noise(backend: TorchBackend, slot: int, rng: torch.Generator) -> None:
    """Replace all training and test images of one source by random pixels."""
    for rows in (backend.rows.train(slot), backend.rows.held_out(slot)):
        rows.x = rows.unscaled_inputs(slice(None)).random_(0, 256, generator=rng)
