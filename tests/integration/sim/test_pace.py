"""A job without keys gets a codec on a thin link and smaller batches on a slow node, and stays exact elsewhere."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from fog_coordinator.state.jobs.job import JobNote
from fog_learning.features.batch_shares import min_batch_share
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.links import PRESETS, Fleet, LinkModel, NodeModel, TierModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation

FAST = LinkModel(up_bytes_s=3e6, down_bytes_s=4e6, latency_s=0.004)
THIN = TierModel(link=LinkModel(up_bytes_s=5e4, down_bytes_s=5e4, latency_s=0.04))
SLOW = TierModel(node=NodeModel(flops=2e7))
NODES = [NodeSpec("pi-1", "fog", "home"), NodeSpec("pi-2", "fog", "home")]
NODES += [NodeSpec("pi-thin", "edge", "home"), NodeSpec("pi-slow", "thing", "home")]
JOB = {
    "name": "j",
    "method": {"name": "fedavg"},
    "model": {"name": "mlp", "hidden": [384]},
    "data": {"name": "digits"},
    "train": {"rounds": 3},
    "nodes": {"select": {"tier": ["thing", "edge", "fog"]}},
}
EXACT = {"compression": "none", "train": {"rounds": 3, "batch_shares": {}}}
METHODS = {
    "star": {},
    "tree": {"method": {"name": "fog"}, "topology": "auto"},
    "gossip": {"method": {"name": "gossip"}},
}


def world_of(**tiers):
    return Simulation(NODES, Fleet(link=FAST, tiers=tiers), torch_backend)


def run(world, **changes):
    name = world.submit(JOB | changes)
    status = world.run(name, 3000.0)
    assert status["state"] == "finished", status["line"]
    return world.coordinator.core.job_table[name]


def seconds_of(entry):
    return entry.history.rounds_after(0)[-1].record.closed_at


@pytest.mark.parametrize("changes", METHODS.values(), ids=METHODS)
def test_an_unequal_fleet_is_fast_without_a_key(changes):
    paced, exact = (run(world_of(edge=THIN, thing=SLOW), **changes, **keys) for keys in ({}, EXACT))
    assert paced.job.pace.keys == ("compression", "train.batch_shares")
    assert list(paced.file.train.batch_shares) == ["pi-slow"]
    assert (exact.job.pace.keys, exact.file.compression) == ((), None)
    assert seconds_of(paced) < seconds_of(exact) / 2.5


@pytest.mark.parametrize("links", ["lan", "wifi"])
def test_an_equal_fleet_on_fast_links_stays_exact(links):
    default, exact = (run(Simulation(NODES, PRESETS[links], torch_backend), **keys) for keys in ({}, EXACT))
    assert default.job.digest == exact.job.digest


@pytest.mark.parametrize(("rounds", "share"), [(19, 1 / 4), (20, 1 / 8)])
def test_a_short_job_keeps_larger_batches(rounds, share):
    assert min_batch_share(job_from(JOB | {"train": {"rounds": rounds, "lr": 0.1}})) == share


def test_a_slow_node_keeps_its_batches_while_a_thin_link_sets_the_pace():
    assert run(world_of(edge=THIN, thing=SLOW), compression="none").job.pace.keys == ()


@pytest.mark.parametrize(
    ("limit", "reason"),
    [({"memory_free_bytes": 258_000_000}, "MB of memory"), ({"disk_free_bytes": 10_000_000}, "MB of disk")],
)
def test_a_job_that_fits_only_without_a_codec_runs_without_one(limit, reason):
    world = world_of(edge=THIN)
    node = world.nodes["pi-1"]
    node.profile = replace(node.profile, **limit)
    entry = run(world, model={"name": "mlp", "hidden": [3000]}, train={"rounds": 1})
    assert (entry.file.compression, entry.job.pace.thin_node) == (None, "pi-thin")
    assert "pi-1" in entry.job.pace.no_codec_reason and reason in entry.job.pace.no_codec_reason


def test_a_node_whose_update_fills_its_link_for_long_still_counts():
    crawling = TierModel(link=LinkModel(up_bytes_s=4e3, down_bytes_s=4e3, latency_s=0.04))
    entry = run(world_of(edge=crawling), **EXACT)
    assert [each.record.updates for each in entry.history.rounds_after(0)] == [4, 4, 4]


def test_a_share_for_a_node_that_the_fleet_lacks_is_refused():
    world = world_of()
    status = world.run(world.submit(JOB | {"train": {"batch_shares": {"pi-solw": 0.5}}}), 100.0)
    assert status["state"] == "failed" and "no node pi-solw" in status["line"]


def test_a_setting_that_rules_out_a_codec_is_named():
    entry = run(world_of(edge=THIN), privacy={"secure_aggregation": True})
    assert entry.file.compression is None and "secure_aggregation" in entry.job.pace.no_codec_reason


@pytest.mark.parametrize(
    "changes",
    [{}, {"method": {"name": "ditto"}, "evaluation": {"where": "federated"}}],
    ids=["fedavg", "personalised"],
)
def test_a_link_that_turns_thin_gets_a_codec(changes):
    world = world_of()
    name = world.submit(JOB | changes | {"train": {"rounds": 25}})
    entry = world.coordinator.core.job_table[name]
    world.kernel.run(100.0, lambda: entry.history.newest_round >= 3)
    entry.job.notes.append(JobNote("an earlier note", ["pi-1"]))
    world.inject(Schedule([Fault(0.0, "slow", "pi-2", 3000.0)]))
    status = world.run(name, 3000.0)
    assert (status["state"], entry.job.pace.keys) == ("finished", ("compression",)), status["line"]
    earlier, late = status["notes"]
    assert earlier == "pi-1: an earlier note" and late.startswith("pi-2: its link has become slow")
    records = [each.record for each in entry.history.rounds_after(0)]
    assert [record.round for record in records] == list(range(1, 26))
    assert all(record.updates == 4 for record in records)
    seconds = [after.closed_at - before.closed_at for before, after in pairwise(records)]
    assert seconds[-3] < seconds[4] / 4
    assert entry.job.metrics["accuracy"] > 0.85
