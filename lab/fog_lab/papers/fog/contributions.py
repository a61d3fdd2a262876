"""An experiment that checks a federated job's estimates of how much each of eight nodes contributes to the model.

Each node trains on one slot, and its gain is the fall in test loss that is credited to it. One half of the experiment
compares the estimates with exact Shapley values under graded label noise. The other adds a free rider that does not
train. Both work by overriding the op `train`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache, partial
from itertools import product
from statistics import correlation, fmean
from typing import Any, Final

import torch

from fog_lab.papers.backend import open_backend
from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    ResultTable,
    format_mean_interval,
    format_verdict,
    mean_row_with_interval,
)
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation.source_contributions import GAIN_PREFIX, metrics_by_slot
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.sections import JobFile
from fog_learning.strategies.shapley import exact_shapley
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local

NODES: Final = 8
NOISE_PER_SLOT: Final = 0.1
"""Slot k has k times this fraction of its labels replaced by wrong ones."""
SAMPLED, LEAVE_ONE_OUT, EXACT, RETRAINED = "sampled Shapley", "leave-one-out", "exact, by round", "exact, by retraining"
CONTRIBUTION_SECTIONS: Final[dict[str, Any]] = {
    SAMPLED: "shapley",
    LEAVE_ONE_OUT: "leave_one_out",
    EXACT: {"permutations": 2**NODES},
}
"""The value of the job file's section `contributions` for each rule of valuation.

With as many permutations as there are subsets of the nodes, the server evaluates all subsets instead of sampling.
"""
UNCHANGED, COPY, HONEST = "returns the weights unchanged", "sends a copy of another's update", "trains honestly"
"""What the last node does, among nodes with true labels."""
PARTITIONS: Final = ("iid", "dirichlet", "shards")


def _job(rounds: int, seed: int, **sections: Any) -> JobFile:
    model = {"name": "mlp", "hidden": [32]}
    return job_from(
        {
            "name": "worth",
            "method": {"name": "fedavg"},
            "model": model,
            "train": {"rounds": rounds},
            "seed": seed,
            **sections,
        }
    )


class NoisyBackend(TorchBackend):
    """A backend that trains each slot with its fraction of wrong labels."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op != "train":
            return super().run(op, task, inputs, params)
        slot = int(params["slot"])
        classes = self.models.spec.classes
        labels = self.rows.train(slot).y
        rng = torch.Generator().manual_seed(self.job.seed * NODES + slot)
        true_labels = labels.clone()
        noisy_count = round(NOISE_PER_SLOT * slot * len(labels))
        noisy_rows = torch.randperm(len(labels), generator=rng)[:noisy_count]
        label_shifts = torch.randint(1, classes, noisy_rows.shape, generator=rng)
        labels[noisy_rows] = (true_labels[noisy_rows] + label_shifts) % classes
        result = super().run(op, task, inputs, params)
        labels.copy_(true_labels)
        return result


class UnchangedBackend(TorchBackend):
    """A backend whose last slot returns the weights that it received."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        outputs, metrics = super().run(op, task, inputs, params)
        if op == "train" and params["slot"] == NODES - 1:
            outputs = {**outputs, "weights": inputs["weights"]}
        return outputs, metrics


class CopyBackend(TorchBackend):
    """A backend whose last slot sends a copy of slot 0's update."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "train" and params["slot"] == NODES - 1:
            outputs, metrics = super().run(op, task, inputs, {**params, "slot": 0})
            return outputs, {**metrics, "examples": float(self.count_rows(NODES - 1))}
        return super().run(op, task, inputs, params)


BACKENDS: Final = {HONEST: TorchBackend, UNCHANGED: UnchangedBackend, COPY: CopyBackend}


def reported_gains(
    rule: str, rounds: int, seed: int, last_node: str | None = None, partition: str = "iid"
) -> list[float]:
    """Return each slot's gain as the job's server computes it, summed over the metrics (`numbers`) of all rounds.

    If `last_node` is a key of BACKENDS, the last node behaves in that way and there is no label noise.
    """
    backend = partial(open_backend, kind=NoisyBackend if last_node is None else BACKENDS[last_node])
    job = _job(rounds, seed, contributions=CONTRIBUTION_SECTIONS[rule], data={"partition": {"kind": partition}})
    history = run_local(job, NODES, backend).history
    return [sum(metrics_by_slot(record.numbers, GAIN_PREFIX)[slot] for record in history) for slot in range(NODES)]


