"""Tests of average consensus: graphs, mixing weights, and the iterations of one epoch."""

from __future__ import annotations

import math
import random
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_common.runtime.machine import Handle, OpCompleted, RunOp, Send
from fog_learning.protocols.consensus.graphs import (
    Graph,
    components,
    edges_of,
    full_graph,
    geometric_graph,
    graph_from_edges,
    iterations_needed,
    make_graph,
    metropolis_weights,
    multi_site_graph,
    remove_edges,
    ring_graph,
    second_eigenvalue,
    small_world_graph,
)
from fog_learning.protocols.consensus.member import ConsensusShare, ConsensusState, Epoch
from support.few import example_count
from support.mixing import error_bound, mixing_matrix

pytestmark = pytest.mark.thorough

# -- graphs and weights ----------------------------------------------------------------------

graphs = st.builds(
    make_graph,
    st.sampled_from(["full", "ring", "geometric", "small_world"]),
    st.integers(1, 25),
    st.integers(0, 50),
    st.floats(0.05, 1.0),
    st.integers(2, 6),
    st.floats(0.0, 1.0),
)


def matrix(graph: Graph) -> np.ndarray[Any, Any]:
    w = np.zeros((len(graph), len(graph)))
    for i, row in enumerate(metropolis_weights(graph)):
        for j, value in row.items():
            w[i, j] = value
    return w


@given(graphs)
def test_every_kind_of_graph_is_connected_and_undirected(graph: Graph):
    assert len(components(graph)) == 1
    assert all(i in graph[j] and i != j for i, row in enumerate(graph) for j in row)


def test_the_same_arguments_make_the_same_graph_and_another_seed_another():
    assert geometric_graph(20, 0.3, 4) == geometric_graph(20, 0.3, 4) != geometric_graph(20, 0.3, 5)
    assert small_world_graph(20, 4, 0.5, 1) == small_world_graph(20, 4, 0.5, 1) != small_world_graph(20, 4, 0.5, 2)


def test_small_graphs_have_the_expected_neighbours():
    assert full_graph(3) == ((1, 2), (0, 2), (0, 1))
    assert ring_graph(2) == ((1,), (0,))
    assert ring_graph(4) == ((1, 3), (0, 2), (1, 3), (0, 2))
    assert small_world_graph(6, 2, 0.0, 0) == ring_graph(6)
    assert full_graph(1) == ring_graph(1) == ((),)


def test_a_graph_over_sites_has_its_kind_in_each_site_and_one_link_between_neighbouring_sites():
    sites = ["b", "a", "b", "c", "a", "a", "b"]
    graph = multi_site_graph(sites, full_graph)
    inside = {(a, b) for a, b in edges_of(graph) if sites[a] == sites[b]}
    across = edges_of(graph) - inside
    assert inside == {(0, 2), (0, 6), (2, 6), (1, 4), (1, 5), (4, 5)}
    assert sorted(tuple(sorted((sites[a], sites[b]))) for a, b in across) == [("a", "b"), ("a", "c"), ("b", "c")]
    assert len(components(graph)) == 1


@pytest.mark.parametrize("n", range(1, 9))
def test_a_graph_over_one_site_is_the_plain_one_and_over_two_has_one_link_more_than_its_parts(n: int):
    assert multi_site_graph(["here"] * n, ring_graph) == ring_graph(n)
    two = multi_site_graph(["east", "west"] * n, ring_graph)
    assert len(edges_of(two)) == 2 * len(edges_of(ring_graph(n))) + 1
    assert len(components(two)) == 1


def test_an_edge_to_a_missing_node_is_refused():
    with pytest.raises(ValueError, match="no edge"):
        graph_from_edges(2, {(0, 2)})


@given(graphs)
def test_metropolis_weights_are_symmetric_and_keep_the_sum(graph: Graph):
    w = matrix(graph)
    assert np.allclose(w, w.T, atol=0)
    assert np.allclose(w.sum(0), 1, atol=1e-12)
    assert (np.diag(w) > 0).all()


