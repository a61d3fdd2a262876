"""Tests `serve`, `rollout` and `loop start` when they get a model's name alone."""

import contextlib
import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec import UNSET
from msgspec.structs import replace

import foglearn
from fog_common.config import Document
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.requests import StartRollout, SubmitJob
from fog_common.wire.serving.monitoring import CaptureState
from fog_coordinator.retraining.labels import FleetLabels, labels_for_next_cycle
from foglearn.loops import _loop_settings, names_model, read_loop, start_loop_of
from support.loops import WORSE, LoopWorld
from support.operated import spec
from support.serving import ServingWorld, serving_job
from support.terminal import Terminal


@pytest.fixture
def world(monkeypatch):
    return LoopWorld(monkeypatch)


@pytest.fixture
def terminal(monkeypatch, world):
    return Terminal(monkeypatch, 200, world)


@pytest.fixture
def fleet(terminal):
    terminal.client.request_delay_s = 0.5
    return foglearn.Fleet(terminal.client, contextlib.ExitStack())


def run(terminal, command, code=0):
    terminal.run_commands(command, request_delay_s=0.5, code=code)
    return terminal.screens[-1][1]


def marks(world):
    return {version.number: version.set_aside for version in world.coordinator.core.models if version.set_aside}


def cancel_training(world, name="m"):
    job = world.request("job.submit", spec=spec(name, rounds=1000))["job"]
    world.wait_until(lambda: world.status(job)["round"] > 2)
    world.request("job.cancel", job=job, keep=True)
    world.wait_until(lambda: world.status(job)["state"] == "cancelled")
    return job


def serve_trained(world, terminal):
    """Replace the first version, which no job has made, by m:2."""
    world.request("job.submit", spec=spec("m", rounds=4, train={"rounds": 4, "lr": 0.123}))
    world.run_to_finish("m")
    run(terminal, "rollout m --canary 0%")


def test_a_cancelled_version_is_skipped_after_a_restart_and_without_its_job(world, terminal, fleet):
    job = cancel_training(world)
    run(terminal, f"job rm {job} --yes")
    run(terminal, "serve --stop m")
    world.inject_fault("kill_coordinator")
    world.wait(20)
    assert "m:2 (its job was cancelled)" in run(terminal, "model list")
    with pytest.warns(UserWarning, match=r"skipping m:2 \(its job was cancelled\), and taking m:1"):
        fleet.serve("m")
    assert fleet.stop_serving("m").name == "serve-m"
    assert run(terminal, "serve m:2").startswith("m:2 (float32) answers until `fogctl serve --stop m`")


def test_the_coordinator_skips_it_for_a_job_file_and_for_a_rollout(world, terminal):
    cancel_training(world)
    status = world.coordinator.ask(StartRollout("s", "m"))
    assert (status.phase, status.note) == (None, "skipping m:2 (its job was cancelled), and taking m:1")
    assert "skipping m:2" in json.loads(run(terminal, "rollout m:latest --json"))["data"]["note"]
    run(terminal, "serve --stop m")
    reply = world.coordinator.ask(SubmitJob(serving_job("m", "by-file")))
    assert "skipping m:2" in reply.note and world.serving_status("by-file").version == 1


def test_a_model_with_only_cancelled_versions_is_served_by_number_only(world, terminal):
    cancel_training(world, "other")
    assert "give the number to use one all the same, as in other:1" in run(terminal, "serve other", code=4)


def test_a_candidate_of_a_loop_is_skipped_until_it_is_promoted(world, terminal):
    world.report_labels(100)
    world.start_loop(gate={})
    world.wait_until(lambda: "waits to be promoted" in world.loop.line)
    assert marks(world) == {2: "its loop has not promoted it"}
    run(terminal, "rollout m --promote")
    assert marks(world) == {}
    run(terminal, "rollout m --rollback")
    assert marks(world) == {2: "it was rolled back"}


def test_a_rejected_version_is_marked_also_if_an_earlier_release_has_rejected_it(world):
    world.report(label_counts=WORSE)
    world.report_labels(100)
    world.start_loop()
    assert world.wait_for_cycle().phase == "rejected" and marks(world) == {2: "it was rejected"}
    models = world.coordinator.core.models
    models._write_record("m", 2, replace(models.get("m", 2), set_aside=UNSET))
    world.wait(5)
    world.inject_fault("kill_coordinator")
    world.wait(20)
    assert marks(world) == {2: "it was rejected"}


def test_going_back_to_an_older_version_sets_the_newer_one_aside(world, terminal):
    serve_trained(world, terminal)
    run(terminal, "rollout m:1 --canary 0%")
    assert marks(world) == {2: "it was rolled back"}