def shapley_by_retraining(rounds: int, seed: int) -> list[float]:
    """Return the Shapley values of the game in which each subset of the nodes trains the whole job by itself."""
    backend = open_backend(_job(rounds, seed), {}, NODES, NoisyBackend)[0]

    @cache
    def utility(slots: frozenset[int]) -> float:
        """Run FedAvg on these slots with the default number of local steps, and return the negated test loss."""
        model = backend.run("init", "", {}, {})[0]
        training_rounds = rounds if slots else 0  # the empty subset keeps the initial model
        for round_number in range(1, training_rounds + 1):
            total: dict[str, Any] = {}
            for slot in sorted(slots):
                update, metrics = backend.run(
                    "train",
                    "",
                    model,
                    {"round": round_number, "slot": slot, "steps": StarSettings().initial_local_steps},
                )
                inputs = {**total, "add": update["weights"]}
                total, _ = backend.run("accumulate", "", inputs, {"n": metrics["examples"]})
            model, _ = backend.run("mean", "", total, {})
        _, test_metrics = backend.run("evaluate", "", model, {})
        return -test_metrics["loss"]

    return exact_shapley(utility, NODES)


def rank_correlation(one: Sequence[float], other: Sequence[float]) -> float:
    """Return Spearman's rank correlation of values without ties."""
    return correlation([sorted(one).index(value) for value in one], [sorted(other).index(value) for value in other])


def percent_shares(gains: Sequence[float]) -> list[float]:
    """Return each gain as a percentage of the sum of the positive ones, as `fogctl job contributions` does."""
    total = sum(gain for gain in gains if gain > 0)
    return [100 * gain / total if total else 0.0 for gain in gains]


def free_rider_table(settings: ExperimentSettings, rounds: int, seeds: Sequence[int]) -> ResultTable:
    """Compare the last node's share of the gains with the others', for each data partition and each behaviour."""
    partitions = PARTITIONS[-1:] if settings.quick else PARTITIONS
    cases = {
        (partition, last_node, rule): partial(reported_gains, rule, rounds, last_node=last_node, partition=partition)
        for partition, last_node, rule in product(partitions, BACKENDS, (SAMPLED, LEAVE_ONE_OUT))
    }
    rows = []
    for case, runs in settings.run_per_seed(cases, seeds, "free riders").items():
        last_node_shares = [percent_shares(gains)[-1] for gains in runs]
        other_shares = [percent_shares(gains)[:-1] for gains in runs]
        negative = f"{sum(share < 0 for shares in other_shares for share in shares)} of {(NODES - 1) * len(runs)}"
        rows.append(
            (
                *case,
                format_mean_interval(last_node_shares),
                f"{sum(share > 0 for share in last_node_shares)} of {len(runs)}",
                format_mean_interval([*map(fmean, other_shares)]),
                negative,
            )
        )
    columns = ("partition", "the last node", "rule", "its share, %", "above 0", "the others' mean, %", "others below 0")
    return ResultTable("Nodes with true labels, of which one may do no work", columns, rows)


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    rounds = 2 if settings.quick else 15
    gains_by_rule = settings.run_per_seed(
        {rule: partial(reported_gains, rule, rounds) for rule in CONTRIBUTION_SECTIONS}
        | {RETRAINED: partial(shapley_by_retraining, rounds)},
        seeds,
    )
    findings = []
    for rule in (SAMPLED, LEAVE_ONE_OUT):
        for exact in (EXACT, RETRAINED):
            correlations = list(map(rank_correlation, gains_by_rule[rule], gains_by_rule[exact]))
            findings.append(
                format_verdict(
                    f"{rule} has a rank correlation of 0.9 with {exact}",
                    min(correlations) >= 0.9,
                    f"{format_mean_interval(correlations)}, least {min(correlations):.3f}",
                )
            )
        seeds_ranked_last = sum(gains[-1] == min(gains) for gains in gains_by_rule[rule])
        findings.append(
            format_verdict(
                f"{rule} puts the noisiest node last",
                seeds_ranked_last == len(seeds),
                f"{seeds_ranked_last} of {len(seeds)} seeds",
            )
        )
    return ExperimentOutcome(
        rows=[
            mean_row_with_interval(
                f"{NOISE_PER_SLOT * slot:.0%} wrong labels", rule, [gains[slot] for gains in seed_gains]
            )
            for slot in range(NODES)
            for rule, seed_gains in gains_by_rule.items()
        ],
        tables=[free_rider_table(settings, rounds, seeds)],
        setting={"nodes": NODES, "rounds": rounds, "seeds": list(seeds)},
        assumptions=[
            (
                "Under label noise, the nodes have equal random parts of digits. "
                "A gain is a fall of the loss on the test part, whose labels are true."
            )
        ],
        simulated=["Training and valuation are real, in one process without a network."],
        findings=findings,
    )
