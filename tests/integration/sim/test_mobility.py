"""Nodes that move: traces, contacts, and consensus and offloading over the links that exist."""

from pathlib import Path

import pytest

from fog_common.errors import ConfigError
from fog_learning.protocols.consensus.graphs import contact_graph, edges_of
from fog_learning.protocols.offload.movement.costs import flows_by_pair
from fog_sim.costs import torch_backend
from fog_sim.links import fleet
from fog_sim.mobility import contact_duration_s
from fog_sim.position_traces import load_tracks
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins import shares_ops
from support import cli
from support.mobility import TWO_GROUPS, fleet_on_a_line, run_to_finish
from support.shares import shares_backend

HEADER = "time_s,node,x_m,y_m\n"


def test_a_trace_is_sorted_begins_at_zero_and_is_interpolated(tmp_path):
    (trace := tmp_path / "t.csv").write_text(
        "Node;y_m;x_m;time_s;note\r\na;0;10,5;1010;ü\r\n\r\na;2;0,5;1000\r\n", encoding="utf-16"
    )
    track = load_tracks(trace)["a"]
    assert [track.position(at) for at in (0, 5, 99)] == [0.5 + 2j, 5.5 + 1j, 10.5] and track.velocity(99) == 0


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (None, "cannot be read"),
        ("", "no positions"),
        ("t,node,x,y\n", "t.csv:1: expected one column time_s"),
        (f"{HEADER}0,node-1,1\n", "t.csv:2: the values do not match"),
        (f"{HEADER}0,node-1,1,5,2,5\n", "t.csv:2: the values do not match"),
        (f"{HEADER}0,node-1,nan,0\n", "t.csv:2: x_m: expected a number"),
        (f"{HEADER}0,node-1,0,0\n0,node-1,1,0\n", "t.csv:3: 'node-1' is already elsewhere"),
        (f"{HEADER}0,pi-1,0,0\n", "no position of node-1, only of pi-1"),
    ],
)
def test_a_broken_trace_is_refused_with_the_reason(tmp_path, content, text):
    links = tmp_path / "links.yaml"
    links.write_text(
        "cell: {}\nd2d: {up_bytes_s: 1000, down_bytes_s: 1000, latency_s: 0}\nmobility: {range_m: 5, trace: t.csv}"
    )
    if content is not None:
        (tmp_path / "t.csv").write_text(content)
    with pytest.raises(ConfigError, match=text):
        Simulation(1, fleet(str(links)), shares_backend)


def test_a_contact_lasts_until_the_node_leaves_the_circle():
    assert [contact_duration_s(30, drift, 50) for drift in (2, -2, 2j)] == pytest.approx([10, 40, 20])


def test_a_short_contact_is_used_only_where_nothing_else_connects():
    contacts = {
        "a": {"b": 99, "c": 11, "e": 99},
        "b": {"a": 99, "c": 99, "e": 9},
        "c": {"a": 11, "b": 99, "d": 11},
        "d": {"c": 11},
        "e": {"b": 9},
    }
    assert edges_of(contact_graph("abcde", contacts, 10.0, lambda graph: 5.0)) == {(0, 1), (1, 2), (2, 3)}
    assert edges_of(contact_graph("abcde", contacts, 10.0, lambda graph: 0.5)) == {(0, 1), (0, 2), (1, 2), (2, 3)}


def test_a_partitioned_cluster_agrees_within_each_part_and_counts_an_isolated_node(tmp_path):
    world = fleet_on_a_line(tmp_path, TWO_GROUPS | {7: [(0, 5000)]})
    run_to_finish(world, chaos.SIDEWAYS.job | {"nodes": {}, "train": {"rounds": 3}})
    weights = world.shared_backend("chaos").backend.decode(world.coordinator.results["chaos"])
    assert weights == pytest.approx([shares_ops.expected_fedavg_parameter(3, 7), *shares_ops.expected_shares(range(7))])
    assert world.broker.mobility.detour_bytes == 0
    assert [bool(world.nodes[f"node-{number}"].port.local.sent_bytes) for number in range(1, 8)] == [True] * 6 + [False]


def test_gossip_mixes_only_with_those_in_range(tmp_path):
    mixed = []

    def backend(*arguments):
        made, costs = shares_backend(*arguments)
        run = made.run
        made.run = lambda op, task, inputs, numbers: (
            (op == "mix" and task == "peer-2" and mixed.append(sum(name.startswith("from") for name in inputs)))
            or run(op, task, inputs, numbers)
        )
        return made, costs

    run_to_finish(
        fleet_on_a_line(tmp_path, {1: [(0, 0)], 2: [(0, 1)], 3: [(9, 500), (10, 2)]}, backend),
        chaos.RING_JOB | {"train": {"rounds": 10}},
    )
    assert mixed == sorted(mixed) and set(mixed) == {0, 2}


def test_rows_move_only_between_nodes_in_range_and_stay_once_they_have_parted(tmp_path):
    world = fleet_on_a_line(tmp_path, {1: [(0, 0)], 2: [(20, 10), (21, 500)], 3: [(0, 5000)]}, torch_backend)
    world.nodes["node-1"].slowness, world.nodes["node-3"].slowness = 5.0, 0.2
    run_to_finish(
        world, chaos.MOVING_ROWS_JOB | {"method": chaos.MOVING_ROWS_JOB["method"] | {"movement": {"discard": 100}}}
    )
    rounds = world.coordinator.core.job_table["chaos"].history.rounds_after(0)
    assert {tuple(sorted(pair)) for each in rounds for pair in flows_by_pair(each.record.numbers)} == {(0, 1)}
    assert (late := [each for each in rounds if each.received_at > 26]) and not any(
        flows_by_pair(each.record.numbers) for each in late
    )


def test_a_tree_chosen_for_bytes_avoids_the_detours_of_a_fixed_one(capsys):
    def detour(*options):
        example = Path(__file__).parents[3] / "examples" / "fog-auto.yaml"
        return cli.data_of(
            cli.run(capsys, "sim", str(example), "--links", "mobile", "--set", "train.rounds=2", "--json", *options)[1]
        )["detour_bytes"]

    assert detour() == 0
    assert detour("--set", "topology={layers: [{size: 2}]}", "--set", "placement=null") > 100_000
