"""What `fogctl`, the Python API and the web page's API do with the cameras and sensors of a serving job."""

from __future__ import annotations

import contextlib
import json
import shlex

import pytest
from msgspec.structs import replace

import foglearn
from fogctl import app
from fogctl.commands.doctor import MAX_SOURCE_CHECKS, check_sources
from fogctl.serving_job import serving_spec
from foglearn.job_polling import STRAGGLER_TIMEOUT_S, wait_until_serving
from support.fed_fleet import FedWorld, equip, live_source
from support.serving import standin_version
from support.terminal import SimClient, Terminal
from support.web import web_server

EVENTS = live_source("node-1").events
FAILED = live_source("node-2", state="failed", rate=0.0, problem="the camera refuses the password")


@pytest.fixture
def world(monkeypatch) -> FedWorld:
    return FedWorld(monkeypatch)


@pytest.fixture
def fogctl(world, monkeypatch, capsys):
    """Return a function that runs a command, and returns its standard output and standard error."""
    Terminal(monkeypatch, 200, world).client.request_delay_s = 0.5

    def run(command: str, code: int = 0) -> tuple[str, str]:
        exit_code = app.run(shlex.split(command))
        out, err = capsys.readouterr()
        assert exit_code == code, err
        return out, err

    return run


def has_row(text: str, cells: str) -> bool:
    return cells.split() in [line.split() for line in text.splitlines()]


def test_sources_may_be_repeated_or_joined_and_select_every_tier():
    spec = serving_spec("m", (), "float32", None, (), sources=["a, b", "a"], events="plant", hold=0)
    assert spec["method"] == {"name": "serve", "sources": ["a", "b"], "events": "plant", "hold_s": 0}
    assert spec["nodes"]["select"]["tier"] == []


def test_serve_says_where_the_events_appear(fogctl):
    out, _ = fogctl("serve m --source belt --events plant --hold 2")
    assert has_row(out, "node-1 belt live 5 0.08 s 0 0 40 sent") and "node-3" not in out
    assert "events: each change that lasts 2 s (each part, with `parts: true`), on the broker" in out
    assert "on the broker plant, as hall/alarms/+/m/belt/events\n" in out
    assert "  mosquitto_sub -v -t hall/alarms/+/m/belt/+\nNext: " in out


def test_serve_refuses_a_source_that_does_not_fit_a_version_that_is_not_exported_yet(world, fogctl):
    content = b"standin of a table model"
    world.coordinator.files.put(content)
    world.coordinator.core.models.add(replace(standin_version(content, "new"), format="safetensors", exports={}))
    _, err = fogctl("serve new --source belt --at-most 20", code=4)
    assert "its source belt gives images, but the model takes none" in err and not world.coordinator.core.job_table


def test_serve_quotes_the_topic_for_the_shell(world, fogctl):
    world.reports["node-1"] = (live_source("node-1", events=replace(EVENTS, topic="it's $(x)/node-1/m/belt/events")),)
    out, _ = fogctl("serve m --source belt --events plant")
    topics = [shlex.split(line)[3:] for line in out.splitlines() if "mosquitto_sub" in line]
    assert topics == [["it's $(x)/node-1/m/belt/+"], ["hall/alarms/node-2/m/belt/+"]]


def test_serve_names_a_dead_source_a_misspelt_one_and_the_lack_of_events(world, fogctl):
    world.reports["node-2"] = (FAILED,)
    out, err = fogctl("serve m --source belt,bell")
    assert "node-2: belt has failed: the camera refuses the password" in out
    assert "no events are published" in out and "mosquitto_sub" not in out
    assert "warning: bell is not read: no node has a source named bell, did you mean belt?" in err
    assert "  warning: bell is not read" in fogctl("job status serve-m")[0]


def test_serve_does_not_wait_for_ever_for_a_source_that_delivers_nothing(world):
    world.reports["node-1"] = (live_source("node-1", state="connecting"),)
    client = SimClient(world.serve_sources())
    started_at = client.now()
    status = wait_until_serving(client, "s", print, clock=client.now, sleep=client.wait)
    assert client.now() - started_at == pytest.approx(STRAGGLER_TIMEOUT_S, abs=1.0)  # virtual seconds
    assert "not live: belt on node-1" in status.line


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        ("--source blet", 2, "no node has a source named blet, did you mean belt?"),
        ("--source blet --precision int8", 2, "no node has a source named blet"),
        ("--source belt --events plnat", 4, "may not publish events on a broker named plnat (only on plant)"),
    ],
)
def test_a_wrong_name_submits_nothing(world, fogctl, options, code, message):
    _, err = fogctl(f"serve m {options}", code)
    assert message in err
    assert not world.request("job.list")["jobs"]


