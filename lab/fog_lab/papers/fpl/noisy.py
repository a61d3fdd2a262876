"""FPL, section II: the junction layer gives a source of low quality a lower weight. One source turns to noise half way."""

from __future__ import annotations

from functools import partial
from statistics import fmean

import torch
from msgspec import Struct

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, above, mean_row
from fog_lab.papers.fpl.learning import SOURCES, FiveSources, JointModel, opened
from fog_lab.papers.fpl.runs import FULL, JOINT, QUICK
from fog_learning.core.source_contributions import ADDS, SHARE
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.runs.progress import advance

HALF, QUICK_HALF = 6, 4
"""Epochs before and after the change."""
BEFORE, NOISY, CLEAN = "before the noise", "after, with noise", "after, without"


class SourceWorth(Struct, frozen=True):
    """Of the source that turns to noise, after an epoch."""

    share: float
    """Part of the norms of the junction layer's columns."""
    adds: float
    """Accuracy lost if its features are 0."""
    accuracy: float


def run(settings: ExperimentSettings, setup: FiveSources | None = None, half: int | None = None) -> Outcome:
    """setup, half: for tests."""
    setup, half = setup or (QUICK if settings.quick else FULL), half or (QUICK_HALF if settings.quick else HALF)
    seeds = settings.repeat(full=5, quick=1)
    outcome = Outcome(
        setting={
            "data": setup.data,
            "training examples": setup.examples,
            "epochs": f"{half} + {half}",
            "optimiser": f"Adam {setup.lr:g}",
            "seeds": list(seeds),
        },
        assumptions=[
            "Share of a source: the norm of its columns in the junction layer, over the sum of these norms for all sources, "
            "as in the numbers of every job (see `fogctl docs fpl`).",
            "Noise: each pixel any value from 0 to 255, drawn again for each epoch, in the training and in the test part. Seed k: source k modulo 5.",
            "The other run continues from the same state without noise.",
        ],
        simulated=["Training is real: the ops of the job, one after another in one process; no message is sent."],
    )
    for arm, pairs in settings.by_seed({arm: partial(_train, setup, arm, half) for arm in JOINT}, seeds).items():
        _compare(outcome, arm, half, [noisy for noisy, _ in pairs], [clean for _, clean in pairs])
    return outcome


def _train(setup: FiveSources, arm: str, half: int, seed: int) -> tuple[list[SourceWorth], list[SourceWorth]]:
    """The source's worth after each epoch: (with noise in the second half, without)."""
    slot, backend = seed % len(SOURCES), opened(setup, arm, seed)
    model = JointModel(backend)
    noisy = [_epoch(setup, model, epoch, slot) for epoch in range(half)]
    advance(1 / 3)
    other = model.clone()
    clean = [*noisy, *(_epoch(setup, other, epoch, slot) for epoch in range(half, 2 * half))]
    advance(2 / 3)
    draws = torch.Generator().manual_seed(seed)
    for epoch in range(half, 2 * half):
        _turn_to_noise(backend, slot, draws)
        noisy.append(_epoch(setup, model, epoch, slot))
    return noisy, clean


def _compare(outcome: Outcome, arm: str, half: int, noisy: list[list[SourceWorth]], clean: list[list[SourceWorth]]) -> None:
    states = {BEFORE: [run[half - 1] for run in clean], NOISY: [run[-1] for run in noisy], CLEAN: [run[-1] for run in clean]}
    for field, column in (("share", "share of the junction"), ("adds", "accuracy that the source adds"), ("accuracy", "accuracy")):
        outcome.rows += [mean_row(arm, f"{column}, {state}", [getattr(each, field) for each in found], "fraction") for state, found in states.items()]
    shares = {state: [each.share for each in found] for state, found in states.items()}
    outcome.findings += [
        above(f"{arm}: the share falls once the source is noise", shares[BEFORE], shares[NOISY], " points", 100.0),
        above(f"{arm}: it is below that without noise", shares[CLEAN], shares[NOISY], " points", 100.0),
    ]
    lines = [
        Line(name, [(float(epoch), fmean(run[epoch - 1].share for run in runs)) for epoch in range(1, 2 * half + 1)])
        for name, runs in (("noise", noisy), ("no noise", clean))
    ]
    outcome.plots.append(Plot(name=arm[-2:].lower(), title=f"{arm}: share of the source that turns to noise", x="epoch", y="share", lines=lines))


def _epoch(setup: FiveSources, model: JointModel, epoch: int, slot: int) -> SourceWorth:
    model.train(range(epoch * setup.steps, (epoch + 1) * setup.steps))
    numbers = model.numbers(worth=True)
    return SourceWorth(numbers[f"{SHARE}{slot}"], numbers[f"{ADDS}{slot}"], numbers["accuracy"])


def _turn_to_noise(backend: TorchBackend, slot: int, draws: torch.Generator) -> None:
    for rows in (backend.rows.train(slot), backend.rows.held(slot)):
        rows.x = rows.stored(slice(None)).random_(0, 256, generator=draws)
