"""Four of twenty nodes are hostile: the accuracy of each aggregation rule beside that of the plain mean without them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import product
from typing import Any, Final, Literal, get_args

import torch
from msgspec import Struct

from fog_common.errors import OpError
from fog_common.runtime.machine import Handle, Ref, Run
from fog_lab.papers.backend import read_once
from fog_lab.papers.base import ExperimentSettings, Outcome, TableRow, held, mean_row, mean_std
from fog_learning.core.backend import OpResult
from fog_learning.core.torch_weights import Weights
from fog_learning.job.aggregation import Rule
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import merge, take
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from

Attack = Literal["none", "sign", "labels", "nan"]
ATTACKS: Final[dict[Attack, str]] = {
    "sign": "the honest update, reversed and multiplied by ten",
    "labels": "trained honestly on false labels: class k of K is K - 1 - k",
    "nan": "every value is NaN",
}
RULES: Final[tuple[Rule, ...]] = tuple(rule for rule in get_args(Rule) if rule != "each")
PARTITIONS: Final = ("iid", "dirichlet")
IID_BAR, DIRICHLET_BAR = 0.03, 0.05
STURDY: Final = ("trimmed_mean", "multi_krum", "median")


class HostileFleet(Struct, frozen=True, kw_only=True):
    nodes: int = 20
    hostile: int = 4
    """The first slots, whatever the seed and the rule."""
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
        """On the test part, after the last round."""
        job = self.job(rule, partition, seed)
        backend = HostileBackend(job, {}, self.nodes, device="cpu", threads=1, evaluates=True, read=read_once)
        backend.attack, backend.hostile = attack, self.hostile
        model, total = Handle("model"), Handle("sum")
        values: dict[Ref, Any] = {model: backend.run("init", "server", {}, {})[0]["weights"]}

        def perform(run: Run) -> dict[str, Any]:
            return backend.run(run.op, "server", {name: values.get(ref) for name, ref in run.refs.items()}, run.numbers)[0]

        for number in range(1, self.rounds + 1):
            values, updates = {model: values[model]}, []
            for slot in range(self.nodes):
                update = Handle(f"update{slot}")
                outputs, measured = backend.run("train", "trainer", {"weights": values[model]}, {"round": number, "slot": slot, "steps": self.steps})
                values[update] = outputs["weights"]
                try:
                    taken = perform(take(job.averaging, (update, measured["examples"]), model, total, ("added",)))
                except OpError:  # refused
                    continue
                updates.append((update, measured["examples"]))
                values |= {total: taken["sum"]} if taken else {}
            values[model] = perform(merge(job.averaging, updates, model, total, ("weights",)))["weights"]
        return backend.run("evaluate", "server", {"weights": values[model]}, {})[1]["accuracy"]


class HostileBackend(TorchBackend):
    """The ops of a job whose first `hostile` slots give false updates."""

    attack: Attack = "none"
    hostile: int = 0

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if op != "train" or self.attack == "none" or int(numbers["slot"]) >= self.hostile:
            return super().run(op, task, inputs, numbers)
        labels = self.rows.train(int(numbers["slot"])).y
        if self.attack == "labels":
            labels.neg_().add_(self.models.spec.classes - 1)
        outputs, measured = super().run(op, task, inputs, numbers)
        if self.attack == "labels":
            labels.neg_().add_(self.models.spec.classes - 1)
            return outputs, measured
        before, after = inputs["weights"], outputs["weights"]
        false = {name: before[name] - 10 * (after[name] - before[name]) for name in after}
        return {
            "weights": Weights({name: torch.full_like(each, torch.nan) if self.attack == "nan" else each for name, each in false.items()})
        }, measured


def run(settings: ExperimentSettings, fleet: HostileFleet | None = None, rules: Sequence[Rule] = RULES) -> Outcome:
    """fleet, rules: for tests."""
    fleet = fleet or HostileFleet()
    seeds = settings.repeat(full=5, quick=1)
    outcome = Outcome(
        setting={name: getattr(fleet, name) for name in fleet.__struct_fields__} | {"seeds": list(seeds)},
        assumptions=[
            *(f"{name}: {what}." for name, what in ATTACKS.items()),
            "The hostile nodes are the same in every run, and know nothing of the rule. Rules have their defaults: "
            "a fifth of the updates may be hostile.",
        ],
        simulated=["Training, checks and aggregation are real: the ops of federated averaging, one after the other; no message is sent."],
    )
    lost: dict[tuple[str, str, str], float] = {}
    cases: list[tuple[Attack, Rule]] = [("none", "mean"), *product(ATTACKS, rules)]
    accuracies = settings.by_seed(
        {(partition, attack, rule): partial(fleet.accuracy, rule, attack, partition) for partition in PARTITIONS for attack, rule in cases}, seeds
    )
    for partition in PARTITIONS:
        clean = accuracies[partition, "none", "mean"]
        mean, std = mean_std(clean)
        outcome.rows.append(TableRow(row=f"{partition}, nobody hostile", column="mean", ours=mean, std=std, unit="accuracy"))
        for attack in ATTACKS:
            for rule in rules:
                found = accuracies[partition, attack, rule]
                lost[partition, attack, rule] = mean_std([best - each for best, each in zip(clean, found, strict=True)])[0]
                outcome.rows.append(mean_row(f"{partition}, {attack}", rule, found, "accuracy", more={"lost": lost[partition, attack, rule]}))
    outcome.findings = _verdicts(lost, rules)
    return outcome


def _verdicts(lost: Mapping[tuple[str, str, str], float], rules: Sequence[Rule]) -> list[str]:
    """lost: (partition, attack, rule) -> accuracy below that of the clean mean."""
    worst = {(partition, rule): max(lost[partition, attack, rule] for attack in ATTACKS) for partition in PARTITIONS for rule in rules}
    lines = [
        held(f"IID: {rule} loses at most {IID_BAR:g} under every attack", worst["iid", rule] <= IID_BAR, f"{worst['iid', rule]:.3f}")
        for rule in rules
        if rule in STURDY
    ]
    best = min(rules, key=lambda rule: worst["dirichlet", rule])
    how = f"{best}: {worst['dirichlet', best]:.3f}"
    lines.append(
        held(f"Dirichlet 0.5: the best rule loses at most {DIRICHLET_BAR:g} under every attack", worst["dirichlet", best] <= DIRICHLET_BAR, how)
    )
    if "mean" in rules:
        how = f"IID {worst['iid', 'mean']:.3f}, Dirichlet {worst['dirichlet', 'mean']:.3f}"
        lines.append(held("the mean does not withstand them", min(worst["iid", "mean"], worst["dirichlet", "mean"]) > DIRICHLET_BAR, how))
    return lines
