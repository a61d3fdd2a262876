"""Eight nodes with graded label noise: the job's contributions beside exact Shapley values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache, partial
from statistics import correlation
from typing import Any, Final

import torch

from fog_learning.core.backend import Backend, OpResult
from fog_learning.core.job_reader import job_from
from fog_learning.core.round_settings import StarSettings
from fog_learning.core.source_contributions import GAIN, by_slot
from fog_learning.job.sections import JobFile
from fog_learning.strategies.shapley import exact_shapley
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import Costs, model_costs
from fog_sim.experiments.backend import read_once
from fog_sim.experiments.base import ExperimentSettings, Outcome, held, interval, seeded_row
from fog_sim.local import run_local

NODES: Final = 8
NOISE: Final = 0.1
"""Slot k has k times this share of its labels replaced by wrong ones."""
SAMPLED, LEFT_OUT, EXACT, RETRAINED = "sampled Shapley", "leave-one-out", "exact, by round", "exact, by retraining"
SECTIONS: Final[dict[str, Any]] = {SAMPLED: "shapley", LEFT_OUT: "leave_one_out", EXACT: {"permutations": 2**NODES}}


def _job(rounds: int, seed: int, **sections: Any) -> JobFile:
    model = {"name": "mlp", "hidden": [32]}
    return job_from({"name": "worth", "method": {"name": "fedavg"}, "model": model, "train": {"rounds": rounds}, "seed": seed, **sections})


class NoisyBackend(TorchBackend):
    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if op != "train":
            return super().run(op, task, inputs, numbers)
        slot, classes = int(numbers["slot"]), self.models.spec.classes
        labels, dice = self.rows.train(slot).y, torch.Generator().manual_seed(self.job.seed * NODES + slot)
        true, wrong = labels.clone(), torch.randperm(len(labels), generator=dice)[: round(NOISE * slot * len(labels))]
        labels[wrong] = (true[wrong] + torch.randint(1, classes, wrong.shape, generator=dice)) % classes
        result = super().run(op, task, inputs, numbers)
        labels.copy_(true)
        return result


def _noisy(job: JobFile, slots: dict[str, int], size: int) -> tuple[Backend, Costs]:
    backend = NoisyBackend(job, slots, size, device="cpu", threads=1, evaluates=True, read=read_once)
    return backend, model_costs(job, backend.models.spec, backend.rows.test_count(), size)


def reported(way: str, rounds: int, seed: int) -> list[float]:
    """Return each slot's gain as the job's root computes it."""
    history = run_local(_job(rounds, seed, contributions=SECTIONS[way]), NODES, _noisy).history
    return [sum(by_slot(record.numbers, GAIN)[slot] for record in history) for slot in range(NODES)]


def retrained(rounds: int, seed: int) -> list[float]:
    """Return the Shapley values of the game in which each subset of the nodes trains the whole job by itself."""
    backend = _noisy(_job(rounds, seed), {}, NODES)[0]

    @cache
    def utility(slots: frozenset[int]) -> float:
        model = backend.run("init", "", {}, {})[0]
        for number in range(1, rounds + 1) if slots else ():
            total: dict[str, Any] = {}
            for slot in sorted(slots):
                update, told = backend.run("train", "", model, {"round": number, "slot": slot, "steps": StarSettings().nominal_steps})
                total = backend.run("accumulate", "", {**total, "add": update["weights"]}, {"n": told["examples"]})[0]
            model = backend.run("mean", "", total, {})[0]
        return -backend.run("evaluate", "", model, {})[1]["loss"]

    return exact_shapley(utility, NODES)


def rank_correlation(one: Sequence[float], other: Sequence[float]) -> float:
    """Spearman's, for values without ties."""
    return correlation([sorted(one).index(each) for each in one], [sorted(other).index(each) for each in other])


def run(settings: ExperimentSettings) -> Outcome:
    seeds, rounds = settings.repeat(full=5, quick=1), 2 if settings.quick else 15
    values = settings.by_seed({way: partial(reported, way, rounds) for way in SECTIONS} | {RETRAINED: partial(retrained, rounds)}, seeds)
    findings = []
    for way in (SAMPLED, LEFT_OUT):
        for exact in (EXACT, RETRAINED):
            ranks = list(map(rank_correlation, values[way], values[exact]))
            findings.append(
                held(f"{way} has a rank correlation of 0.9 with {exact}", min(ranks) >= 0.9, f"{interval(ranks)}, least {min(ranks):.3f}")
            )
        last = sum(each[-1] == min(each) for each in values[way])
        findings.append(held(f"{way} puts the noisiest node last", last == len(seeds), f"{last} of {len(seeds)} seeds"))
    return Outcome(
        rows=[
            seeded_row(f"{NOISE * slot:.0%} wrong labels", way, [each[slot] for each in own]) for slot in range(NODES) for way, own in values.items()
        ],
        setting={"nodes": NODES, "rounds": rounds, "seeds": list(seeds)},
        assumptions=["The nodes have equal random parts of digits. A gain is a fall of the loss on the test part, whose labels are true."],
        simulated=["Training and valuation are real, in one process without links."],
        findings=findings,
    )
