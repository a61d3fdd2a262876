"""Tests what needs attention, as the coordinator lists it and as `fogctl status` and `fogctl doctor` show it."""

import json
import shlex
from functools import partial

import pytest
from msgspec.structs import replace

from fog_common.wire.api.baselines import Baseline, TrivialPrediction
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ReadAttention
from fog_common.wire.control.link_report import LinkReport
from fog_common.wire.serving.deployment import StoredFile, TensorSpec
from fog_common.wire.serving.monitoring import CaptureState, LabelCounts
from fog_coordinator.attention.fleet import FAILED_JOB_SHOWN_S, read_attention
from fog_coordinator.attention.models import ERROR_WINDOW_S, find_low_accuracy
from fog_sim.world import Simulation
from fogctl.commands.doctor import check_attention
from support.drift import DriftWorld, alarm
from support.fed_fleet import FedWorld, live_source
from support.loops import LoopWorld
from support.operated import OperatedFleet, spec
from support.serving import SIGNATURE, ServingWorld, standin_version
from support.terminal import SimClient, Terminal


def items(world: Simulation):
    return world.coordinator.ask(ReadAttention()).items


def screen(monkeypatch, world, command="status"):
    terminal = Terminal(monkeypatch, 80, world)
    terminal.run_commands(command, request_delay_s=0.5)
    return terminal.screens[-1][1]


def run_next_step(monkeypatch, world, item):
    program, *arguments = shlex.split(item.command)
    assert program == "fogctl"
    return screen(monkeypatch, world, shlex.join(arguments))


def judged(right, labelled):
    return CaptureState(judged=labelled, accuracy=right / labelled)


def version(accuracy=None, trivial=None):
    baseline = {}
    if trivial is not None:
        guess = TrivialPrediction(kind="commonest_class", title="", value=trivial)
        baseline["baseline"] = Baseline(metric="accuracy", model_value=1.0, predictions=(guess,), beaten=True)
    metrics = {} if accuracy is None else {"accuracy": accuracy}
    return ModelVersion(name="m", source=StoredFile("0" * 64, 1), metrics=metrics, **baseline)


@pytest.mark.parametrize(
    ("model", "scores", "nodes"),
    [
        (version(0.95), [(0, 5), (0, 5)], None),  # a handful of labels
        (version(0.95), [(16, 20)], None),  # may be bad luck
        (version(0.95), [(178, 200)] * 3, None),  # clear, but small
        (version(0.95), [(1, 8), (1, 8), (1, 8)], (0, 1, 2)),
        (version(0.95), [(190, 200), (10, 40), (188, 200)], (1,)),
        (version(0.95), [(2, 30), (1, 4)], (0, 1)),
        (version(), [(11, 50)], (0,)),  # no report, but five classes
        (version(), [(30, 50)], None),
        (version(0.97, trivial=0.95), [(19, 20)], None),  # nearly all parts are good
        (version(0.55, trivial=0.5), [(102, 200)], (0,)),
    ],
)
def test_accuracy_is_low_only_if_that_is_clear_and_matters(model, scores, nodes):
    low = find_low_accuracy(model, 5, {f"pi-{index}": judged(*score) for index, score in enumerate(scores)})
    assert (low and low.nodes) == (nodes and tuple(f"pi-{index}" for index in nodes))


def test_a_healthy_fleet_needs_no_attention_even_while_its_loop_waits_for_labels(monkeypatch):
    world = LoopWorld(monkeypatch)
    world.report_labels(20, accuracy=0.9)
    world.start_loop()
    world.wait(70)
    assert screen(monkeypatch, world).splitlines() == [
        "Nothing needs attention.",
        "",
        "Nodes: 5 of 5 online (cloud-1, cloud-2, node-1, node-2 and 1 more)",
        "Served models:",
        "  m:1 answers on 3 nodes; right on 54 of 60 labels (90 %)",
    ]
    assert list(check_attention(SimClient(world))) == []
    data = json.loads(screen(monkeypatch, world, "status --json"))["data"]
    assert (data["attention"], data["models"][0]["labelled"]) == ([], 60)


