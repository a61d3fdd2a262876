"""Planning of trees: which nodes head clusters, and which cluster each node belongs to."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_common.wire.api.states import ONLINE
from fog_common.wire.control.messages import Profile
from fog_coordinator.placement import tree
from fog_coordinator.state.nodes.node import Node
from fog_learning.job.sections import Layer, Topology
from fog_learning.validation.job_reader import job_from

FOG = {"method": {"name": "fog"}, "nodes": {"select": {"tier": ["thing"]}}}


def node(name: str, tier: str, site: str, **profile: Any) -> Node:
    return Node(name, Profile(tier=tier, site=site, **profile), state=ONLINE)


def planned(topology: Topology, roster: list[str], *nodes: Node, root: str = "cloud-1") -> dict[str, str]:
    """node or head -> its head ('' is the root); heads are named node/layer."""
    known = {each.node: each for each in nodes}
    found = tree.plan_tree(topology, roster, known, known.keys() - {root}, root)
    names = [f"{head.node}/{head.layer}" for head in found.heads] + [""]
    return {
        **{slot: names[head] for slot, head in zip(roster, found.parents, strict=True)},
        **{name: names[head.parent] for name, head in zip(names, found.heads, strict=False)},
    }


CLOUD = node("cloud-1", "cloud", "cloud")
THINGS = [node(f"t{i}", "thing", f"hall-{i % 2 + 1}") for i in range(4)]
NAMES = [each.node for each in THINGS]


# -- derived from what the nodes announce ----------------------------------------------------


def test_a_flat_fleet_of_one_site_is_a_star():
    things = [node(f"t{i}", "edge", "home") for i in range(3)]
    assert planned(Topology(), ["t0", "t1", "t2"], CLOUD, *things) == {"t0": "", "t1": "", "t2": ""}


def test_sites_without_higher_tiers_meet_at_their_best_connected_member():
    things = [node(f"t{i}", "edge", f"hall-{i % 2 + 1}", bandwidth_bytes_s=float(i)) for i in range(4)]
    found = planned(Topology(), NAMES, CLOUD, *things)
    assert found == {"t0": "t2/1", "t2": "t2/1", "t1": "t3/1", "t3": "t3/1", "t2/1": "", "t3/1": ""}


def test_every_tier_above_the_data_is_a_layer():
    edges = [node("e1", "edge", "hall-1"), node("e2", "edge", "hall-2")]
    found = planned(Topology(), NAMES, CLOUD, *THINGS, *edges, node("f1", "fog", "campus"))
    assert found == {"t0": "e1/1", "t2": "e1/1", "t1": "e2/1", "t3": "e2/1", "e1/1": "f1/2", "e2/1": "f1/2", "f1/2": ""}


def test_a_member_alone_needs_no_head():
    found = planned(
        Topology(), ["t0", "t1", "t2"], CLOUD, *THINGS, node("e1", "edge", "hall-1"), node("e2", "edge", "hall-2")
    )
    assert found == {"t0": "e1/1", "t2": "e1/1", "t1": "", "e1/1": ""}


def test_a_site_without_an_edge_node_is_headed_from_elsewhere_and_stays_one_cluster():
    known = {each.node: each for each in [CLOUD, *THINGS, node("e1", "edge", "hall-1")]}
    found = tree.plan_tree(Topology(), NAMES, known, known.keys() - {"cloud-1"}, "cloud-1")
    assert [head.node for head in found.heads] == ["e1", "e1"]
    assert found.parents == [0, 1, 0, 1]


def test_heads_of_a_site_share_its_members():
    things = [node(f"t{i}", "thing", "hall") for i in range(5)]
    edges = [node("e1", "edge", "hall", rtt_s=0.5), node("e2", "edge", "hall", rtt_s=0.1)]
    found = planned(Topology(), [each.node for each in things], CLOUD, *things, *edges)
    assert [found[f"t{i}"] for i in range(5)] == ["e2/1", "e2/1", "e2/1", "e1/1", "e1/1"]


# -- as the job says -------------------------------------------------------------------------


def test_a_layer_with_a_size_forms_clusters_of_that_size():
    things = [node(f"t{i}", "edge", "home", memory_bytes=i) for i in range(6)]
    found = planned(Topology(layers=[Layer(size=3)]), [each.node for each in things], CLOUD, *things)
    assert found == {
        **dict.fromkeys(("t0", "t1", "t2"), "t2/1"),
        **dict.fromkeys(("t3", "t4", "t5"), "t5/1"),
        "t2/1": "",
        "t5/1": "",
    }


def limited(topology: Topology, **limits: int) -> tree.Tree:
    """Two halls without a node that heads their clusters, and e1 elsewhere."""
    known = {each.node: each for each in [CLOUD, *THINGS, node("e1", "edge", "gate")]}
    return tree.plan_tree(topology, NAMES, known, ["e1"], "cloud-1", limits)


def test_a_node_heads_as_many_clusters_as_it_has_room_for():
    assert [head.node for head in limited(Topology()).heads] == ["e1", "e1"]
    one = limited(Topology(), e1=1)
    assert [head.node for head in one.heads] == ["e1"]
    assert one.parents == [0, tree.ROOT, 0, tree.ROOT] and one.shortage is None
    assert limited(Topology(), e1=2).parents == [0, 1, 0, 1]


def test_a_layer_that_is_asked_for_needs_room_for_all_of_its_heads():
    asked = Topology(layers=[Layer(on="edge", size=2)])
    assert limited(asked, e1=2).shortage is None
    lacking = limited(asked, e1=1).shortage
    assert lacking is not None and (lacking.head_tier, lacking.text) == (
        "edge",
        "layers[0]: 1 of 2 clusters have a head that has room",
    )


def test_no_layers_is_a_star_whatever_the_nodes_announce():
    found = planned(Topology(layers=[]), NAMES, CLOUD, *THINGS, node("e1", "edge", "hall-1"))
    assert found == dict.fromkeys(NAMES, "")


def test_named_parents_may_form_a_tree_of_any_depth():
    parents = {"t0": "e1", "t1": "e1", "e1": "f1", "t2": "f1", "f1": "cloud-1", "spare": "unused"}
    found = planned(
        Topology(parents=parents), NAMES, CLOUD, *THINGS, node("e1", "edge", "hall-1"), node("f1", "fog", "campus")
    )
    assert found == {"t0": "e1/1", "t1": "e1/1", "t2": "f1/2", "t3": "", "e1/1": "f1/2", "f1/2": ""}
    assert (
        tree.named_root(Topology(parents=parents), {"cloud-1": CLOUD, "f1": THINGS[0]}) == ""
    )  # two tops: it is not said
    assert tree.named_root(Topology(parents={"t0": "cloud-1"}), {"cloud-1": CLOUD}) == "cloud-1"


def test_a_data_node_that_is_a_parent_is_in_its_own_cluster():
    found = planned(Topology(parents={"t0": "t1", "t2": "t1"}), NAMES, CLOUD, *THINGS)
    assert found == {"t0": "t1/1", "t1": "t1/1", "t2": "t1/1", "t3": "", "t1/1": ""}


@pytest.mark.parametrize(
    ("topology", "expected"),
    [
        ({"parents": {"a": "b", "b": "c", "c": "a"}}, "topology.parents: a -> b -> c -> a is a cycle"),
        ({"parents": {"a": "b"}, "layers": []}, "topology: `parents` names every inner node"),
        ({"layers": [{"on": "moon"}]}, "topology.layers[0].on"),
        ({"layers": [{"size": 1}]}, "topology.layers[0].size"),
    ],
)
def test_impossible_trees_are_refused(topology: dict[str, Any], expected: str):
    with pytest.raises(ConfigError) as refused:
        job_from({"name": "x", "method": {"name": "fog"}, "model": {"name": "mlp"}, "topology": topology})
    assert expected in str(refused.value)


def test_a_method_without_inner_nodes_refuses_a_topology():
    with pytest.raises(ConfigError, match="topology: method fedavg does not read this section"):
        job_from({"name": "x", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "topology": {"layers": []}})
