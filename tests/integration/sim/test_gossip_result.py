"""The result of gossip in a simulated fleet: what it is, what the status says of it, and faults at the moment of its
collection.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np
import pytest

from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import FetchResult
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import nominal_costs
from fog_sim.faults import Fault, Schedule
from fog_sim.links import PRESETS
from fog_sim.shape import flat_fleet
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.base import RingOracle
from fogctl.show.history import history_lines
from fogctl.show.watch import summary_rows

PEERS = 4
slow = pytest.mark.slow


class Watched(TorchBackend):
    """Keeps the newest model of each peer."""

    last: dict[str, dict[str, Any]]

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        outputs, measured = super().run(op, task, inputs, params)
        if op in ("settle", "track"):
            self.last[task] = {
                name: np.array(value, float) for name, value in Arrays.decode(self.encode(outputs["weights"])).items()
            }
        return outputs, measured


def shown(world: Simulation, name: str) -> JobStatus:
    return world.coordinator.ask(FetchResult(name, "")).status


@pytest.mark.parametrize(
    "sections",
    [
        pytest.param({}, id="central"),
        pytest.param(
            {"evaluation": {"where": "federated"}, "compression": {"up": {"topk": 0.2}}},
            id="federated and compressed",
            marks=slow,
        ),
        pytest.param({"evaluation": {"by": "data_node"}}, id="data_node", marks=slow),
        pytest.param({"method": {"name": "gossip", "tracking": True}}, id="tracking", marks=slow),
    ],
)
def test_the_result_and_its_accuracy_are_those_of_the_weighted_mean(sections: dict[str, Any]):
    spec = {
        "name": "mean",
        "method": {"name": "gossip", "local_steps": 4},
        "model": {"name": "mlp", "hidden": []},
        "data": {"name": "digits", "partition": {"kind": "dirichlet", "alpha": 0.2}},
        "train": {"rounds": 2, "lr": 0.1},
        **sections,
    }
    backend = Watched(job_from(spec), {}, PEERS, device="cpu", threads=1, evaluates=True)
    backend.last = {}
    world = Simulation(PEERS, PRESETS["lan"], lambda file, *_: (backend, nominal_costs(file, 256)))
    status = world.run(world.submit(spec), 600.0)
    assert status["state"] == "finished", status["line"]
    examples = [len(backend.rows.train(slot)) for slot in range(PEERS)]
    result = Arrays.decode(world.coordinator.results["mean"])
    assert len(set(examples)) == PEERS
    for name, tensor in result.items():
        models = [backend.last[f"peer-{slot}"][name] for slot in range(PEERS)]
        assert (
            np.abs(tensor - np.average(models, axis=0, weights=examples)).max()
            <= 1e-6
            < min(np.abs(tensor - each).max() for each in models)
        )
    federated = status["spec"]["evaluation"]["where"] == "federated"
    parts = [
        rows.take(slice(None))
        for rows in (map(backend.rows.held_out, range(PEERS)) if federated else [backend.rows.test()])
    ]
    x, y = (np.concatenate([part[column].numpy() for part in parts]) for column in (0, 1))
    accuracy = np.mean(
        (x.reshape(len(x), -1) @ result["head.linear.weight"].T + result["head.linear.bias"]).argmax(1) == y
    )
    first, last = status["history"]
    assert [status["metrics"]["accuracy"], last["accuracy"]] == pytest.approx([accuracy] * 2, abs=1e-6)
    assert first["accuracy"] is not None and first["evaluated_peer"]["round"] in (1, 2) and "evaluated_peer" not in last
    assert (
        dict(summary_rows(shown(world, "mean")))["result"]
        == "the mean of the last models of 4 of 4 peers, weighted by examples"
    )
    assert "{node}, round {round}".format(**first["evaluated_peer"]) in history_lines(shown(world, "mean"))[1]


class Ring:
    """The campaign's ring, with a second node for the observer."""

    def __init__(self, rounds: int = 2) -> None:
        spec = {**chaos.RING_JOB, "train": {"rounds": rounds}}
        self.oracle = RingOracle(job_from(spec), {}, PEERS)
        self.world = Simulation(
            (*flat_fleet(PEERS), chaos.CLOUD_2), chaos.SLOW, lambda file, *_: (self.oracle, nominal_costs(file, 256))
        )
        self.name = self.world.submit(spec)

    def until(self, reached: Any) -> None:
        """Run until the observer's machine is in that state."""

        def there() -> bool:
            hosts = [
                worker.core.host
                for node in self.world.nodes.values()
                for worker in node.workers.values()
                if worker.core.host
            ]
            return any(reached(task.machine) for host in hosts if (task := host._host_state.tasks.get("observer")))

        self.world.kernel.run(self.world.kernel.now + 100.0, there)
        assert there()

    def node(self, task: str) -> str:
        return next(each["node"] for each in self.world.status(self.name)["tasks"] if each["task"] == task)

    def parts(self) -> list[str]:
        """Run to the end, check the result with the campaign's oracle, and return what became of each peer's model."""
        status = self.world.run(self.name, 200.0)
        assert status["state"] == "finished", status["line"]
        assert self.oracle.verify(status, self.world.coordinator.results[self.name], range(PEERS)).violations == []
        return [each["part"] for each in status["peer_models"]]


