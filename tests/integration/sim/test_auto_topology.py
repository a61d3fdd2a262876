"""`topology: auto` on simulated fleets: the first tree, its explanation, and when it changes."""

import pytest

from fog_common.errors import ConfigError
from fog_coordinator.planning import tree_search
from fog_lab.papers.fog import trees
from fog_learning.protocols.rounds import local_steps
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.shape import Group, nodes_of_groups
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins import shares_ops
from support.mobility import TWO_GROUPS, fleet_on_a_line, run_to_finish
from support.shares import shares_backend

SWAPPING = TWO_GROUPS | {3: [(10, 20), (11, 1020)], 6: [(10, 1020), (11, 20)]}


@pytest.fixture
def short_search(monkeypatch):
    """For tests of when a tree changes, in which the coordinator searches every second. Two far groups need no random
    restarts.
    """
    monkeypatch.setattr(tree_search, "RESTARTS", 0)


def job(rounds=24, **placement):
    rules = {"objective": "bytes", "hold_s": 2, "roles": {"server": {"tier": ["cloud"]}}} | placement
    return chaos.TREE | {"nodes": {}, "train": {"rounds": rounds}, "topology": "auto", "placement": rules}


def tree(world, **asked):
    world.start(60.0)
    reply = world.coordinator.request("topology", **(asked or {"job": "chaos"}))
    assert not reply.error
    return reply.body


def branches(body):
    """The slots below each child of the root."""
    top, slots = {}, {}
    for entry in body["nodes"][1:]:
        top[entry["id"]] = top.get(entry["parent"], entry["id"])
        slots.setdefault(top[entry["id"]], []).extend([entry["slot"]] * (entry["slot"] >= 0))
    return sorted(map(sorted, slots.values()))


def changes(world):
    return [line for line in world.coordinator.core.job_table["chaos"].log.lines if line.text.startswith("new tree")]


def test_the_search_finds_the_best_tree_of_small_fleets_and_planted_groups():
    ratios = trees.cost_ratios_of_fleets(12, 5, seed=0)
    assert all(1 - 1e-9 <= ours <= 1.1 for ours, _ in ratios) and any(star > 1.1 for _, star in ratios)
    assert trees.check_planted_groups(0, seed=0) == (True, True)


def test_clusters_follow_the_links_and_topology_and_plan_explain_them(tmp_path):
    world = fleet_on_a_line(tmp_path, TWO_GROUPS | {7: [(0, 5000)]})
    body = tree(world, spec=job())
    assert branches(body) == [[0, 1, 2], [3, 4, 5], [6]]
    assert "a star would take" in body["explanation"][1] and "over direct links, for cloud-1" in body["explanation"][2]
    assert world.coordinator.request("job.plan", spec=job()).body["tree"] == body["explanation"]


def test_sites_make_clusters_and_a_flat_network_a_star():
    large = job(objective="latency") | {"model": {"name": "mlp", "hidden": [1024]}}
    assert branches(
        tree(Simulation(nodes_of_groups([Group("edge", 2, 3)]), PRESETS["sites"], shares_backend), spec=large)
    ) == [[0, 1, 2], [3, 4, 5]]
    assert branches(tree(Simulation(3, PRESETS["lan"], shares_backend), spec=large)) == [[0], [1], [2]]