@given(graphs, st.integers(0, 1000))
def test_with_masses_an_iteration_keeps_the_weighted_sum(graph: Graph, seed: int):
    masses = np.random.default_rng(seed).uniform(0.1, 100, len(graph))
    w = np.zeros((len(graph), len(graph)))
    for i, row in enumerate(metropolis_weights(graph, list(masses))):
        for j, weight in row.items():
            w[i, j] = weight
    assert np.allclose(masses @ w, masses, rtol=1e-12)
    assert np.allclose(w.sum(1), 1, atol=1e-12)
    assert (np.diag(w) > 0).all()
    if len(edges_of(graph)) == len(graph) * (len(graph) - 1) / 2:
        assert np.allclose(w, masses / masses.sum())  # full: the mean, at once


@given(graphs)
@settings(deadline=None)
def test_the_second_eigenvalue_is_that_of_numpy(graph: Graph):
    values = np.sort(np.abs(np.linalg.eigvalsh(matrix(graph))))
    expected = values[-2] if len(values) > 1 else 0.0
    assert second_eigenvalue(metropolis_weights(graph)) == pytest.approx(expected, abs=1e-5)


@given(graphs, st.integers(0, 30), st.integers(0, 1000))
@settings(deadline=None)
def test_the_error_after_finitely_many_iterations_stays_below_the_bound(graph: Graph, turns: int, seed: int):
    rng = np.random.default_rng(seed)
    n = len(graph)
    w, examples = rng.normal(size=(n, 5)), rng.integers(1, 200, n).astype(float)
    mean = examples @ w / examples.sum()
    power = np.array(mixing_matrix(metropolis_weights(graph), turns))
    y, m = power @ (examples[:, None] * w), power @ examples
    true = np.linalg.norm(y / m[:, None] - mean, axis=1)
    spread = math.sqrt(float((examples**2 * ((w - mean) ** 2).sum(1)).sum()))
    value = second_eigenvalue(metropolis_weights(graph))
    for i in range(n):
        assert true[i] <= error_bound(value, turns, spread, m[i]) * (1 + 1e-6) + 1e-9


def test_iterations_needed_follows_from_eigenvalue_and_tolerance():
    assert iterations_needed(0.5, 0.1) == 4
    assert iterations_needed(0.0, 1e-6) == 1
    with pytest.raises(ValueError, match="not connected"):
        iterations_needed(1.0, 0.1)


# -- one epoch, sans-IO ----------------------------------------------------------------------


