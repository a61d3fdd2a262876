"""`compression.up: auto` on a simulated fleet with one slow node: the choice in plan, status and metrics."""

from __future__ import annotations

import re
from contextlib import nullcontext
from pathlib import Path

import pytest
import yaml
from msgspec.structs import replace

from fog_coordinator.api.prometheus import MetricsExporter
from fog_sim.costs import torch_backend
from fog_sim.links import LAN, Fleet, NodeModel, TierModel
from fog_sim.shape import NodeSpec, flat_fleet
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fogctl.session import Session
from support.cli import run

JOB = {
    "name": "a",
    "method": {"name": "fedavg"},
    "model": {"name": "mlp"},
    "compression": {"up": "auto"},
    "train": {"rounds": 100},
}


def test_plan_status_and_metrics_name_the_slow_node_and_its_codec(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    slow = TierModel(link=replace(LAN, up_bytes_s=1e4, down_bytes_s=1e4))
    fleet = Fleet(link=LAN, tiers={"thing": slow}, node=NodeModel(op_overhead_s=0.2))
    world = Simulation((*flat_fleet(2), NodeSpec("far", "thing", "home")), fleet, torch_backend)
    monkeypatch.setattr(Session, "client", lambda self, watching=False: nullcontext(world.coordinator))
    world.kernel.run(30.0)
    (tmp_path / "a.yaml").write_text(yaml.safe_dump(JOB))
    planned = " ".join(run(capsys, "plan", str(tmp_path / "a.yaml"))[1].split())
    assert len(world.run(world.submit(JOB), 12.0)["history"]) > 5  # a round is shown once its checkpoint has a replica
    for text in (planned, " ".join(run(capsys, "job", "status", "a")[1].split())):
        assert "none for node-1, node-2: costs no time" in text
        assert re.search(r"ternary 0.05 for far \((9|10) kB/s\): sending more would lengthen the round", text)
    assert world.coordinator.core is not None
    samples = MetricsExporter(world.coordinator.core).collect(world.kernel.now, connected=True, rejected={})
    assert dict(samples["fog_job_codec_nodes"]) == {("a", "none", "free"): 2.0, ("a", "ternary 0.05", "time"): 1.0}


@pytest.mark.slow
def test_in_a_tree_the_status_lists_codecs_only_for_the_roots_children(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    job = {**JOB, "method": {"name": "fog"}, "nodes": {"select": {"tier": ["thing"]}}}
    world = Simulation(chaos.CAMPUS, chaos.SITES, torch_backend)
    monkeypatch.setattr(Session, "client", lambda self, watching=False: nullcontext(world.coordinator))
    world.run(world.submit(job), 15.0)
    text = run(capsys, "job", "status", "a")[1]
    assert re.search(r"for\s+edge-\d", text) and not re.search(r"for\s+thing-\d", text)
