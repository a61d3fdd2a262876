"""Labels that an operator sets from the centre, on a simulated fleet."""

import pytest
from msgspec.structs import replace

from fogctl.session import Session
from support.cli import JOB, data_of, error_of, run
from support.operated import spec
from support.serving import ServingWorld
from support.terminal import SimClient


@pytest.fixture
def world(monkeypatch):
    world = ServingWorld()
    world.wait(3.0)
    client = SimClient(world)
    client.request_delay_s = 0.5
    monkeypatch.setattr(Session, "client", lambda *_, **__: client)
    monkeypatch.setattr("foglearn.job_polling.POLL_S", 0.0)
    return world


@pytest.fixture
def fogctl(world, capsys):
    return lambda line: data_of(run(capsys, *line.split(), "--json")[1])


def test_a_serving_job_follows_the_labels(world, fogctl):
    world.add_model()
    fogctl("node set node-1 --label line=3")
    fogctl("node set node-2 --label line=4")
    fogctl("serve m --on label.line=3 --name s")
    assert world.answering_versions().keys() == {"node-1"}
    fogctl("node set node-2 --label line=3")
    world.wait_until(lambda: world.answering_versions().keys() == {"node-1", "node-2"})
    fogctl("node set node-1 --no-label line")
    world.wait_until(lambda: world.answering_versions().keys() == {"node-2"})


def test_a_job_waits_for_labelled_nodes_and_places_its_server_by_label(world, fogctl):
    fogctl("node set cloud-2 --label rack=a")
    fogctl("node set node-1 --label line=3")
    world.submit(spec(nodes={"select": {"labels": {"line": "3"}}, "count": 2}, placement={"labels": {"rack": "a"}}))
    assert "1 of 2 nodes that are labelled line=3" in world.status("a")["line"]
    fogctl("node set node-3 --label line=3")
    world.wait_until(lambda: world.status("a")["state"] == "running")
    fogctl("node set node-3 --no-label line")
    status = world.run_to_finish()
    assert {task["node"] for task in status["tasks"]} == {"node-1", "node-3", "cloud-2"} and status["history"][-1][
        "updates"
    ] == 2


def test_labels_survive_a_restart_change_no_rights_and_are_removed_with_their_node(world, fogctl, capsys):
    fogctl("node set node-1 --label line=3 --label room=a=b")
    world.coordinator.kill()
    world.coordinator.boot()
    shown = fogctl("node show node-1")
    assert (shown["labels"], shown["rights"]) == ({"line": "3", "room": "a=b"}, None)
    assert "line=3, room=a=b" in run(capsys, "node", "list")[1]
    world.nodes["node-1"].stop()
    world.wait(30.0)
    fogctl("node rm node-1")
    assert not world.coordinator.rows["labels"]


def test_an_operators_label_overrides_the_agents_label(world, fogctl):
    world.wait(30.0)
    node = world.coordinator.core.node_table.get("node-1")
    node.profile = replace(node.profile, labels={"line": "1", "gpu": "no"})
    assert fogctl("node set node-1 --label line=3")["labels"] == {"line": "3", "gpu": "no"}
    assert fogctl("node set node-1 --no-label line")["labels"] == {"line": "1", "gpu": "no"}


def test_a_wrong_label_is_named_and_changes_nothing(world, fogctl, capsys):
    for line, words in {
        "node set node-1 --label line": "KEY=VALUE",
        "node set node-1 --label Line=3": "a-z",
        "node set node-1 --label a=\x1b[2J": "printable",
        f"node set node-1 --label a={'x' * 65}": "64",
        "node set node-1 --label a=1 --no-label a": "both",
        "node set node-1 --label a=1 --tier moon --site home": "tier",
        "node set node-11 --label a=1": "did you mean",
        "serve m --on label.a=1 --on label.a=2": "twice",
        "serve m --on label.a=1 --on node=node-1": "either by name or by label",
    }.items():
        code, out, _ = run(capsys, *line.split(), "--json")
        assert code == 2 and words in error_of(out)["message"], line
    assert fogctl("node show node-1")["labels"] == {}


def test_the_simulator_runs_a_job_that_selects_nodes_by_label(tmp_path, capsys):
    (tmp_path / "job.yaml").write_text(JOB + "train: {rounds: 1}\nnodes: {select: {labels: {line: 3}}}\n")
    assert data_of(run(capsys, "sim", str(tmp_path / "job.yaml"), "--nodes", "2", "--json")[1])["rounds"] == 1