def test_an_idle_fleet_is_told_its_first_step(monkeypatch):
    empty = OperatedFleet(nodes=0)
    assert "name a folder under `datasets`" in screen(monkeypatch, empty)
    for node in ("cloud-1", "cloud-2"):
        empty.coordinator.core.node_table.remove(node)
    terminal = Terminal(monkeypatch, 80, empty)
    terminal.run_commands("status")
    assert "fogctl enroll NAME" in terminal.screens[-1][1]
    world = OperatedFleet().start_job(spec("digits"))
    assert "Jobs:\n  digits: " in screen(monkeypatch, world)
    world.run_to_finish("digits")
    assert screen(monkeypatch, world).endswith("Next: `fogctl serve digits`")


def test_the_next_steps_lead_from_low_accuracy_to_a_promoted_version(monkeypatch):
    world = LoopWorld(monkeypatch)
    models = world.coordinator.core.models
    models._write_record("m", 1, replace(models.get("m", 1), job="m", metrics={"accuracy": 0.9}))
    world.report_labels(20, accuracy=0.1)
    world.wait(12)
    (item,) = items(world)
    assert (item.kind, item.severity, item.command) == ("accuracy", "problem", "fogctl loop start m")
    assert item.text == (
        "m:1 gets only 6 of 60 labelled examples right on node-1, node-2 and node-3 (10 %, against 90 % in its test)."
    )
    world.start_loop(trigger={"labels": 100}, gate={})
    (item,) = items(world)
    assert (item.next_step, item.command) == ("To retrain it, label about 190 more examples.", "fogctl label m")
    world.report(label_counts=LabelCounts(20, 14, 1, 2))
    world.report_labels(100, accuracy=0.1)
    world.wait_until(lambda: len(items(world)) == 2)
    waiting = items(world)[1]
    assert waiting.kind == "labels" and f"about {world.loop.labels_needed} more" in waiting.next_step
    world.report(label_counts=LabelCounts(60, 5, 1, 45))
    world.report_labels(300, accuracy=0.1)
    world.wait_until(lambda: items(world)[-1].kind == "promotion")
    assert {item.command for item in items(world)} == {"fogctl rollout m --promote"}
    assert "m:2 has replaced m:1" in run_next_step(monkeypatch, world, items(world)[-1])
    world.report_labels(300, accuracy=0.85)
    world.wait(12)
    assert items(world) == ()


def test_drift_is_an_alarm_and_a_black_camera_is_a_problem(monkeypatch):
    world = DriftWorld(monkeypatch).serve().report({"node-1": alarm("black"), "node-2": alarm()})
    black, changed = items(world)
    assert (black.severity, black.nodes, changed.severity) == ("problem", ("node-1",), "warning")
    assert "black frames" in run_next_step(monkeypatch, world, black)
    assert "close it as normal" in changed.next_step
    assert {check.name for check in check_attention(SimClient(world))} == {"alarm"}


def test_a_dead_source_and_events_that_cannot_leave(monkeypatch):
    world = FedWorld(monkeypatch).serve_sources()
    world.wait(60)
    assert items(world) == ()
    events = replace(live_source("node-1").events, connected=False, queued=7)
    world.report("node-1", live_source("node-1", events=events))
    world.report("node-2", live_source("node-2", state="failed", problem="no \x1b[2Jpicture"))
    dead, cut_off = items(world)
    assert dead.text == "On node-2, the source belt has failed: no �[2Jpicture."
    assert cut_off.kind == "events" and "7 events wait on disk" in cut_off.text
    assert max(map(len, screen(monkeypatch, world).splitlines())) <= 80


def test_a_silent_machine_of_a_live_source_and_a_recording_of_an_outage(monkeypatch):
    world = FedWorld(monkeypatch)
    agent = world.nodes["node-2"]
    agent.profile = replace(agent.profile, recordings=("day",), blind_recordings=("day",))
    agent.restart()
    world.wait(10)
    world.serve_sources().report("node-1", live_source("node-1", machines=3, problem="no answer for \x1bsaw"))
    silent, recording = items(world)
    assert silent.text == "On node-1, the source belt is live only in part: no answer for �saw."
    assert (recording.nodes, recording.command) == (("node-2",), "fogctl data recordings day")