def test_status_and_node_show_give_figures_faults_and_delivery(world, fogctl):
    world.serve_sources()
    events = replace(EVENTS, connected=False, queued=12, dropped=1, problem="connection refused")
    faulty = live_source("node-1", dropped=3, faults={"size_changed": 2}, last_fault="it is 640 wide", events=events)
    world.report("node-1", faulty)
    world.report("node-2", FAILED)
    out, _ = fogctl("job status s")
    assert has_row(out, "node-1 belt live 5 0.08 s 3 2 40 sent")
    assert has_row(out, "node-2 belt failed 0 - 0 0 40 sent")
    assert "not live: belt on node-2; events cannot leave node-1" in out
    assert "node-1: belt had faults (2 × size changed); the last: it is 640 wide" in out
    assert "node-1: the events of belt: 12 queued, 1 dropped, not connected to plant, connection refused" in out
    serving = json.loads(fogctl("job status s --json")[0])["data"]["serving"]
    assert serving["nodes"][0]["sources"][0]["events"]["queued"] == 12
    out, _ = fogctl("node show node-2")
    assert "  sources: belt (rtsp)\n  brokers for events: plant\n" in out
    assert "source belt: failed, 0 answers/s" in out and "belt has failed: the camera refuses the password" in out
    world.nodes["node-1"].power_loss(silent=False)
    world.wait(60.0)
    assert has_row(fogctl("job status s")[0], "node-1 belt unknown - - - - -")


@pytest.mark.parametrize(
    ("fields", "found", "remedy"),
    [
        ({"state": "silent", "problem": "no frame for 9 s"}, "is silent: no frame for 9 s", "fog-agent check"),
        ({"faults": {"reconnected": 10}}, "had faults (10 × reconnected)", "fog-agent check"),
        ({"events": replace(EVENTS, connected=False, queued=3)}, "3 events wait on disk", "`brokers.plant`"),
        ({"events": replace(EVENTS, queued=100)}, "has 100 events that wait", "--hold"),
        ({"events": replace(EVENTS, dropped=5)}, "has lost 5 of its events", "`brokers.plant`"),
    ],
)
def test_doctor_names_a_problem_with_its_remedy(world, fields, found, remedy):
    world.serve_sources().report("node-1", live_source("node-1", **fields))
    (check,) = check_sources(SimClient(world))
    assert check.state == "warning" and check.found.startswith("s: belt on node-1 ")
    assert found in check.found and remedy in check.do


def test_doctor_accepts_dropped_frames_rare_faults_and_events_on_their_way(world):
    busy = live_source("node-1", received=5000, dropped=800, faults={"bad_frame": 12}, events=replace(EVENTS, queued=4))
    world.serve_sources().report("node-1", busy)
    (check,) = check_sources(SimClient(world))
    assert check.state == "ok" and check.found.startswith("s: 2 live")


def test_doctor_groups_nodes_and_limits_its_lines(world):
    names = [f"folder-{number}" for number in range(MAX_SOURCE_CHECKS + 2)]
    for node in ("node-1", "node-2"):
        equip(world, node, **dict.fromkeys(names, "folder"))
        world.reports[node] = tuple(live_source(node, name, dropped=1) for name in names)
    first, *_, last = checks = list(check_sources(SimClient(world.serve_sources(*names))))
    assert first.found.endswith("faster than the model answers (1 dropped) (likewise on node-2)")
    assert (len(checks), last.found) == (MAX_SOURCE_CHECKS + 1, "s: 2 more problems")


def test_the_python_api_serves_sources_and_warns_of_a_dead_one(world, monkeypatch):
    monkeypatch.setattr("foglearn.job_polling.POLL_S", 0.0)
    world.reports["node-2"] = (FAILED,)
    client = SimClient(world)
    client.request_delay_s = 0.5
    with pytest.warns(UserWarning, match="node-2: the source belt is not live: the camera refuses"):
        foglearn.Fleet(client, contextlib.ExitStack()).serve("m", sources="belt", events="plant", hold=1.5)
    serving = world.serving_status("serve-m")
    assert (serving.sources, serving.events, serving.hold_s) == (("belt",), "plant", 1.5)


def test_the_web_page_serves_sources(world):
    with web_server(world) as api:
        job = api.data("serve", {"model": "m", "sources": ["belt"], "events": "plant", "hold": 0})["job"]
    serving = world.serving_status(job)
    assert (serving.sources, serving.events, serving.hold_s) == (("belt",), "plant", 0)