@pytest.mark.parametrize(
    ("kind", "seconds"),
    [
        ("power_loss", 1e4),
        pytest.param("kill_worker", 0.0, marks=slow),
        pytest.param("drain", 1e4, marks=slow),
        pytest.param("pause", 5.0, marks=slow),
    ],
)
def test_an_observer_that_is_killed_or_moved_while_it_collects_ends_with_the_mean_of_all(kind: Any, seconds: float):
    ring = Ring()
    ring.until(lambda observer: observer.collector and "averaged" in observer.collector.outcomes.values())
    ring.world.inject(Schedule([Fault(0.0, kind, "" if kind == "pause" else ring.node("observer"), seconds)]))
    assert ring.parts() == ["averaged"] * PEERS


def test_the_status_names_a_peer_that_died_at_the_end():
    ring = Ring()
    ring.until(lambda observer: observer.collector)
    ring.world.inject(Schedule([Fault(0.0, "power_loss", node := ring.node("peer-1"), 1e4)]))
    assert ring.parts() == ["averaged", "away", "averaged", "averaged"]
    assert (
        dict(summary_rows(shown(ring.world, ring.name)))["not in the result"]
        == f"the model of {node}: the node was offline"
    )


@slow
def test_a_stopped_job_ends_with_the_mean_of_the_models_that_the_peers_have():
    ring = Ring(rounds=50)
    ring.until(lambda observer: observer.round == 2)
    assert not ring.world.coordinator.request("job.stop", job=ring.name).exit_code
    status = ring.world.run(ring.name, 200.0)
    assert status["round"] < 50 and [each["part"] for each in status["peer_models"]] == ["averaged"] * PEERS
    status["history"][-1]["updates"] = 0  # the peers go on training, so each has given one of its recent models
    assert ring.oracle.verify(status, ring.world.coordinator.results[ring.name], range(PEERS)).violations == []


@slow
def test_the_oracle_finds_a_result_or_an_accuracy_that_is_not_the_means():
    ring = Ring()
    ring.parts()
    status, result = ring.world.status(ring.name), ring.world.coordinator.results[ring.name]
    shifted = msgspec.msgpack.encode(
        [value + 1e-5 * (not at) for at, value in enumerate(msgspec.msgpack.decode(result))]
    )
    assert "not the weighted mean" in ring.oracle.verify(status, shifted, range(PEERS)).violations[0]
    status["metrics"]["accuracy"] = status["history"][0]["accuracy"]
    assert "the status says" in ring.oracle.verify(status, result, range(PEERS)).violations[0]
