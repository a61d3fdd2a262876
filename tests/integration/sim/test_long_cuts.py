"""A link is down for hundreds of rounds. What tasks collect meanwhile stays small: in their checkpoints, in memory, and
on its way once the link is back.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
import pytest

from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_sim.costs import OpenBackend
from fog_sim.faults import Fault, FaultKind, Schedule
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from fog_testkit.standins.opening import standin_backend
from support.endpoints import unacked_messages
from support.shares import shares_backend

LINK: Final = LinkModel(up_bytes_s=1e8, down_bytes_s=1e8, latency_s=0.002)
QUICK: Final = NodeModel(save_s=0.001, op_overhead_s=1e-4, flops=1e12)
SITES: Final = Fleet(link=LINK, cloud_link=LINK, d2d=LINK, bridge=LINK, node=QUICK, cloud=QUICK)
"""Two sites with a broker of their own; 20 to 80 rounds in a second."""
AWAY_ROUNDS: Final = [300, pytest.param(1000, marks=pytest.mark.slow)]
"""Rounds. What grew by one blob or message in each of them would be over the limits below in both cases."""
EXTRA_ROUNDS: Final = 200
"""Rounds before and after the cut."""
QUORUM: Final = {"quorum": 0.5, "grace_s": 0.02}
"""Rounds go on without the half that is cut off."""
LONG_S: Final = 10_000.0
MAX_STATE_BYTES: Final = 32 * 1024
"""Limit on the size of a checkpoint without its blobs."""
MAX_BLOBS: Final = 100
"""Limit on the number of blobs in a checkpoint."""
MAX_UNACKED_MESSAGES: Final = 200
"""Limit on the messages in flight from one worker."""


class Watched:
    """A simulated job on two nodes at each of two sites; the largest metrics of its tasks and workers since the last
    look.
    """

    def __init__(self, backend: OpenBackend, rounds: int, **spec: Any) -> None:
        places = [NodeSpec(f"node-{number}", "edge", f"site-{1 + number % 2}") for number in range(4)]
        self.world = Simulation((*places, NodeSpec("cloud-2", "cloud", "cloud")), SITES, backend, seed=1)
        self.states: dict[str, int] = {}
        self.blobs: dict[str, int] = {}
        self.unacked: dict[str, int] = {}
        self.labels: dict[str, int] = {}
        """Newest checkpoint of each task."""
        self.world.on_checkpoint = self._on_saved
        self.job = self.world.submit(
            {"name": "cut", "model": {"name": "mlp", "hidden": [8]}, "train": {"rounds": rounds}, **spec}
        )

    def _on_saved(self, node: str, record: CheckpointRecord, replica: bool) -> None:
        if not replica:
            size = len(msgspec.msgpack.encode(record)) - sum(len(msgspec.msgpack.encode(blob)) for blob in record.blobs)
            self.states[record.task] = max(self.states.get(record.task, 0), size)
            self.blobs[record.task] = max(self.blobs.get(record.task, 0), len(record.blobs))
            self.labels[record.task] = record.label

    def until(self, done: Callable[[], bool], limit_s: float = 400.0) -> None:
        kernel = self.world.kernel
        end = kernel.now + limit_s
        while not done():
            assert kernel.now < end, self.status["line"]
            kernel.run(kernel.now + 0.1)
            for name, node in self.world.nodes.items():
                for worker in node.workers.values():
                    if worker.core.host is not None:
                        self.unacked[name] = max(
                            self.unacked.get(name, 0), len(unacked_messages(worker.core.host.endpoint))
                        )

    def rounds_of(self, task: str, more: int) -> None:
        """Wait for so many rounds of that task."""
        begin = self.labels.get(task, 0)
        self.until(lambda: self.labels.get(task, 0) >= begin + more)

    @property
    def status(self) -> dict[str, Any]:
        return self.world.status(self.job)

    def fault(self, kind: FaultKind, node: str, seconds: float) -> None:
        self.world.inject(Schedule([Fault(0.0, kind, node, seconds)]))

    def assert_small(self) -> None:
        assert max(self.states.values()) <= MAX_STATE_BYTES, self.states
        assert max(self.blobs.values()) <= MAX_BLOBS, self.blobs
        assert max(self.unacked.values()) <= MAX_UNACKED_MESSAGES, self.unacked


@pytest.mark.slow
@pytest.mark.parametrize("away", AWAY_ROUNDS)
def test_state_stays_small_while_a_site_gossips_without_its_observer(away: int):
    watched = Watched(
        shares_backend,
        away + EXTRA_ROUNDS,
        method={"name": "gossip", "local_steps": 1},
        evaluation={"every": 100},
        nodes={"select": {"site": ["site-1"]}},
    )
    watched.rounds_of("peer-0", 40)
    watched.world.broker.sever("site-1", LONG_S)
    watched.rounds_of("peer-0", away)
    watched.assert_small()
    watched.world.broker.severed_sites.clear()
    watched.until(lambda: watched.status["state"] == "finished")
    watched.assert_small()
    history = watched.status["history"]
    assert [record["round"] for record in history] == list(range(1, away + EXTRA_ROUNDS + 1))
    assert all(record["updates"] == 2 for record in history)


@pytest.mark.slow
@pytest.mark.parametrize("away", AWAY_ROUNDS)
def test_trainers_spools_stay_small_while_the_root_cannot_be_replicated(away: int):
    """The node with the root's copies is gone, and so is the coordinator, which would name another."""
    watched = Watched(
        standin_backend,
        away + EXTRA_ROUNDS,
        method={"name": "fedavg", "local_steps": 1},
        stragglers={**QUORUM, "late": "accept"},
    )
    watched.rounds_of("server", 40)
    core = watched.world.coordinator.core
    assert core is not None
    replica_holder = core.job_table[watched.job].job.placement({}).buddies["server"]
    watched.world.coordinator.kill()
    watched.fault("power_loss", replica_holder, LONG_S)
    watched.rounds_of("server", away)
    watched.assert_small()
    watched.world.coordinator.boot()
    watched.until(lambda: watched.status["state"] == "finished")
    watched.assert_small()
    assert [record["round"] for record in watched.status["history"]] == list(range(1, away + EXTRA_ROUNDS + 1))


@pytest.mark.parametrize("away", AWAY_ROUNDS)
@pytest.mark.parametrize(
    "spec",
    [
        pytest.param(
            {
                "method": {"name": "fedavg", "local_steps": 1},
                "stragglers": {**QUORUM, "late": "accept", "late_rounds": 20},
            },
            id="late",
        ),
        pytest.param(
            {"method": {"name": "fog", "local_steps": 1, "mode": "vertical"}, "stragglers": QUORUM},
            id="heads",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            {"method": {"name": "fog", "local_steps": 1, "mode": "d2d"}, "stragglers": QUORUM},
            id="mixing",
            marks=pytest.mark.slow,
        ),
    ],
)
@pytest.mark.slow
def test_state_stays_small_while_one_site_is_cut_off_and_the_other_trains(spec: dict[str, Any], away: int):
    watched = Watched(shares_backend, away + EXTRA_ROUNDS, **spec)
    watched.rounds_of("server", 40)
    watched.world.broker.sever("site-1", LONG_S)
    watched.rounds_of("server", away)
    watched.assert_small()
    watched.world.broker.severed_sites.clear()
    watched.until(lambda: watched.status["state"] == "finished")
    watched.assert_small()
    assert [record["round"] for record in watched.status["history"]] == list(range(1, away + EXTRA_ROUNDS + 1))
