"""Which part of a job's placement table each node gets, and what a change of the table costs."""

from __future__ import annotations

import itertools
import random
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import Peer
from fog_common.runtime.placement_table import PlacementTable
from fog_common.transfer.messages import Address
from fog_common.wire.control.messages import Desired, Placement, encode
from fog_coordinator.fleet.table_excerpts import TableExcerpts
from fog_coordinator.fleet.table_visibility import TableVisibility
from fog_coordinator.state.effects import SendToNode
from fog_learning.core.registry import method_of
from fog_learning.validation.job_reader import job_from
from support.few import tiered_cases
from support.stand_ins import SPEC, CoordinatorWorld, FakeNode


def row(task: str, node: str, slot: int = -1, parent: str = "", layer: int = 0) -> Peer:
    return Peer(task, task.split("-", maxsplit=1)[0], slot, node, "home", "edge", 1, 1, parent, layer)


STAR = Placement(
    "j",
    1,
    "server",
    (row("server", "cloud"), *(row(f"trainer-{n}", f"pi-{n}", n, "server") for n in range(6))),
    {"server": "pi-0"},
)
HEADS = tuple(row(f"aggregator-{n}", f"gw-{n}", parent="server", layer=1) for n in range(3))
TREE = replace(
    STAR,
    tasks=(STAR.tasks[0], *HEADS, *(replace(peer, parent=f"aggregator-{peer.slot // 2}") for peer in STAR.tasks[1:])),
)
RING = Placement("j", 1, "observer", (row("observer", "cloud"), *(row(f"peer-{n}", f"pi-{n}", n) for n in range(6))))


def excerpts_of(table: Placement, method: str, before: TableExcerpts | None = None, **sections: Any) -> TableExcerpts:
    file = job_from({**SPEC, "method": {"name": method}, **sections}, "test")
    return TableExcerpts(table, TableVisibility(table, file, method_of(file), witnesses=0), None, before)


def known(tables: TableExcerpts, node: str) -> set[str]:
    return {peer.task for peer in tables.excerpt_for(node).placement.tasks}


def test_a_trainer_knows_itself_the_server_and_the_number_of_slots():
    tables = excerpts_of(STAR, "fedavg")
    assert known(tables, "pi-3") == {"server", "trainer-3"}
    assert tables.excerpt_for("pi-3").placement.slots == 6
    assert tables.excerpt_for("cloud").placement.tasks == tables.excerpt_for("pi-0").placement.tasks == STAR.tasks, (
        "the root and its replica holder"
    )
    assert known(tables, "a-successor") == {"server"}


def test_a_task_of_a_tree_knows_its_clusters_and_its_replica_holder():
    tables = excerpts_of(replace(TREE, buddies={"aggregator-1": "pi-5"}), "fog")
    assert known(tables, "pi-2") == {"server", "aggregator-1", "trainer-2", "trainer-3"}
    assert known(tables, "gw-1") == {"server", *(head.task for head in HEADS), "trainer-2", "trainer-3", "trainer-5"}
    assert "aggregator-1" in known(tables, "pi-5")


def test_a_node_knows_all_who_may_get_its_rows():
    tables = excerpts_of(replace(TREE, buddies={"aggregator-2": "pi-5"}), "fog", privacy={"share_samples": True})
    assert known(tables, "pi-2") >= {head.task for head in HEADS}
    assert "pi-5" in tables.excerpt_for("pi-2").placement.places
    assert not tables.excerpt_for("pi-5").placement.partial, "it checks whose rows it may keep"


def test_peers_that_all_talk_to_each_other_share_one_table():
    tables = excerpts_of(RING, "gossip")
    assert tables.excerpt_for("pi-1") is tables.excerpt_for("pi-4")
    assert tables.excerpt_for("pi-1").placement.tasks == RING.tasks


def test_a_new_view_without_a_changed_row_reaches_all_nodes():
    tables = excerpts_of(replace(STAR, view=2), "fedavg", excerpts_of(STAR, "fedavg"))
    assert {tables.excerpt_for(peer.node).placement.view for peer in STAR.tasks} == {2}


