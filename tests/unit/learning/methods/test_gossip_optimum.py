"""The optimum that gossip reaches: that of Σ n_i f_i, on real ops and on plain numbers. All losses are quadratic."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import one_hot

from fog_common.errors import ConfigError
from fog_learning.core.backend import OpResult
from fog_learning.data import Dataset
from fog_learning.job.sections import Evaluation, JobFile, Train
from fog_learning.methods.gossip.peer import GossipPeer
from fog_learning.protocols.consensus.graphs import metropolis_weights, ring_graph
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.losses import Loss, accuracy_metrics
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_testkit.standins.shares_ops import OPS, examples
from support.few import tiered_cases
from support.inline import InlineRun
from support.schedules import FaultRates, RandomSchedule, TaskHost

CLASSES, FEATURES, DECAY = 4, 3, 0.2
RNG = np.random.default_rng(4)
LABELS = RNG.integers(0, CLASSES, 300)
ROWS = RNG.normal(size=(300, FEATURES)) + 0.5 * RNG.normal(size=(CLASSES, FEATURES))[LABELS]
DATA = Dataset("rows", ROWS, LABELS, ROWS[:4], LABELS[:4], CLASSES)


def half_square(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs - one_hot(targets, CLASSES)).square().sum(1).mean() / 2


class Quadratic(TorchBackend):
    """Least squares on one-hot labels; all rows in every batch. Keeps the newest model of each peer."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size, device="cpu", threads=1, evaluates=True, read=lambda *_: DATA)
        self.loss = Loss(half_square, half_square, accuracy_metrics)
        self.newest: dict[str, Any] = {}

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        outputs, measured = super().run(op, task, inputs, params)
        if op in ("settle", "track"):
            self.newest[task] = outputs["weights"]
        return outputs, measured

    def sizes(self) -> list[int]:
        return [len(self.rows.train(slot)) for slot in range(self.roster_size)]

    def errors(self) -> np.ndarray[Any, Any]:
        """(peers, parameters): the newest model of each peer less the optimum."""
        parts = [self.rows.train(slot).take(slice(None)) for slot in range(self.roster_size)]
        x, y = torch.cat([part[0] for part in parts]), one_hot(torch.cat([part[1] for part in parts]), CLASSES).double()
        x = torch.cat([x, torch.ones(len(x), 1)], 1).double()
        best = torch.linalg.solve(
            x.T @ x / len(x) + DECAY * torch.eye(FEATURES + 1, dtype=torch.float64), x.T @ y / len(x)
        ).T
        models = [
            torch.cat([each["head.linear.weight"], each["head.linear.bias"][:, None]], 1)
            for each in self.newest.values()
        ]
        return (torch.stack(models) - best).flatten(1).numpy()


def trained(graph: dict[str, Any], sites: str, turns: int, rate: float, rounds: int, **method: Any) -> Quadratic:
    """Run a job with one peer per character of `sites`, and return its backend."""
    spec = {
        "name": "quadratic",
        "method": {
            "name": "gossip",
            "local_steps": 1,
            "sketch_every": rounds,
            "consensus": {"turns": turns, **graph},
            **method,
        },
        "model": {"name": "mlp", "hidden": []},
        "data": {"name": "rows", "partition": {"kind": "dirichlet", "alpha": 0.3}},
        "train": {"rounds": rounds, "batch_size": len(LABELS), "lr": rate, "weight_decay": DECAY, "dtype": "float64"},
        "evaluation": {"where": "none"},
        "seed": 2,
    }
    job = job_from(spec)
    backend = Quadratic(job, {f"peer-{slot}": slot for slot in range(len(sites))}, len(sites))
    assert not InlineRun(job, backend, len(sites), sites=sites).run().why
    return backend


GRAPHS = {
    "ring": ({"graph": "ring"}, "aaaaaa", 1),
    "path": ({"graph": "ring"}, "aabb", 2),  # two pairs, and one link between them
    "geometric": ({"graph": "geometric", "radius": 0.6}, "aaaaaaa", 6),
}
"""Name -> (graph, sites, turns)."""


@pytest.mark.parametrize("name", tiered_cases(list(GRAPHS), 0, 1))
def test_with_tracking_one_step_a_round_leads_all_peers_to_the_weighted_optimum(name: str):
    graph, sites, turns = GRAPHS[name]
    ops = trained(graph, sites, turns, rate=0.2, rounds=150, tracking=True)
    assert max(ops.sizes()) > 2 * min(ops.sizes()), "the peers have about as many examples: the test shows nothing"
    assert np.abs(ops.errors()).max() < 1e-8


