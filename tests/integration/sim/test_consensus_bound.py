"""The bound on a round's consensus error, and `consensus.turns: auto`."""

import pytest

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Handle
from fog_common.wire.control.slots import Slots
from fog_lab.papers.fog.error import RingFleet
from fog_learning.protocols.tree.messages import CONSENSUS_BOUND, ClusterResult, MemberInput
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local


def history(method=None, sections=None, **consensus):
    keys = {"name": "fog", "mode": "d2d", "local_steps": 2, "consensus": {"graph": "ring", **consensus}} | (
        method or {}
    )
    spec = {"name": "a", "method": keys, "model": {"name": "mlp", "hidden": [8]}, "train": {"rounds": 2}} | (
        sections or {}
    )
    return [record.numbers for record in run_local(job_from(spec), 8).history]


def test_the_bounds_of_the_members_add_to_the_clusters_own_by_their_weights():
    numbers = [
        {"consensus_error": 1.0, CONSENSUS_BOUND: 4.0},
        {"consensus_error": 2.0, CONSENSUS_BOUND: 2.0},
        {CONSENSUS_BOUND: -5.0},
    ]
    inputs = [
        MemberInput(Slots.of(slot), examples, each)
        for slot, (examples, each) in enumerate(zip((10, 10, 20), numbers, strict=True))
    ]
    assert ClusterResult.from_inputs(Handle("w"), inputs, 0.25, 0.25).metrics == {
        "consensus_error": 2.0,
        CONSENSUS_BOUND: 1.75,
    }


@pytest.mark.parametrize(
    ("turns", "uplink"), [(1, "sample"), (1, "diversity"), ("auto", "sample"), ("auto", "diversity"), (24, "sample")]
)
def test_the_bound_is_above_the_true_error_of_two_layers(turns, uplink):
    ratios = RingFleet(clusters=3, members=4, rounds=2).simulate(turns, "shards", uplink, seed=0).ratios
    assert all(1 <= ratio < 100 for ratio in ratios)


def test_automatic_turns_follow_the_tolerance_and_keep_to_max_error():
    loose, tight = (history(turns="auto", tolerance=each)[0][CONSENSUS_BOUND] for each in (0.5, 0.005))
    assert tight < loose / 20
    assert all(each["consensus_error"] <= 1e-3 for each in history(turns="auto", max_error=1e-3))
    assert history(turns="auto", tolerance=1e-30)[0][CONSENSUS_BOUND] < 1e-4
    assert history({"deep": ["fc1"], "deep_every": 2}, turns="auto")[0][CONSENSUS_BOUND] > 0


def test_the_bound_sums_the_rounds_of_a_period_and_reaches_an_asynchronous_root():
    tree = {"topology": {"layers": [{"size": 4}]}}
    once = history(sections=tree, turns=1)[0][CONSENSUS_BOUND]
    assert history({"period": 3}, tree, turns=1)[0][CONSENSUS_BOUND] > 2 * once
    halved = history(sections=tree | {"rounds": {"mode": "async", "buffer": 2, "server_lr": 0.5}}, turns=1)[0][
        CONSENSUS_BOUND
    ]
    assert halved == pytest.approx(once / 2)


def test_gossip_refuses_automatic_turns():
    with pytest.raises(ConfigError, match="gossip has no head"):
        job_from({"name": "a", "method": {"name": "gossip", "consensus": {"turns": "auto"}}, "model": {"name": "mlp"}})
