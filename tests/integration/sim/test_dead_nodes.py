"""The death of a node on a steady link stalls a round for at most 15 s. A node with an excuse gets longer."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from fog_common.wire.control.link_report import TransferState
from fog_sim import worker
from fog_sim.faults import Fault, Schedule
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from fog_testkit.bad_link import LinkSchedule, OnOffCycle
from fog_testkit.campaigns.bad_links import _install_bad_link
from fog_testkit.standins.opening import standin_backend
from support.shares import shares_backend

MAX_STALL_S = 15.0
DEATHS = ["kill_agent", "kill_worker", "power_loss"]
TREE = {"topology": {"layers": [{"on": "member"}]}}
JOBS = {
    "star": {"method": {"name": "fedavg"}},
    "tree": {"method": {"name": "fog", "mode": "vertical"}, **TREE},
    "gossip": {"method": {"name": "gossip"}},
}


class Run:
    """Four nodes at two sites, and a second cloud node, after the second round of a long job."""

    def __init__(self, protocol="star", up_bytes_s=None, size=500, cycles=()):
        """With `up_bytes_s`, node-1 gets a link that it measures and reports, as a real node does."""
        nodes = [NodeSpec(f"node-{number}", "edge", f"site-{number % 2}") for number in range(1, 5)]
        link = LinkModel(up_bytes_s=1e7, down_bytes_s=1e7, latency_s=0.002)
        fleet = Fleet(link=link, node=NodeModel(op_overhead_s=0.3))
        backend = shares_backend if protocol == "gossip" else partial(standin_backend, size=size)
        self.world = Simulation([*nodes, NodeSpec("cloud-2", "cloud", "cloud")], fleet, backend, chunk_bytes=4096)
        if up_bytes_s:
            schedule = LinkSchedule(replace(link, up_bytes_s=up_bytes_s), cycles)
            self.link = _install_bad_link(self.world, "node-1", schedule)
        spec = {"name": "job", "model": {"name": "mlp"}, "train": {"rounds": 10_000}, "compression": "none"}
        self.world.submit(spec | {"nodes": {"select": {"tier": ["edge"]}}} | JOBS[protocol])
        self.core = self.world.coordinator.core
        self.job = self.core.job_table["job"].job
        self.until(lambda: self.closed_rounds >= 2)

    @property
    def closed_rounds(self):
        return self.world._round_progress("job")[0]

    def until(self, condition):
        """Return the seconds until the condition holds."""
        began_at = self.world.kernel.now
        self.world.kernel.run(began_at + 400.0, condition)
        assert condition()
        return self.world.kernel.now - began_at

    def round_s(self):
        closed = self.closed_rounds
        return self.until(lambda: self.closed_rounds > closed)

    def fail(self, kind, node, seconds=1000.0):
        self.world.inject(Schedule([Fault(0.0, kind, node, seconds)]))

    def stall_s(self, kind, node, after_s=0.0):
        """Return by how much a death, `after_s` after a heartbeat of the node, lengthens the worst of three rounds."""
        self.round_s()
        usual_s = self.round_s()
        known = self.core.node_table.get(node)
        heard_at = known.last_heartbeat_at
        self.until(lambda: known.last_heartbeat_at > heard_at)
        self.world.kernel.run(self.world.kernel.now + after_s)
        self.fail(kind, node)
        return max(self.round_s() for _ in range(3)) - usual_s


@pytest.mark.parametrize("kind", DEATHS)
@pytest.mark.parametrize(
    ("protocol", "node"), [("star", "node-1"), ("tree", "node-1"), ("tree", "node-3"), ("gossip", "node-3")]
)
def test_a_death_stalls_a_round_briefly_however_slowly_workers_start(monkeypatch, protocol, node, kind):
    """In the tree, one of the two nodes also heads its cluster."""
    monkeypatch.setattr(worker, "WORKER_START_S", 21.0)
    assert 5.0 < Run(protocol).stall_s(kind, node) <= MAX_STALL_S


@pytest.mark.parametrize("kind", DEATHS)
def test_the_death_of_the_server_also_costs_the_start_of_a_worker_and_a_repeated_round(kind):
    run = Run()
    extra_s = worker.WORKER_START_S + max(run.round_s(), run.round_s()) + 1.0
    assert run.stall_s(kind, run.job.assignment_of(run.job.root).node) <= MAX_STALL_S + extra_s


@pytest.mark.parametrize("kind", ["kill_agent", "power_loss"])
@pytest.mark.parametrize(("upload_s", "min_wait_s", "max_wait_s"), [(6, 9.0, MAX_STALL_S), (25, 115.0, 125.0)])
def test_only_a_slow_transfer_earns_the_long_wait(kind, upload_s, min_wait_s, max_wait_s):
    run = Run(up_bytes_s=80_000 / upload_s, size=10_000)
    node = run.core.node_table.get("node-1")
    run.until(lambda: node.link.transfers)
    run.fail(kind, "node-1")
    assert min_wait_s <= run.until(lambda: not run.job.assignment_of("trainer-0").incarnation) <= max_wait_s


@pytest.mark.parametrize(("done_bytes", "left_s", "is_slow"), [(0, None, True), (900, 2.0, True), (500, 2.0, False)])
def test_a_transfer_is_slow_by_its_whole_duration(done_bytes, left_s, is_slow):
    assert TransferState("job", "cloud-1", True, done_bytes, 1000, left_s).is_slow == is_slow


def test_a_link_that_has_broken_before_earns_a_longer_wait():
    run = Run(up_bytes_s=1e7, cycles=(OnOffCycle(1.0, 30.0), OnOffCycle(1000.0, 1.0)))
    run.link.start_flapping()
    run.until(
        lambda: (
            run.core.node_table.get("node-1").link.recent_outage_s and run.job.assignment_of("trainer-0").incarnation
        )
    )
    assert run.stall_s("power_loss", "node-1") > 45.0


def test_a_board_that_hangs_for_a_while_is_not_taken_for_dead():
    """After one late heartbeat it may be silent for as long as a node without a job."""
    run = Run()
    node = run.core.node_table.get("node-1")
    online_since = node.since
    for seconds in (10.0, 18.0):
        heard_at = node.last_heartbeat_at
        run.until(lambda heard_at=heard_at: node.last_heartbeat_at > heard_at)
        run.fail("freeze", "node-1", seconds)
        run.world.kernel.run(run.world.kernel.now + seconds + 1.0)
    assert (node.online, node.since) == (True, online_since)


def test_a_slow_board_is_awaited_for_as_long_as_it_computes():
    run = Run()
    run.world.nodes["node-1"].slowness = 200.0
    assert max(run.round_s(), run.round_s()) > 2 * MAX_STALL_S
    assert run.job.assignment_of("trainer-0").incarnation