@pytest.mark.slow
@pytest.mark.parametrize("name", tiered_cases(list(GRAPHS), 0, 1))
def test_without_tracking_the_error_falls_in_proportion_to_the_rate(name: str):
    graph, sites, turns = GRAPHS[name]
    errors = [
        np.abs(trained(graph, sites, 3 * turns, rate, rounds=round(8 / rate)).errors()).max()
        for rate in (0.32, 0.16, 0.08)
    ]
    assert errors[0] / errors[1] == pytest.approx(2.0, rel=0.1)
    assert errors[1] / errors[2] == pytest.approx(2.0, rel=0.1)


@pytest.mark.thorough
def test_a_peer_with_many_examples_does_not_make_the_peers_diverge():
    """With equal masses it would move by 6.4 times its training, and the distances would grow by half in every round."""

    def counted(slot: int) -> dict[str, float]:
        return {"examples": 1000.0 if slot == 0 else 100.0, "loss": 1.0}

    ops = {
        **OPS,
        "init": lambda task, inputs, numbers: ({"weights": [0.0]}, counted(numbers.get("slot", 0))),
        "train": lambda task, inputs, numbers: ({"weights": [math.cos(numbers["slot"])]}, counted(numbers["slot"])),
    }
    schedule = RandomSchedule(job(rounds=25, consensus={"graph": "ring", "turns": 1}), 16, ops, 0)
    assert not schedule.run().why
    assert max(abs(weight) for weight in models(schedule)[0]) < 1.5


# -- tracking, on plain numbers --------------------------------------------------------------

STEPS, RATE = 4, 0.05


def job(rounds: int, **method: Any) -> JobFile:
    return JobFile(
        "test", {"name": "gossip", **method}, {"name": "mlp"}, train=Train(rounds=rounds), evaluation=Evaluation()
    )


def slope(slot: int, x: Any) -> Any:
    """Gradient of node `slot`'s loss a/2 (x - b)²."""
    return (1.0 + slot) * (x - 3.0 * math.cos(slot))


def optimum(n: int) -> float:
    """Return the minimiser of the sum of all losses, weighted by examples."""
    weights = [examples(slot) * (1.0 + slot) for slot in range(n)]
    return sum(weight * 3.0 * math.cos(slot) for slot, weight in enumerate(weights)) / sum(weights)


def descended(inputs: Any, numbers: Any, gradient: Callable[[Any], Any]) -> Any:
    """What `train` gives: the weights after STEPS steps, and behind them what is tracked."""
    start = np.array(inputs["weights"])
    w, correction = start, np.array(inputs.get("correction") or 0.0 * start)
    for _ in range(STEPS):
        w = w - RATE * (gradient(w) + correction)
    trace = [*((start - w) / (STEPS * RATE))] if numbers["tracking"] else []
    return {"weights": [*w, *trace]}, {"examples": examples(numbers["slot"]), "loss": 1.0}


def _track(task: str, inputs: Any, numbers: Any) -> Any:
    (weights, settled), (_, trained) = (
        np.split(np.array(inputs["settled"]), 2),
        np.split(np.array(inputs["trained"]), 2),
    )
    return {
        "weights": [*weights],
        "correction": [*(np.array(inputs.get("correction") or 0.0) - trained + settled / numbers["gain"])],
    }, {}


QUADRATIC = {
    **OPS,
    "init": lambda task, inputs, numbers: ({"weights": [0.0]}, {"examples": examples(numbers.get("slot", 0))}),
    "train": lambda task, inputs, numbers: descended(inputs, numbers, lambda w: slope(int(numbers["slot"]), w)),
    "track": _track,
}


def models(schedule: RandomSchedule) -> tuple[list[float], list[float]]:
    """(weights, corrections) of all peers."""

    def value(host: TaskHost, ref: Any) -> float:
        return float(schedule.contents[schedule._blob(host, ref).digest][0]) if ref is not None else 0.0

    hosts = [host for host in schedule.hosts.values() if isinstance(host.machine, GossipPeer)]
    return [value(host, host.machine.weights) for host in hosts], [
        value(host, host.machine.correction) for host in hosts
    ]  # type: ignore[union-attr]


