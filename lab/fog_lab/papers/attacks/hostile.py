"""An experiment on how well each aggregation rule withstands four hostile (Byzantine) nodes out of twenty.

The rules include the median and trimmed mean (Yin et al. 2018) and Krum (Blanchard et al. 2017). The baseline is the
accuracy of the plain mean when no node is hostile. No messages are sent: the experiment directly calls the ops.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import product
from statistics import fmean
from typing import Any, Final, Literal, get_args

import torch
from msgspec import Struct

from fog_common.errors import OpError
from fog_common.runtime.machine import Handle, Ref, RunOp
from fog_lab.papers.backend import load_dataset_cached
from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    differences,
    format_verdict,
    mean_row,
    setting_of,
    summary_row,
)
from fog_learning.core.backend import OpResult
from fog_learning.core.torch_weights import Weights
from fog_learning.job.aggregation import Rule
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import accept_update_op, merge_updates_op
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from

Attack = Literal["none", "sign", "labels", "nan"]
ATTACKS: Final[dict[Attack, str]] = {
    "sign": "the honest update, reversed and multiplied by ten",
    "labels": "trained honestly on false labels: class k of K is K - 1 - k",
    "nan": "every value is NaN",
}
RULES: Final[tuple[Rule, ...]] = tuple(rule for rule in get_args(Rule) if rule != "each")
"""All aggregation rules except "each", which is the mean, but keeps each update for a user's own strategy code."""
PARTITIONS: Final = ("iid", "dirichlet")
MAX_IID_LOSS, MAX_DIRICHLET_LOSS = 0.03, 0.05
"""The largest drops in accuracy that still pass, for each partition of the data."""
ROBUST_RULES: Final = ("trimmed_mean", "multi_krum", "median")


class HostileFleet(Struct, frozen=True, kw_only=True):
    """The parameters of the federated averaging job that is attacked."""

    nodes: int = 20
    hostile: int = 4
    """The number of hostile nodes. They hold the first data slots, whatever the seed and the rule."""
    rounds: int = 15
    steps: int = 5
    batch: int = 32
    lr: float = 0.3
    hidden: int = 32
    """Units of the model's only hidden layer."""

    def job(self, rule: Rule, partition: str, seed: int) -> JobFile:
        spec = {
            "name": "hostile",
            "method": {"name": "fedavg", "local_steps": self.steps},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": "digits", "partition": {"kind": partition}},
            "train": {"rounds": self.rounds, "batch_size": self.batch, "lr": self.lr},
            "aggregation": rule,
            "seed": seed,
        }
        return job_from(spec, "the experiment's job")

    def accuracy(self, rule: Rule, attack: Attack, partition: str, seed: int) -> float:
        """Train under one attack by calling the ops directly, and return the test accuracy after the last round."""
        job = self.job(rule, partition, seed)
        backend = HostileBackend(job, {}, self.nodes, device="cpu", threads=1, evaluates=True, read=load_dataset_cached)
        backend.attack = attack
        backend.hostile_slots = self.hostile
        # An op names its inputs by refs, such as these handles. `values` holds the tensors behind each ref.
        model, total = Handle("model"), Handle("sum")
        values: dict[Ref, Any] = {model: backend.run("init", "server", {}, {})[0]["weights"]}

        def run_op(request: RunOp) -> dict[str, Any]:
            inputs = {name: values.get(ref) for name, ref in request.refs.items()}
            return backend.run(request.op, "server", inputs, request.numbers)[0]

        for round_number in range(1, self.rounds + 1):
            values = {model: values[model]}
            updates = []
            for slot in range(self.nodes):
                update = Handle(f"update{slot}")
                outputs, metrics = backend.run(
                    "train",
                    "trainer",
                    {"weights": values[model]},
                    {"round": round_number, "slot": slot, "steps": self.steps},
                )
                values[update] = outputs["weights"]
                try:
                    # This op checks the update, and adds it to `total` if the rule keeps a running sum.
                    # The last argument is a tag for the op's result, which nothing here reads.
                    accumulated = run_op(
                        accept_update_op(job.averaging, (update, metrics["examples"]), model, total, ("added",))
                    )
                except OpError:  # the server refuses this update, for example because it is not finite
                    continue
                updates.append((update, metrics["examples"]))
                if accumulated:
                    values[total] = accumulated["sum"]
            values[model] = run_op(merge_updates_op(job.averaging, updates, model, total, ("weights",)))["weights"]
        _, test_metrics = backend.run("evaluate", "server", {"weights": values[model]}, {})
        return test_metrics["accuracy"]


