"""fog with real torch in the simulator: the weights of trees, and the consensus error that is reported."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any

import numpy as np
import pytest
import torch

from fog_lab.papers.fixed_fleet import FixedFleet, FixedTask, star_tasks
from fog_learning.core.backend import OpResult
from fog_learning.core.torch_weights import Weights
from fog_learning.job.sections import JobFile
from fog_learning.protocols.consensus.graphs import metropolis_weights, ring_graph
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import OpCosts, model_costs
from fog_sim.exact_consensus import ExactBackend
from support.few import tiered_cases
from support.mixing import mixing_matrix

TRAINERS, ROUNDS = 6, 3


class Spied(TorchBackend):
    """Records the inputs of consensus steps and evaluations."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.evaluated: list[Weights] = []
        self.given: list[dict[str, tuple[Weights, float]]] = [{} for _ in range(ROUNDS)]
        """Round -> task -> the input of its consensus, with its number of examples."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "evaluate":
            self.evaluated.append(inputs["weights"])
        if op == "pair":
            next(each for each in self.given if task not in each)[task] = (inputs["weights"], float(params["n"]))
        return super().run(op, task, inputs, params)


class SpiedExact(Spied, ExactBackend):
    """Also measures the exact consensus error, as the simulator does."""


def spec(method: dict[str, Any]) -> dict[str, Any]:
    return {
        "name": "tree",
        "method": {**method, "local_steps": 1},
        "model": {"name": "mlp", "hidden": [32]},
        "data": {"name": "digits", "partition": {"kind": "dirichlet", "alpha": 0.5}},
        "train": {"rounds": ROUNDS, "batch_size": 16, "lr": 0.2},
        "seed": 3,
    }


def run_job(
    method: dict[str, Any], tasks: list[FixedTask] | None = None, kind: type[Spied] = SpiedExact, **sections: Any
) -> tuple[Spied, list[float]]:
    """Return the recording backend, and the consensus error that each round reports."""
    spies: list[Spied] = []

    def backend(job: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Spied, OpCosts]:
        spies.append(kind(job, slots, roster_size, device="cpu", threads=1, evaluates=True))
        return spies[0], model_costs(job, spies[0].models.spec, 1, roster_size)

    done = FixedFleet(
        {**spec(method), **sections}, tasks or star_tasks(spec(method), TRAINERS), backend=backend, seed=1
    ).run()
    return spies[0], [record.numbers.get("consensus_error", 0.0) for record in done.history]


def trainers(*parents: str, site: str = "") -> list[FixedTask]:
    return [
        FixedTask(f"trainer-{slot}", "trainer", slot, parent, "thing", site or f"site-{parent}")
        for slot, parent in enumerate(parents)
    ]


ROOT = FixedTask("server", "server", tier="cloud", site="cloud")
TWO_LAYERS = [
    ROOT,
    *(FixedTask(name, "aggregator", parent="server", tier="edge", site=f"site-{name}") for name in ("a", "b")),
    *trainers("a", "a", "b", "b", "b", "b"),
]
THREE_LAYERS = [
    ROOT,
    FixedTask("g", "aggregator", parent="server", tier="fog", site="hub"),
    FixedTask("h", "aggregator", parent="server", tier="fog", site="hub"),
    *(
        FixedTask(name, "aggregator", parent=parent, tier="edge", site=f"site-{name}")
        for name, parent in (("a", "g"), ("b", "g"), ("c", "h"))
    ),
    *trainers("a", "a", "b", "c", "c", "c"),
]


def flat(weights: Weights) -> np.ndarray[Any, Any]:
    return np.concatenate([weights[name].double().reshape(-1).numpy() for name in sorted(weights)])


@pytest.mark.parametrize("tasks", [TWO_LAYERS, THREE_LAYERS], ids=["two layers", "three layers"])
def test_the_weights_of_a_vertical_tree_are_those_of_federated_averaging(tasks: list[FixedTask]):
    star_, _ = run_job({"name": "fedavg"})
    tree, _ = run_job({"name": "fog", "mode": "vertical"}, tasks)
    assert len(star_.evaluated) == len(tree.evaluated) == ROUNDS
    for one, other in zip(star_.evaluated, tree.evaluated, strict=True):
        assert np.abs(flat(one) - flat(other)).max() < 1e-6
    assert np.abs(flat(star_.evaluated[0]) - flat(star_.evaluated[-1])).max() > 1e-3  # it did learn in between


@pytest.mark.parametrize(
    ("method", "tasks"),
    [
        ({"name": "fedavg"}, None),
        ({"name": "fog", "mode": "vertical"}, THREE_LAYERS),
        ({"name": "fog", "mode": "d2d"}, TWO_LAYERS),
    ],
    ids=["fedavg", "vertical", "d2d"],
)
def test_client_sampling_equals_a_plain_loop(method: dict[str, Any], tasks: list[FixedTask] | None):
    """The loop has its own draw, model, optimiser and mean; it takes only first weights and batches from the job."""
    spy, _ = run_job(method, tasks, participation={"fraction": 0.5})
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))
    first, vector = spy.models.initial_weights(), torch.nn.utils.parameters_to_vector
    weights = vector(first.values())
    for number in range(1, ROUNDS + 1):
        draws = sorted(
            (blake2b(f"participation/3/{number}/{slot}".encode(), digest_size=8).digest(), slot)
            for slot in range(TRAINERS)
        )
        updates = []
        for _, slot in draws[:3]:
            torch.nn.utils.vector_to_parameters(weights.clone(), model.parameters())
            x, y = spy.batches.batch_at(slot, number - 1)
            gradients = torch.autograd.grad(torch.nn.functional.cross_entropy(model(x), y), list(model.parameters()))
            updates.append((len(spy.rows.train(slot)), weights - 0.2 * vector(gradients)))
        weights = sum(rows * update for rows, update in updates) / sum(rows for rows, _ in updates)
        assert (weights - vector(spy.evaluated[number - 1][name] for name in first)).abs().max() < 1e-6


def test_a_sampled_node_that_missed_the_last_full_round_gets_the_deep_blocks():
    spy, _ = run_job(
        {"name": "fog", "deep": ["fc1"], "deep_every": 3}, THREE_LAYERS, participation={"count": 1}, train={"rounds": 7}
    )
    assert len(spy.evaluated) == 7


@pytest.mark.slow
@pytest.mark.parametrize("turns", tiered_cases([1, 3], 1))
@pytest.mark.parametrize("kind", [SpiedExact, Spied], ids=["simulated", "live"])
def test_the_consensus_error_is_exact_in_simulation_and_within_a_factor_of_two_live(kind: type[Spied], turns: int):
    """The true one from the members' inputs alone: y = W^turns (n w), m = W^turns n."""
    method = {"name": "fog", "mode": "d2d", "consensus": {"graph": "ring", "turns": turns}}
    spy, reported = run_job(method, [ROOT, *trainers(*["server"] * TRAINERS, site="here")], kind)
    power = np.array(mixing_matrix(metropolis_weights(ring_graph(TRAINERS)), turns))
    assert len(reported) == ROUNDS
    for given, error in zip(spy.given, reported, strict=True):
        rows = [given[name] for name in sorted(given)]
        n, w = np.array([n for _, n in rows]), np.stack([flat(weights) for weights, _ in rows])
        estimates, mean = (power @ (n[:, None] * w)) / (power @ n)[:, None], n @ w / n.sum()
        true = max(float(np.linalg.norm(each - mean)) for each in estimates)
        assert true > 1e-3
        if kind is SpiedExact:
            assert error == pytest.approx(true, rel=1e-4)  # what travels is rounded to float32
        else:
            assert true <= error <= 2 * true


def test_a_gain_scales_the_weight_change_but_not_its_reported_norm():
    backend = TorchBackend(job_from(spec({"name": "fedavg"})), {}, 2, device="cpu", threads=1)
    start = backend.run("init", "", {}, {})[0]["weights"]
    plain, _ = backend.run("train", "", {"weights": start}, {"slot": 0, "steps": 2})
    scaled, measured = backend.run("train", "", {"weights": start}, {"slot": 0, "steps": 2, "gain": 2.5})
    change = flat(plain["weights"]) - flat(start)
    assert np.abs(flat(scaled["weights"]) - flat(start) - 2.5 * change).max() < 1e-6
    assert measured["norm"] == pytest.approx(np.linalg.norm(change), rel=1e-5)
