"""Accuracy by round of fog learning and of a star, from the jobs' ops in one process, without messages.

A consensus is linear: after k turns member i holds the mean of the updates weighted by n_j (W^k)_ij. Graph and sampled member come from the
head's own `Agreement`, so that the models are those of a run over nodes, to rounding.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import torch
from msgspec import convert

from fog_lab.papers.backend import torch_ops
from fog_lab.papers.fog.grid import ClusterSchedule, Workload
from fog_learning.core.torch_weights import Weights
from fog_learning.protocols.tree.consensus_head import Agreement
from fog_learning.protocols.tree.graphs import metropolis
from fog_learning.protocols.tree.messages import Consensus
from fog_learning.validation.job_reader import job_from


def accuracies(work: Workload, schedule: ClusterSchedule, seed: int) -> list[float]:
    """Accuracy on the test part after each round of the cloud, until the target or the most trainings."""
    rounds, devices = work.most_trainings // schedule.period, work.clusters * schedule.size
    spec = work.spec(schedule, rounds, seed)
    backend = torch_ops(job_from(spec, "the experiment's job"), devices)
    examples = [len(backend.rows.train(slot)) for slot in range(devices)]
    tasks = work.tree(schedule.size)
    clusters = {head.name: {task.name: task.slot for task in tasks if task.parent == head.name} for head in tasks if head.role == "aggregator"}

    def trained(weights: Weights, number: int, slot: int) -> Weights:
        numbers = {"round": number, "slot": slot, "steps": spec["method"]["local_steps"]}
        update: Weights = backend.run("train", "trainer", {"weights": weights}, numbers)[0]["weights"]
        return update

    def shares(head: str, members: Iterable[str], number: int) -> dict[str, float]:
        return _shares(Agreement(head, seed, "sample", convert(spec["method"]["consensus"], Consensus)), sorted(members), number)

    def block(weights: Weights, number: int, head: str) -> Weights:
        for inner in range((number - 1) * schedule.period + 1, number * schedule.period + 1):
            by_slot = {clusters[head][name]: share for name, share in shares(head, clusters[head], inner).items()}
            weights = _mean([(trained(weights, inner, slot), share * examples[slot]) for slot, share in by_slot.items()])
        return weights

    masses = {head: sum(examples[slot] for slot in members.values()) for head, members in clusters.items()}
    model, rated = backend.run("init", "server", {}, {})[0]["weights"], []
    for number in range(1, rounds + 1):
        if schedule.turns:
            model = _mean([(block(model, number, head), share * masses[head]) for head, share in shares("server", clusters, number).items()])
        else:
            model = _mean([(trained(model, number, slot), examples[slot]) for slot in range(devices)])
        rated.append(backend.run("evaluate", "server", {"weights": model}, {})[1]["accuracy"])
        if rated[-1] >= work.target:
            break
    return rated


def _shares(agreement: Agreement, members: list[str], number: int) -> dict[str, float]:
    """The sampled member's row of W^turns, without the members that are too far from it to count."""
    graph = agreement.graph(len(members))
    mixing = np.array([[row.get(index, 0.0) for index in range(len(members))] for row in metropolis(graph)])
    sampled = members.index(next(agreement.draws(members, number)))
    row = np.linalg.matrix_power(mixing, agreement.turns_on(graph))[sampled]
    return {name: float(share) for name, share in zip(members, row, strict=True) if share}


def _mean(updates: list[tuple[Weights, float]]) -> Weights:
    masses = torch.tensor([mass for _, mass in updates])
    return Weights({name: torch.tensordot(masses / masses.sum(), torch.stack([each[name] for each, _ in updates]), 1) for name in updates[0][0]})