def test_versions_that_are_set_aside_do_not_push_the_good_one_out():
    world = ServingWorld()
    core = world.coordinator.core
    good = core.models.resolve(world.add_model())
    core.registrar._keep_versions = 2
    for _ in range(4):
        core.models.set_aside("m", core.registrar.add(0.0, good).number, "it was rejected")
    assert [version.number for version in core.models.versions("m")] == [1, 4, 5]


def test_a_script_stops_a_serving_job_that_was_started_again(world, terminal):
    assert "first run `fogctl serve --stop m`" in run(terminal, "serve m", code=4)
    assert "s serves m:1" in run(terminal, "serve --stop m:7", code=2)
    run(terminal, "serve --stop m")
    for job in ("serve-m", "serve-m-2"):
        assert run(terminal, "serve m").endswith("Next: `fogctl status` shows what needs attention.")  # m:1 was pushed
        run(terminal, "job stop serve-m")
        assert world.status(job)["state"] == "finished"
    assert "no job serves m" in run(terminal, "serve --stop m", code=2)


def test_a_loop_reuses_the_job_of_the_served_version(world, terminal, fleet):
    serve_trained(world, terminal)
    run(terminal, "serve --stop m")
    assert "Next: `fogctl loop start m`" in run(terminal, "serve m")
    world.report_labels(0)
    world.wait(12)
    assert run(terminal, "loop start m --set gate.promote=auto").splitlines() == [
        "m: watching; label about 250 more examples with `fogctl label m`",
        "Next: `fogctl label m`",
    ]
    world.report_labels(85)
    cycle = world.wait_for_cycle()
    assert (cycle.phase, world.status(cycle.job)["spec"]["train"]["lr"]) == ("promoted", 0.123)
    # The served version now comes from a cycle.
    assert fleet.start_loop("m", changes={"trigger.labels": 70}).labels_needed == 70
    assert "--set" in run(terminal, "loop start m --set trigger.lables=3", code=2)


def test_a_loop_that_cannot_work_is_refused_at_once(world, terminal, fleet):
    with pytest.raises(Refused, match="it was pushed"):
        start_loop_of(terminal.client, "m")
    with pytest.raises(ConfigError, match="`fogctl serve other` starts one"):
        fleet.start_loop("other")
    serve_trained(world, terminal)
    world.report(capture=None)
    world.wait(12)
    assert f"add `capture: {{models: [m], labellers: [{terminal.client.user}]}}`" in run(
        terminal, "loop start m", code=4
    )
    run(terminal, "job rm m --yes")
    assert "was removed" in run(terminal, "loop start m", code=4)


def test_a_file_is_a_loop_file_but_a_folder_is_not(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("washers").mkdir()
    Path("loop").touch()
    assert [names_model(text) for text in ("washers", "loop", "missing.yaml")] == [True, False, False]


@pytest.mark.parametrize(
    ("labelled", "held_out", "needed"),
    [(0, 0, 250), (2, 1, 250), (12, 0, 250), (100, 20, 150), (240, 49, 5), (240, 50, 0), (200, 5, 1800)],
)
def test_the_labels_needed_count_the_gate_from_the_start(world, labelled, held_out, needed):
    world.start_loop(trigger={"labels": 100})
    labels = FleetLabels({"pi": CaptureState(labelled=labelled, held_out=held_out, labels_total=labelled)})
    assert labels_for_next_cycle(world.coordinator.core.loops.by_model["m"], labels) == needed
    assert ("count only once" in labels.copies_remark) == (needed > 250)


@pytest.mark.parametrize(
    ("holders", "old_rows", "names", "note"),
    [
        (("a", "b", "cam"), 0.5, ["a", "b", "cam"], None),
        (("a", "b"), 0.5, ["a", "b"], "not on cam, so labels from there only test"),
        (("b",), 0.0, ["a", "b", "cam"], "learn from the labels alone"),
    ],
)
def test_a_loop_adapts_to_the_capturing_nodes_that_lack_the_data(holders, old_rows, names, note):
    nodes = [SimpleNamespace(node=name, datasets=("parts",)) for name in holders]
    client = SimpleNamespace(ask=lambda request: SimpleNamespace(nodes=nodes))
    job = {
        "method": {"name": "fedavg"},
        "model": {"name": "ridge", "input_shape": [4], "classes": 3},
        "data": {"name": "parts", "local": True},
        "evaluation": {"where": "federated"},
        "nodes": {"select": {"names": ["a", "b"]}},
    }
    notes = []
    file = read_loop(Document(_loop_settings(client, "m", job, ["a", "cam"], notes.append), ""), lambda text: None)
    assert (file.old_rows, list(file.job["nodes"]["select"]["names"])) == (old_rows, names)
    assert [note in text for text in notes] == ([True] if note else [])
