"""On a simulated, unequal fleet: the node that limits a job, the notes on what was chosen, and the exact repetition."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import yaml
from msgspec.structs import replace

import foglearn
from fog_common.wire.api.requests import PlanJob, ReadJob
from fog_coordinator.state.jobs.node_loads import NodeLoad, RecentLoads
from fog_sim.costs import torch_backend
from fog_sim.links import LAN, Fleet, NodeModel, TierModel
from fog_sim.shape import NodeSpec, flat_fleet
from fog_sim.world import Simulation
from fogctl.session import Session
from support.cli import run

JOB: dict[str, Any] = {"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "train": {"rounds": 8}}
EXACT = {**JOB, "compression": "none", "train": {"rounds": 300, "batch_shares": {}}}
THIN = TierModel(link=replace(LAN, up_bytes_s=2e4, down_bytes_s=2e4))
SLOW = TierModel(node=NodeModel(flops=2e6))


def fleet_with(odd_node: TierModel) -> Simulation:
    nodes = (*flat_fleet(3), NodeSpec("odd", "thing", "home"))
    world = Simulation(nodes, Fleet(link=LAN, tiers={"thing": odd_node}), torch_backend)
    world.kernel.run(30.0)
    return world


@pytest.mark.parametrize("method", ["fedavg", "fog", "gossip", "fcddt"])
@pytest.mark.parametrize(("odd_node", "activity"), [(THIN, "sends"), (SLOW, "computes")], ids=["thin", "slow"])
def test_the_plan_and_the_running_job_name_the_same_limit(method: str, odd_node: TierModel, activity: str):
    world = fleet_with(odd_node)
    cut_job = {**JOB, "method": {"name": method, "round_steps": 2}, "train": {"rounds": 300}}
    job = cut_job if method == "fcddt" else {**EXACT, "method": {"name": method}}
    modelled = world.coordinator.ask(PlanJob(job)).limit
    world.submit(job, after_s=0.0)
    world.kernel.run(world.kernel.now + 20.0)
    status = world.coordinator.ask(ReadJob("a"))
    assert modelled and (modelled.node, modelled.activity, modelled.source) == ("odd", activity, "modelled")
    assert status.limit and (status.limit.node, status.limit.activity) == ("odd", activity)
    assert status.limit.source == "measured" and status.limit.seconds == pytest.approx(modelled.seconds, rel=0.6)
    assert ("`method.wire: int8`" in modelled.text) == (method == "fcddt" and activity == "sends")
    assert ("`stragglers.quorum: 0.75`" in modelled.text) == (method in ("fedavg", "fog") and activity == "computes")


def test_the_plan_says_why_a_thin_link_gets_no_codec():
    plan = fleet_with(THIN).coordinator.ask(PlanJob({**JOB, "method": {"name": "fog", "mode": "d2d"}}))
    assert not plan.notes and plan.limit and plan.limit.codec == "none"
    assert "The job cannot be compressed: " in plan.limit.text and "compression.up" not in plan.limit.text


def test_an_equal_fleet_has_no_limit_until_a_node_slows_down():
    world = fleet_with(TierModel(node=NodeModel()))
    job = {**JOB, "train": {"rounds": 3000}}
    plan = world.coordinator.ask(PlanJob(job))
    assert plan.limit is None and not plan.notes
    world.submit(job, after_s=0.0)
    while len((status := world.coordinator.ask(ReadJob("a"))).history) < 6:
        world.kernel.run(world.kernel.now + 0.2)
    assert not status.limit and not status.notes
    assert status.choices == {"compression": "none", "train.batch_shares": {}}
    world.nodes["node-2"].slowness = 500.0
    world.kernel.run(world.kernel.now + 40.0)
    limit = world.coordinator.ask(ReadJob("a")).limit
    assert limit and (limit.node, limit.activity) == ("node-2", "computes") and limit.seconds > 0.8 * limit.round_s


def test_only_recent_rounds_count_even_if_rounds_are_repeated():
    loads = RecentLoads()
    for closed_round, total_s in [(1, 90), (2, 180), (3, 181), (3, 500), (4, 182), (5, 183)]:
        loads.record("pi", closed_round, NodeLoad(total_s, 10 * closed_round))
    assert loads.per_round(["pi", "silent"]) == (2, {"pi": NodeLoad(1.0, 10.0)})
    loads.record("pi", 1, NodeLoad(184, 60))
    assert loads.per_round(["pi"]) == (0, {"pi": NodeLoad(184.0, 60.0)})


@pytest.mark.parametrize(
    ("odd_node", "note", "chosen"),
    [(THIN, "`compression: none` keeps", "is compressed ("), (SLOW, "`train.batch_shares: {}` keeps", "usual size")],
    ids=["thin", "slow"],
)
def test_the_commands_say_what_was_chosen(
    odd_node: TierModel,
    note: str,
    chosen: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
):
    world = fleet_with(odd_node)
    monkeypatch.setattr(Session, "client", lambda self, watching=False: nullcontext(world.coordinator))
    (file := tmp_path / "a.yaml").write_text(yaml.safe_dump(JOB))

    def printed(*arguments: str) -> str:
        return " ".join(" ".join(run(capsys, *arguments)[1:]).split())

    planned = printed("plan", str(file))
    assert note in printed("submit", str(file))
    world.run("a", 600.0)
    for text in (planned, printed("job", "status", "a")):
        assert note in text and "odd limits each round" in text and chosen in text
    # A loop takes this file for its own jobs, which may run on other nodes.
    status = world.coordinator.ask(ReadJob("a"))
    assert not status.spec.get("compression") and "batch_shares" not in status.spec["train"]
    assert status.plan and status.plan.error == pytest.approx(0, abs=0.3)


@pytest.mark.parametrize("method", ["fedavg", "fog", "gossip"])
def test_the_choices_of_a_result_repeat_it_on_other_links(
    method: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    unequal, nodes, file = (tmp_path / f"{name}.yaml" for name in ("links", "nodes", "job"))
    tiers = {
        "edge": {"link": {"up_bytes_s": 2e4, "down_bytes_s": 2e4, "latency_s": 0.01}},
        "thing": {"node": {"flops": 1e7}},
    }
    unequal.write_text(
        yaml.safe_dump({"link": {"up_bytes_s": 1e7, "down_bytes_s": 1e7, "latency_s": 0.001}, "tiers": tiers})
    )
    nodes.write_text(yaml.safe_dump({"groups": [{"tier": "fog", "per_site": 2}, {"tier": "edge"}, {"tier": "thing"}]}))
    job = {**JOB, "method": {"name": method}, "nodes": {"select": {"tier": ["thing", "edge", "fog"]}}}
    file.write_text(yaml.safe_dump(job))

    def result(links: Path | str, changes: dict[str, Any] | None = None) -> foglearn.Result:
        return foglearn.simulate(job, changes=changes, links=links, topology=nodes, progress=False).result()

    chosen, exact = result(unequal), result("lan")
    assert len(chosen.notes) == 2 and chosen.digest != exact.digest
    assert result(unequal, exact.choices).digest == exact.digest
    record = chosen.save(tmp_path).with_suffix(".json")
    options = ["--topology", str(nodes), "--links", "lan", "--out", str(tmp_path / "again"), "--set", f"@{record}"]
    code, _, errors = run(capsys, "sim", str(file), *options)
    assert code == 0 and "warning" not in errors
    assert json.loads((tmp_path / "again" / "a.json").read_text())["digest"] == chosen.digest


@pytest.mark.parametrize("content", [None, "rounds: 3", "[]", '{"status": {}}', '{"status": {"choices": 1}}'])
def test_a_file_without_choices_is_refused(content: str | None, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (file := tmp_path / "a.yaml").write_text(yaml.safe_dump(JOB))
    if content is not None:
        (tmp_path / "a.json").write_text(content)
    code, _, errors = run(capsys, "validate", str(file), "--set", f"@{tmp_path / 'a.json'}")
    assert code and "expected the JOB.json of `fogctl job result`" in " ".join(errors.split())