def tracked(n: int, rounds: int, seed: int = 0, tracking: bool = True) -> tuple[list[float], list[float]]:
    spec = job(rounds=rounds, tracking=tracking, consensus={"graph": "ring", "turns": 1})
    schedule = RandomSchedule(spec, n, QUADRATIC, seed)
    finish = schedule.run()
    assert not finish.why, finish.why
    return models(schedule)


@pytest.mark.parametrize("seed", range(4))
def test_tracking_follows_the_papers_formula(seed: int):
    n, rounds = 5, 7
    W = np.zeros((n, n))
    count = np.array([float(examples(slot)) for slot in range(n)])
    y = (count + count.mean()) / 2
    for i, row in enumerate(metropolis_weights(ring_graph(n), list(y))):
        for j, w in row.items():
            W[i, j] = w
    x, c, gain = np.zeros(n), np.zeros(n), count / y
    for _ in range(rounds):
        end = x.copy()
        for _ in range(STEPS):
            end = end - RATE * (np.array([slope(i, end[i]) for i in range(n)]) + c)
        z = (x - end) / (STEPS * RATE)
        x, c = W @ (x + gain * (end - x)), c - z + W @ (gain * z) / gain
    weights, corrections = tracked(n, rounds, seed)
    assert weights == pytest.approx(list(x), rel=1e-9)
    assert corrections == pytest.approx(list(c), rel=1e-9)


@pytest.mark.slow
def test_with_tracking_unequal_nodes_reach_the_optimum_where_plain_steps_stay_off_it():
    expected = optimum(5)
    weights, corrections = tracked(5, 150)
    assert max(abs(x - expected) for x in weights) < 1e-8
    assert sum(examples(slot) * c for slot, c in enumerate(corrections)) == pytest.approx(0.0, abs=1e-8)
    assert corrections == pytest.approx([-slope(slot, expected) for slot in range(5)], abs=1e-2)
    plain, _ = tracked(5, 150, tracking=False)
    assert max(abs(x - expected) for x in plain) > 0.5
    assert abs(sum(plain) / 5 - expected) > 0.1


@pytest.mark.thorough
def test_four_peers_with_equally_weighted_losses_converge_to_the_centre():
    """Peer i has n_i examples and the loss h_i/2 |w - e_i|², n_i h_i being the same for all: each share of the optimum
    is a quarter.
    """

    def train(task: str, inputs: Any, numbers: Any) -> Any:
        slot = int(numbers["slot"])
        return descended(inputs, numbers, lambda w: 20.0 / examples(slot) * (w - np.eye(4)[slot]))

    def init(task: str, inputs: Any, numbers: Any) -> Any:
        return {"weights": [1.0, 0.0, 0.0, 0.0]}, {"examples": examples(numbers.get("slot", 0))}

    schedule = RandomSchedule(
        job(rounds=150, tracking=True, consensus={"graph": "ring", "turns": 1}),
        4,
        {**QUADRATIC, "init": init, "train": train},
        0,
    )
    finish = schedule.run()
    assert not finish.why
    assert schedule.contents[finish.refs["weights"].digest] == pytest.approx([0.25] * 4, abs=1e-8)  # type: ignore[union-attr]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", tiered_cases(range(40), 4, 12))
def test_the_corrections_cancel_out_whatever_crashes(seed: int):
    faults = FaultRates(
        duplicate=0.2, lost_timer=0.1, crashes=5, absent=("peer-3",) if seed % 2 else (), never_killed=("observer",)
    )
    spec = job(rounds=8, tracking=True, consensus={"graph": "ring", "turns": 2})
    schedule = RandomSchedule(spec, 5, QUADRATIC, seed, faults)
    assert not schedule.run().why
    machines = [host.machine for host in schedule.hosts.values() if isinstance(host.machine, GossipPeer)]
    if len(machines) == 5 and len({(peer.membership_id, peer.rounds_done, peer.phase) for peer in machines}) == 1:
        weights, corrections = models(schedule)
        assert sum(examples(slot) * c for slot, c in enumerate(corrections)) == pytest.approx(0.0, abs=1e-8)
        assert all(math.isfinite(x) for x in weights)


def test_tracking_needs_plain_gradient_steps():
    for train, found in ((Train(momentum=0.9), r"momentum 0\.9"), (Train(optimizer="adam"), "adam")):
        with pytest.raises(ConfigError, match=rf"method\.tracking corrects plain gradient steps: .* got {found}"):
            resolve_method(JobFile("x", {"name": "gossip", "tracking": True}, {"name": "mlp"}, train=train))