def changed(table: Placement, nodes: list[str], rng: random.Random) -> Placement:
    """The next view: a task has left, come back, moved or got another replica holder."""
    peer, view = rng.choice(table.tasks), table.view + 1
    table = replace(table, view=view, fetch={})
    match rng.randrange(6):
        case 0:
            return replace(table, buddies=table.buddies | {peer.task: rng.choice(table.tasks).node})
        case 1:
            new, table = replace(peer, node=rng.choice(nodes), since=view), replace(table, fetch={peer.task: peer.node})
        case _:
            new = replace(peer, incarnation=0) if peer.live else replace(peer, incarnation=view, since=view)
    return replace(table, tasks=tuple(new if other is peer else other for other in table.tasks))


@pytest.mark.parametrize("seed", tiered_cases(range(5), 1, 3))
@pytest.mark.parametrize(
    ("table", "method"), [(STAR, "fedavg"), (TREE, "fog"), (RING, "gossip")], ids=["star", "tree", "ring"]
)
def test_hosts_that_accept_each_others_views_agree_on_the_rows_that_both_have(table: Placement, method: str, seed: int):
    """This holds however late the tables arrive. With their newest tables, all hosts accept each other."""
    rng, nodes, tables = random.Random(seed), [peer.node for peer in table.tasks], None
    sent_tables: dict[tuple[str, int], PlacementTable] = {}
    for _ in range(25):
        tables = excerpts_of(table, method, tables)
        newest = {
            node: PlacementTable(Address(node, "home", "edge", "bulk"), 1, tables.excerpt_for(node).placement)
            for node in nodes
        }
        for node, host_table in newest.items():
            assert host_table.placement.tasks == excerpts_of(table, method).excerpt_for(node).placement.tasks
            assert all(host_table.view_of(other) <= min(host_table.view, newest[other].view) for other in nodes)
            sent_tables[node, host_table.view] = host_table
        table = changed(table, nodes, rng)
    for ((a, _), of_a), ((b, _), of_b) in itertools.combinations(sent_tables.items(), 2):
        if of_a.has_task(b) and of_b.has_task(a) and of_a.view >= of_b.view_of(a) and of_b.view >= of_a.view_of(b):
            assert all(of_a.peers[task] == of_b.peers[task] for task in of_a.peers.keys() & of_b.peers.keys())


def running(nodes: int) -> CoordinatorWorld:
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *(FakeNode(f"pi-{n:03}") for n in range(nodes)))
    world.run(1.0)
    world.effects.clear()
    world.submit()
    world.run(3.0)
    assert len(world.live_tasks()) == nodes + 1
    return world


def sent(world: CoordinatorWorld) -> list[int]:
    """Bytes of each Desired since the last call."""
    effects, world.effects = world.effects, []
    return [
        len(encode(effect.message))
        for effect in effects
        if isinstance(effect, SendToNode) and isinstance(effect.message, Desired)
    ]


@pytest.mark.thorough
def test_a_submit_costs_the_same_for_each_node_and_a_change_the_same_in_any_fleet():
    submit, change = {}, {}
    for nodes in (25, 150):
        world = running(nodes)
        submit[nodes] = sum(sent(world)) / nodes
        world.nodes["pi-020"].restart_worker(world.now, "digits")
        world.run(3.0)
        change[nodes] = sent(world)
        assert world.nodes["cloud-1"].jobs["digits"].placement.tasks[21].incarnation == 2
    assert submit[150] <= 1.05 * submit[25]
    assert len(change[150]) == len(change[25]) == 4, "the node, the root and two witnesses"
    assert sum(change[150]) <= 1.02 * sum(change[25])


def test_a_node_that_missed_a_change_gets_the_whole_table():
    world = running(25)
    root = world.nodes["cloud-1"]
    for name, root_is_up in (("pi-020", False), ("pi-021", True)):
        root.up = root_is_up
        world.nodes[name].restart_worker(world.now, "digits")
        world.run(3.0)
    assert [peer.node for peer in root.jobs["digits"].placement.tasks if peer.incarnation == 2] == ["pi-020", "pi-021"]


def test_a_node_learns_that_a_replica_holder_moved_to_another_site():
    """Its policy may forbid copies of its rows there."""
    moved = replace(
        STAR, view=2, tasks=tuple(replace(peer, site="abroad") if peer.node == "pi-0" else peer for peer in STAR.tasks)
    )
    assert excerpts_of(moved, "fedavg", excerpts_of(STAR, "fedavg")).excerpt_for("pi-3").placement.places["pi-0"] == (
        "abroad",
        "edge",
    )