def test_an_anomaly_model_is_not_blamed_for_capturing_nothing(monkeypatch):
    world = LoopWorld(monkeypatch)
    world.report(capture=CaptureState(problem="the disk is full"))
    world.wait(70)
    assert "cannot capture examples for m: the disk is full" in items(world)[0].text
    assert "captures nothing" in screen(monkeypatch, world, "job status s")

    outputs = (TensorSpec("score", "FP32", (-1,)), TensorSpec("anomaly", "BOOL", (-1,)))
    detector = replace(SIGNATURE, outputs=outputs, classes=())
    monkeypatch.undo()
    monkeypatch.setattr("support.loops.standin_version", partial(standin_version, signature=detector))
    world = LoopWorld(monkeypatch)
    world.report(capture=CaptureState(problem="labels need a classifier"))
    world.wait(70)
    assert items(world) == ()
    assert "capture" not in screen(monkeypatch, world, "job status s")


def test_an_offline_node_needs_attention_and_its_worker_is_not_ready(monkeypatch):
    world = ServingWorld().serve()
    world.inject_fault("power_loss", "node-2", 600.0)
    world.wait_until(lambda: items(world))
    (item,) = items(world)
    assert (item.kind, item.severity, item.text) == ("offline", "problem", "node-2 is offline.")
    assert "job s: offline" in run_next_step(monkeypatch, world, item)
    assert {task["node"]: task["phase"] for task in world.status("s")["tasks"]}["node-2"] == "offline"
    world.request("node.drain", node="node-2")
    assert items(world) == ()


def test_a_link_struggles_while_it_keeps_breaking():
    world = OperatedFleet()
    world.wait(10)
    core, now = world.coordinator.core, world.kernel.now
    node = core.node_table.get("node-1")
    for count in (1, 2, 3):
        assert read_attention(core, now).items == ()
        node.link = LinkReport(reconnections=count, recent_outage_s=2.0)
        node.outages.on_report(now, node.link, 0.0)
    (item,) = read_attention(core, now).items
    assert item.text == "The link of node-1 has broken at least 3 times in the last hour."
    assert read_attention(core, now + 3600).items == ()


def test_errors_need_attention_only_while_they_are_many_and_recent():
    world = ServingWorld().serve()
    world.wait(10)
    core, now = world.coordinator.core, world.kernel.now
    activity = core.job_table["s"].activity
    activity.add_growth(now, "node-1", {"requests": 1000, "errors/bad_input": 20})
    assert read_attention(core, now).items == ()
    activity.add_growth(now, "node-1", {"requests": 100, "errors/bad_input": 100})
    (item,) = read_attention(core, now).items
    assert item.text.startswith("120 of the 1100 requests to m in the last 15 minutes failed")
    assert read_attention(core, now + ERROR_WINDOW_S + 60).items == ()


def test_a_failed_job_is_shown_for_a_day_or_until_it_is_started_again():
    world = OperatedFleet().start_job(spec("a", rounds=1000))
    core = world.coordinator.core
    core.fail_job(world.kernel.now, "a", "the loss is not finite")
    (item,) = items(world)
    assert (item.text, item.command) == (f"The job a has failed: {world.status('a')['why']}.", "fogctl job status a")
    assert read_attention(core, world.kernel.now + FAILED_JOB_SHOWN_S).items == ()
    world.request("job.submit", spec=spec("a"))
    assert items(world) == ()


def test_a_job_that_waits_for_nodes_and_a_paused_model(monkeypatch):
    world = ServingWorld().serve()
    world.request("job.submit", spec=spec("a", nodes={"count": 5}))
    assert items(world) == ()
    world.request("job.pause", job="s")
    world.wait(65)
    paused, waiting = items(world)
    assert waiting.text.startswith("The job a waits for nodes: ")
    run_next_step(monkeypatch, world, paused)
    assert [item.job for item in items(world)] == ["a"]


def test_the_coordinator_names_its_own_troubles():
    world = OperatedFleet()
    world.coordinator.core.denied_subscriptions = ("fog/#",)
    (item,) = items(world)
    assert (item.kind, item.severity, item.command) == ("coordinator", "problem", "fogctl doctor")