class Cluster:
    """Members that mix plain floats; every share and every op is an action, drawn at random."""

    def __init__(self, inputs: dict[str, tuple[float, float]], seed: int) -> None:
        self.inputs, self.random = inputs, random.Random(seed)
        self.members = {name: ConsensusState() for name in inputs}
        self.values: dict[tuple[str, str], float] = {}
        self.actions: list[tuple[str, str, Any]] = []
        self.made = 0

    def begin(self, epoch: Epoch, graph: Graph, names: list[str], turns: int) -> None:
        rows = metropolis_weights(graph)
        for i, name in enumerate(names):
            self.values[name, "w"] = self.inputs[name][0]
            links = {names[j]: rows[i][j] for j in graph[i]}
            self.take(name, self.members[name].begin_epoch(epoch, links, turns, Handle("w"), self.inputs[name][1]))

    def take(self, name: str, commands: list[Any]) -> None:
        for command in commands:
            if isinstance(command, Send):
                assert isinstance(command.message, ConsensusShare)
                value = self.values[name, command.message.value.name]
                self.made += 1
                self.values[command.to, f"got{self.made}"] = value
                share = ConsensusShare(
                    command.message.epoch, command.message.iteration, Handle(f"got{self.made}"), command.message.mass
                )
                self.actions.append(("share", command.to, (name, share)))
            else:
                self.actions.append(("op", name, command))

    def act(self) -> None:
        kind, name, what = self.actions.pop(
            self.first_op() if self.random.random() < 0.3 else self.random.randrange(len(self.actions))
        )
        if kind == "share":
            if self.random.random() < 0.2:
                self.actions.append((kind, name, what))  # it comes twice
            self.take(name, self.members[name].receive_share(*what))
            return
        self.take(name, self.members[name].on_op_completed(self.compute(name, what)))

    def first_op(self) -> int:
        return next((i for i, action in enumerate(self.actions) if action[0] == "op"), 0)

    def compute(self, name: str, run: RunOp) -> OpCompleted:
        get = {key: self.values[name, ref.name] for key, ref in run.refs.items() if isinstance(ref, Handle)}
        if run.op == "pair":
            value = get["weights"] * float(run.numbers["n"])
        else:
            value = get["value"] + sum(
                float(run.numbers[f"w{i}"]) * (get[f"from{i}"] - get["sent"]) for i in range(len(run.refs) - 2)
            )
        self.made += 1
        value_ref, sent_ref = run.into.get("value", Handle(f"v{self.made}")), Handle(f"s{self.made}")
        self.values[name, value_ref.name] = self.values[name, sent_ref.name] = value
        return OpCompleted(run.tag, {"value": value_ref, "sent": sent_ref}, {"change": 0.0})

    def estimate(self, name: str) -> float:
        member = self.members[name]
        assert member.phase == "settled"
        assert isinstance(member.value, Handle)
        return self.values[name, member.value.name] / member.mass


def exact(inputs: dict[str, tuple[float, float]], names: list[str]) -> float:
    return sum(inputs[name][0] * inputs[name][1] for name in names) / sum(inputs[name][1] for name in names)


inputs_of = st.lists(st.tuples(st.floats(-10, 10), st.integers(1, 500).map(float)), min_size=2, max_size=8).map(
    lambda pairs: {f"t{i}": pair for i, pair in enumerate(pairs)}
)


@given(inputs_of, st.sampled_from(["full", "ring", "geometric", "small_world"]), st.integers(0, 10_000))
@settings(max_examples=example_count(60))
def test_with_enough_iterations_all_members_reach_the_weighted_mean_in_any_order(
    inputs: dict[str, tuple[float, float]], kind: Any, seed: int
):
    graph, names = make_graph(kind, len(inputs), seed), list(inputs)
    cluster = Cluster(inputs, seed)
    cluster.begin((1, 1), graph, names, iterations_needed(second_eigenvalue(metropolis_weights(graph)), 1e-12))
    while cluster.actions:
        cluster.act()
    for name in names:
        assert cluster.estimate(name) == pytest.approx(exact(inputs, names), abs=1e-6)
        assert not cluster.members[name].inbox


@given(inputs_of, st.integers(0, 10_000), st.integers(0, 60))
@settings(max_examples=example_count(60))
def test_a_new_epoch_in_the_middle_begins_from_the_inputs(inputs: dict[str, tuple[float, float]], seed: int, when: int):
    cluster, names = Cluster(inputs, seed), list(inputs)
    cluster.begin((1, 1), full_graph(len(names)), names, 40)
    for _ in range(when):
        if cluster.actions:
            cluster.act()
    rest = names[1:]  # the first one left; its shares are still on their way
    cluster.begin((1, 2), full_graph(len(rest)), rest, 60)
    while cluster.actions:
        cluster.act()
    for name in rest:
        assert cluster.estimate(name) == pytest.approx(exact(inputs, rest), abs=1e-6)


