"""Computes the accuracy by round of fog learning (Hosseinalipour et al. 2020) and of a federated star, in one process.

In fog learning, the members of a cluster average their models by consensus, and the cluster's head takes the result
from one randomly sampled member. The heads then do the same under the cloud's server.

No messages are needed, because consensus is linear: after k iterations with the mixing matrix W, member i holds the
mean of the updates weighted by n_j (W^k)_ij, where n_j counts member j's examples. The graph and the sampled member
come from the head's real `ConsensusLeader`, so the models equal those of a distributed run up to rounding.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import torch
from msgspec import convert

from fog_lab.papers.backend import open_torch_backend
from fog_lab.papers.fog.grid import ClusterSchedule, Workload
from fog_learning.core.torch_weights import Weights
from fog_learning.protocols.consensus.graphs import metropolis_weights
from fog_learning.protocols.consensus.settings import Consensus
from fog_learning.protocols.tree.consensus_head import ConsensusLeader
from fog_learning.validation.job_reader import job_from


def accuracy_by_round(workload: Workload, schedule: ClusterSchedule, seed: int) -> list[float]:
    """Return the test accuracy after each cloud round, until it reaches the target.

    A device trains `schedule.period` times per cloud round, and at most `workload.most_trainings` times in all. A
    schedule without consensus iterations stands for the star.
    """
    rounds = workload.most_trainings // schedule.period
    devices = workload.clusters * schedule.size
    spec = workload.spec(schedule, rounds, seed)
    backend = open_torch_backend(job_from(spec, "the experiment's job"), devices)
    examples = [len(backend.rows.train(slot)) for slot in range(devices)]
    tasks = workload.tree_tasks(schedule.size)
    clusters = {
        head.name: {task.name: task.slot for task in tasks if task.parent == head.name}
        for head in tasks
        if head.role == "aggregator"
    }

    def train_slot(weights: Weights, round_number: int, slot: int) -> Weights:
        params = {"round": round_number, "slot": slot, "steps": spec["method"]["local_steps"]}
        update: Weights = backend.run("train", "trainer", {"weights": weights}, params)[0]["weights"]
        return update

    def mixing_weights(head: str, members: Iterable[str], round_number: int) -> dict[str, float]:
        # "sample" means that one random member sends the result to the head.
        leader = ConsensusLeader(head, seed, "sample", convert(spec["method"]["consensus"], Consensus))
        return _mixing_weights(leader, sorted(members), round_number)

    def run_cluster_rounds(weights: Weights, round_number: int, head: str) -> Weights:
        for cluster_round in range((round_number - 1) * schedule.period + 1, round_number * schedule.period + 1):
            mixing_by_slot = {
                clusters[head][name]: mixing_weight
                for name, mixing_weight in mixing_weights(head, clusters[head], cluster_round).items()
            }
            weights = _weighted_mean(
                [
                    (train_slot(weights, cluster_round, slot), mixing_weight * examples[slot])
                    for slot, mixing_weight in mixing_by_slot.items()
                ]
            )
        return weights

    cluster_examples = {head: sum(examples[slot] for slot in members.values()) for head, members in clusters.items()}
    model = backend.run("init", "server", {}, {})[0]["weights"]
    accuracies = []
    for round_number in range(1, rounds + 1):
        if schedule.iterations:
            model = _weighted_mean(
                [
                    (run_cluster_rounds(model, round_number, head), mixing_weight * cluster_examples[head])
                    for head, mixing_weight in mixing_weights("server", clusters, round_number).items()
                ]
            )
        else:
            model = _weighted_mean([(train_slot(model, round_number, slot), examples[slot]) for slot in range(devices)])
        _, metrics = backend.run("evaluate", "server", {"weights": model}, {})
        accuracies.append(metrics["accuracy"])
        if accuracies[-1] >= workload.target:
            break
    return accuracies


def _mixing_weights(leader: ConsensusLeader, members: list[str], round_number: int) -> dict[str, float]:
    """Return the sampled member's row of W^k, omitting members that are more than k hops away from it."""
    graph = leader.settings.build_graph(len(members), leader.seed)
    mixing = np.array([[row.get(index, 0.0) for index in range(len(members))] for row in metropolis_weights(graph)])
    # `random_holders` yields members in the random order in which the real head would pick them.
    sampled = members.index(next(leader.random_holders(members, round_number)))
    row = np.linalg.matrix_power(mixing, leader.iterations_for(graph))[sampled]
    return {name: float(weight) for name, weight in zip(members, row, strict=True) if weight}


def _weighted_mean(updates: list[tuple[Weights, float]]) -> Weights:
    coefficients = torch.tensor([coefficient for _, coefficient in updates])
    normalised = coefficients / coefficients.sum()
    models = [weights for weights, _ in updates]
    return Weights(
        {name: torch.tensordot(normalised, torch.stack([model[name] for model in models]), 1) for name in models[0]}
    )