class HostileBackend(TorchBackend):
    """A backend whose first `hostile_slots` data slots return poisoned updates."""

    attack: Attack = "none"
    hostile_slots: int = 0

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op != "train" or self.attack == "none" or int(params["slot"]) >= self.hostile_slots:
            return super().run(op, task, inputs, params)
        labels = self.rows.train(int(params["slot"])).y
        if self.attack == "labels":
            # Flip the labels in place. Flipping them again after training restores them.
            labels.neg_().add_(self.models.spec.classes - 1)
        outputs, metrics = super().run(op, task, inputs, params)
        if self.attack == "labels":
            labels.neg_().add_(self.models.spec.classes - 1)
            return outputs, metrics
        before, after = inputs["weights"], outputs["weights"]
        poisoned = {name: before[name] - 10 * (after[name] - before[name]) for name in after}
        if self.attack == "nan":
            poisoned = {name: torch.full_like(tensor, torch.nan) for name, tensor in poisoned.items()}
        return {"weights": Weights(poisoned)}, metrics


def run(
    settings: ExperimentSettings, fleet: HostileFleet = HostileFleet(), rules: Sequence[Rule] = RULES
) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    outcome = ExperimentOutcome(
        setting=setting_of(fleet, seeds),
        assumptions=[
            *(f"{name}: {description}." for name, description in ATTACKS.items()),
            "The hostile nodes are the same in every run, and know nothing of the rule. Rules have their defaults: "
            "a fifth of the updates may be hostile.",
        ],
        simulated=[
            (
                "Training, checks and aggregation are real: "
                "the ops of federated averaging, one after the other; no message is sent."
            )
        ],
    )
    accuracy_lost: dict[tuple[str, str, str], float] = {}
    cases: list[tuple[Attack, Rule]] = [("none", "mean"), *product(ATTACKS, rules)]
    accuracies = settings.run_per_seed(
        {
            (partition, attack, rule): partial(fleet.accuracy, rule, attack, partition)
            for partition in PARTITIONS
            for attack, rule in cases
        },
        seeds,
    )
    for partition in PARTITIONS:
        clean = accuracies[partition, "none", "mean"]
        outcome.rows.append(summary_row(f"{partition}, nobody hostile", "mean", clean, "accuracy"))
        for attack in ATTACKS:
            for rule in rules:
                attacked = accuracies[partition, attack, rule]
                lost = accuracy_lost[partition, attack, rule] = fmean(differences(clean, attacked))
                outcome.rows.append(
                    mean_row(f"{partition}, {attack}", rule, attacked, "accuracy", extra_json={"lost": lost})
                )
    outcome.findings = _verdicts(accuracy_lost, rules)
    return outcome


def _verdicts(accuracy_lost: Mapping[tuple[str, str, str], float], rules: Sequence[Rule]) -> list[str]:
    """Return the findings. `accuracy_lost` maps (partition, attack, rule) to the drop from the unattacked baseline."""
    worst = {
        (partition, rule): max(accuracy_lost[partition, attack, rule] for attack in ATTACKS)
        for partition in PARTITIONS
        for rule in rules
    }
    lines = [
        format_verdict(
            f"IID: {rule} loses at most {MAX_IID_LOSS:g} under every attack",
            worst["iid", rule] <= MAX_IID_LOSS,
            f"{worst['iid', rule]:.3f}",
        )
        for rule in rules
        if rule in ROBUST_RULES
    ]
    best = min(rules, key=lambda rule: worst["dirichlet", rule])
    evidence = f"{best}: {worst['dirichlet', best]:.3f}"
    lines.append(
        format_verdict(
            f"Dirichlet 0.5: the best rule loses at most {MAX_DIRICHLET_LOSS:g} under every attack",
            worst["dirichlet", best] <= MAX_DIRICHLET_LOSS,
            evidence,
        )
    )
    if "mean" in rules:
        evidence = f"IID {worst['iid', 'mean']:.3f}, Dirichlet {worst['dirichlet', 'mean']:.3f}"
        lines.append(
            format_verdict(
                "the mean does not withstand them",
                min(worst["iid", "mean"], worst["dirichlet", "mean"]) > MAX_DIRICHLET_LOSS,
                evidence,
            )
        )
    return lines