def test_the_root_may_run_on_a_data_node_and_only_permitted_nodes_head_clusters(tmp_path):
    world = fleet_on_a_line(tmp_path, {number: [(0, number)] for number in range(1, 7)})
    assert tree(world, spec=job(roles={}))["nodes"][0]["node"] != "cloud-1"
    for number in range(1, 7):
        barred = ["head"] * (number != 2)
        assert not world.coordinator.request(
            "node.set", node=f"node-{number}", tier="edge", site="home", without=barred
        ).error
    assert [entry["node"] for entry in tree(world, spec=job(roles={}))["nodes"] if entry["slot"] < 0] == [
        "cloud-1",
        "node-2",
    ]


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize("lose_journal", [False, True])
def test_clusters_follow_the_nodes_and_the_result_is_that_of_the_star(tmp_path, lose_journal):
    world = fleet_on_a_line(tmp_path, SWAPPING, rules=chaos.LARGE_FLEET_RULES)
    world.submit(job(40))
    if lose_journal:
        world.kernel.run(8.0)
        world.coordinator.kill()
        world.coordinator.rows.clear()
        world.coordinator.boot()
        world.kernel.run(20.0)
    run_to_finish(world, "chaos")
    assert branches(tree(world)) == [[0, 1, 5], [2, 3, 4]] and len(changes(world)) == 1
    weights = world.shared_backend("chaos").backend.decode(world.coordinator.results["chaos"])
    assert weights == pytest.approx(
        [shares_ops.expected_fedavg_parameter(40, 6), *shares_ops.expected_shares(range(6))]
    )
    assert all(record["slots"] == 6 for record in world.status("chaos")["history"])


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize(
    "keys", [{"period": [2]}, {"deep": ["fc1"], "deep_every": 3}, {"server_optimizer": "adam", "local_steps": "auto"}]
)
def test_a_tree_changes_under_other_keys_of_fog(tmp_path, monkeypatch, keys):
    monkeypatch.setattr(local_steps, "MAX_STEPS", 20)  # on these slow links `auto` would take a thousand
    world = fleet_on_a_line(tmp_path, SWAPPING, torch_backend)
    status = run_to_finish(world, job(16, hold_s=0) | {"method": {"name": "fog", "local_steps": 1, **keys}})
    assert changes(world) and all(record["slots"] == 6 for record in status["history"])


@pytest.mark.usefixtures("short_search")
def test_a_short_absence_or_a_small_gain_changes_nothing(tmp_path):
    away = TWO_GROUPS | {3: [(10, 20), (11, 1020), (15, 1020), (16, 20)]}
    for tracks, rules, expected in (
        (away, {"hold_s": 12}, 0),
        (away, {"hold_s": 0}, 2),
        (SWAPPING, {"margin": 0.9}, 0),
    ):
        run_to_finish(world := fleet_on_a_line(tmp_path, tracks), job(**rules))
        assert len(changes(world)) == expected


@pytest.mark.parametrize(
    "section", [{"compression": {"up": {"topk": 0.1}}}, {"rounds": {"mode": "async", "buffer": 2}}]
)
def test_a_job_whose_heads_keep_state_keeps_its_first_tree(tmp_path, section):
    world = fleet_on_a_line(tmp_path, SWAPPING, torch_backend)
    assert "keeps its first tree" in tree(world, spec=job() | section)["explanation"][-1]
    run_to_finish(world, job(14, hold_s=0) | section)
    assert branches(tree(world)) == [[0, 1, 2], [3, 4, 5]]


def test_a_single_node_trains(tmp_path):
    assert run_to_finish(fleet_on_a_line(tmp_path, {1: [(0, 0)]}), job(2, roles={}))["history"][-1]["slots"] == 1


@pytest.mark.parametrize(
    ("section", "text"),
    [
        ({"privacy": {"secure_aggregation": True}}, "who shares a sum"),
        ({"method": {"name": "fedavg"}}, "does not read"),
    ],
)
def test_auto_topology_is_refused_with_secure_aggregation_and_with_fedavg(section, text):
    with pytest.raises(ConfigError, match=text):
        job_from(job() | section)


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize("compression", [{}, {"compression": {"up": {"quantize": 8}}}])
def test_the_heads_of_an_automatic_tree_keep_their_replicas_when_it_is_taken_over(tmp_path, compression):
    world = fleet_on_a_line(tmp_path, TWO_GROUPS, torch_backend if compression else shares_backend)
    world.submit(job(400) | compression)

    def heads() -> dict[str, bool]:
        assignments = world.coordinator.core.job_table["chaos"].job.assignments
        return {assignment.task: assignment.stateful for assignment in assignments if assignment.binding == "tree"}

    world.kernel.run(8.0)
    before = heads()
    world.coordinator.kill()
    world.coordinator.rows.clear()
    world.coordinator.boot()
    world.kernel.run(16.0)
    assert heads() == before and set(before.values()) == {bool(compression)}