def test_few_iterations_match_the_power_of_the_mixing_matrix():
    inputs = {f"t{i}": (float(i * i), 1.0) for i in range(5)}
    cluster, graph, names = Cluster(inputs, 1), ring_graph(5), list(inputs)
    cluster.begin((1,), graph, names, 3)
    while cluster.actions:
        cluster.act()
    power = mixing_matrix(metropolis_weights(graph), 3)
    for i, name in enumerate(names):
        assert cluster.estimate(name) == pytest.approx(
            sum(power[i][j] * inputs[other][0] for j, other in enumerate(names)), abs=1e-12
        )


def test_an_older_epoch_is_refused_and_a_share_of_a_newer_one_kept():
    member = ConsensusState()
    member.receive_share("b", ConsensusShare((2,), 0, Handle("x"), 1.0))
    assert member.begin_epoch((1,), {"b": 0.5}, 1, Handle("w"), 1.0)
    assert member.begin_epoch((1,), {"b": 0.5}, 1, Handle("w"), 1.0) == []
    assert member.begin_epoch((2,), {"b": 0.5}, 1, Handle("w"), 1.0)
    member.on_op_completed(OpCompleted(("paired", 2), {"value": Handle("y"), "sent": Handle("s")}))
    assert member.phase == "mixing"  # the share that came early was enough
    assert member.missing_neighbours() == ()


def test_a_member_names_missing_neighbours_and_continues_when_the_epoch_is_extended():
    member = ConsensusState()
    member.begin_epoch((1,), {"b": 0.5, "c": 0.25}, 1, Handle("w"), 2.0)
    member.on_op_completed(OpCompleted(("paired", 1), {"value": Handle("y"), "sent": Handle("s")}))
    member.receive_share("b", ConsensusShare((1,), 0, Handle("x"), 1.0))
    assert member.missing_neighbours() == ("c",)
    member.receive_share("c", ConsensusShare((1,), 0, Handle("x2"), 3.0))
    member.on_op_completed(OpCompleted(("mixed", 0, 1), {"value": Handle("y"), "sent": Handle("s2")}, {"change": 1.0}))
    assert member.phase == "settled"
    assert member.mass == pytest.approx(2.0 + 0.5 * (1.0 - 2.0) + 0.25 * (3.0 - 2.0))
    assert [command.to for command in member.extend(2) if isinstance(command, Send)] == ["b", "c"]
    assert member.phase == "waiting"


@pytest.mark.parametrize("early", [False, True])
def test_a_share_that_weighs_more_than_any_member_is_ignored(early: bool):
    member, heavy = ConsensusState(), ConsensusShare((1,), 0, Handle("x"), 4.0)
    if early:
        member.receive_share("b", heavy)
    member.begin_epoch((1,), {"b": 0.5}, 1, Handle("w"), 2.0, max_examples=3.0)
    member.on_op_completed(OpCompleted(("paired", 1), {"value": Handle("y"), "sent": Handle("s")}))
    if not early:
        member.receive_share("b", heavy)
    assert member.missing_neighbours() == ("b",)
    member.receive_share("b", ConsensusShare((1,), 0, Handle("x"), 3.0))
    assert member.phase == "mixing"


def test_edges_of_is_the_inverse_of_graph_from_edges():
    assert edges_of(graph_from_edges(4, {(0, 1), (2, 3)})) == {(0, 1), (2, 3)}
    assert components(graph_from_edges(4, {(1, 2)})) == [(1, 2), (0,), (3,)]


def test_a_graph_without_broken_links_is_held_together_by_those_that_are_left():
    assert edges_of(remove_edges(ring_graph(5), {(0, 1)})) == edges_of(ring_graph(5)) - {(0, 1)}
    repaired = remove_edges(ring_graph(5), {(0, 1), (2, 3)})  # in two parts, but others reach each other
    assert components(repaired) == [(0, 1, 2, 3, 4)]
    assert not {(0, 1), (2, 3)} & edges_of(repaired)
    assert components(remove_edges(full_graph(3), {(0, 2), (1, 2)})) == [(0, 1), (2,)]
