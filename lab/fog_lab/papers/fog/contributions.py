"""A job's contributions on eight nodes: beside exact Shapley values under graded label noise, and with a node that does not train."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache, partial
from itertools import product
from statistics import correlation, fmean
from typing import Any, Final

import torch

from fog_lab.papers.backend import open_ops
from fog_lab.papers.base import ExperimentSettings, Outcome, ResultTable, held, interval, seeded_row
from fog_learning.core.backend import OpResult
from fog_learning.core.round_settings import StarSettings
from fog_learning.core.source_contributions import GAIN, by_slot
from fog_learning.job.sections import JobFile
from fog_learning.strategies.shapley import exact_shapley
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local

NODES: Final = 8
NOISE: Final = 0.1
"""Slot k has k times this share of its labels replaced by wrong ones."""
SAMPLED, LEFT_OUT, EXACT, RETRAINED = "sampled Shapley", "leave-one-out", "exact, by round", "exact, by retraining"
SECTIONS: Final[dict[str, Any]] = {SAMPLED: "shapley", LEFT_OUT: "leave_one_out", EXACT: {"permutations": 2**NODES}}
UNCHANGED, COPY, HONEST = "returns the weights unchanged", "sends a copy of another's update", "trains honestly"
"""What the last node does, among nodes with true labels."""
PARTITIONS: Final = ("iid", "dirichlet", "shards")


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


class UnchangedBackend(TorchBackend):
    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        outputs, measured = super().run(op, task, inputs, numbers)
        if op == "train" and numbers["slot"] == NODES - 1:
            outputs = {**outputs, "weights": inputs["weights"]}
        return outputs, measured


class CopyBackend(TorchBackend):
    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if op == "train" and numbers["slot"] == NODES - 1:
            outputs, measured = super().run(op, task, inputs, {**numbers, "slot": 0})
            return outputs, {**measured, "examples": float(self.count_rows(NODES - 1))}
        return super().run(op, task, inputs, numbers)


BACKENDS: Final = {HONEST: TorchBackend, UNCHANGED: UnchangedBackend, COPY: CopyBackend}


def reported(way: str, rounds: int, seed: int, last_node: str | None = None, partition: str = "iid") -> list[float]:
    """Return each slot's gain as the job's root computes it. last_node: a key of BACKENDS, in place of the label noise."""
    backend = partial(open_ops, kind=NoisyBackend if last_node is None else BACKENDS[last_node])
    job = _job(rounds, seed, contributions=SECTIONS[way], data={"partition": {"kind": partition}})
    history = run_local(job, NODES, backend).history
    return [sum(by_slot(record.numbers, GAIN)[slot] for record in history) for slot in range(NODES)]


def retrained(rounds: int, seed: int) -> list[float]:
    """Return the Shapley values of the game in which each subset of the nodes trains the whole job by itself."""
    backend = open_ops(_job(rounds, seed), {}, NODES, NoisyBackend)[0]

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


def shares(gains: Sequence[float]) -> list[float]:
    """Return each gain as a percentage of the sum of the positive ones, as `fogctl job contributions` does."""
    total = sum(gain for gain in gains if gain > 0)
    return [100 * gain / total if total else 0.0 for gain in gains]


def free_riders(settings: ExperimentSettings, rounds: int, seeds: Sequence[int]) -> ResultTable:
    """Compare the last node's share with the others', for each partition of the data and each thing that the node may do."""
    cases = {
        (partition, last_node, way): partial(reported, way, rounds, last_node=last_node, partition=partition)
        for partition, last_node, way in product(PARTITIONS[-1:] if settings.quick else PARTITIONS, BACKENDS, (SAMPLED, LEFT_OUT))
    }
    rows = []
    for case, runs in settings.by_seed(cases, seeds, "free riders").items():
        last, others = [shares(gains)[-1] for gains in runs], [shares(gains)[:-1] for gains in runs]
        negative = f"{sum(share < 0 for each in others for share in each)} of {(NODES - 1) * len(runs)}"
        rows.append((*case, interval(last), f"{sum(share > 0 for share in last)} of {len(runs)}", interval([*map(fmean, others)]), negative))
    columns = ("partition", "the last node", "rule", "its share, %", "above 0", "the others' mean, %", "others below 0")
    return ResultTable("Nodes with true labels, of which one may do no work", columns, rows)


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
        tables=[free_riders(settings, rounds, seeds)],
        setting={"nodes": NODES, "rounds": rounds, "seeds": list(seeds)},
        assumptions=[
            "Under label noise, the nodes have equal random parts of digits. A gain is a fall of the loss on the test part, whose labels are true."
        ],
        simulated=["Training and valuation are real, in one process without links."],
        findings=findings,
    )
