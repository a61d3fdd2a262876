"""Which nodes join a serving job that has cameras or sensors, and what the coordinator believes of their reports."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fog_common.telemetry.exposition import render
from fog_common.wire.api.requests import ReadJob, ReadNode
from fog_common.wire.serving.sources import MAX_SOURCES
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.state.serving.memory import DECODER_BYTES, SOURCE_BYTES
from support import loops
from support.fed_fleet import TABLE_MODEL, FedWorld, equip, live_source
from support.prometheus import promtool
from support.serving import serving_job, standin_version
from support.split import SplitWorld, cnn

METHOD = {"name": "serve", "sources": ["belt"], "events": "plant"}


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> FedWorld:
    return FedWorld(monkeypatch)


def states(world) -> dict[str, str]:
    return {node: server.state for node, server in world.servers().items()}


def settings(world) -> tuple:
    serving = world.serving_status()
    return serving.sources, serving.events, serving.hold_s


def reserved_bytes(world, node: str) -> int:
    return world.coordinator.core.node_table.get(node).reserved_bytes["s"]


def scrape(world) -> dict[str, dict]:
    """Return the series of sources and events, by the name after `fog_serving_`."""
    world.coordinator.core.fleet_state.persist_counters()
    samples = MetricsExporter(world.coordinator.core).collect(world.kernel.now, connected=True, rejected={})
    assert promtool("check", "metrics", stdin=render(samples)).returncode == 0
    return {
        name.removeprefix("fog_serving_"): {labels[1:]: value for labels, value in series}
        for name, series in samples.items()
        if name.startswith(("fog_serving_source_", "fog_serving_events_"))
    }


def test_nodes_of_any_tier_join_and_leave_as_their_configuration_changes(world):
    world.serve_sources()
    assert states(world) == {"node-1": "answering", "node-2": "answering"}
    equip(world, "cloud-2", belt="folder")
    equip(world, "node-2", door="rtsp")
    world.wait_until(lambda: states(world) == {"cloud-2": "answering", "node-1": "answering"})
    world.wait_until(lambda: not world.coordinator.ask(ReadNode("node-2")).workers)


def test_each_refusal_says_what_the_node_lacks(world):
    equip(world, "node-2", brokers=("office",), belt="rtsp")
    equip(world, "node-3", belt="mqtt")
    equip(world, "cloud-2", door="rtsp", pump="mqtt")
    equip(world, "cloud-1", brokers=())
    world.serve("m:1", method=METHOD, nodes={"select": {"names": list(world.nodes)}})
    notes = {node: server.note for node, server in world.servers().items() if server.state == "refused"}
    assert notes.keys() == world.nodes.keys() - {"node-1"}
    assert "(only on office); add `brokers: {plant: {host: HOST, publish_under: TOPIC}}`" in notes["node-2"]
    assert notes["node-3"] == "its source belt gives readings, but the model takes images"
    assert notes["cloud-2"].startswith("has no source belt (it has door, pump); add one under `sources`")
    assert notes["cloud-1"].startswith("has no source belt (it has none)")


@pytest.mark.parametrize("command", ["job.submit", "job.plan"])
def test_a_source_that_no_selected_node_has_is_refused_at_once(world, command):
    def error(source: str, **select) -> str:
        job = serving_job(method={**METHOD, "sources": [source]}, nodes={"select": select})
        reply = world.coordinator.request(command, spec=job)
        assert reply.exit_code == 2
        return reply.error

    assert "no node has a source named blet, did you mean belt? The fleet has belt (on node-1, node-2)" in error("blet")
    assert "belt is on node-1, node-2, but the job selects nodes of tier cloud" in error("belt", tier=["cloud"])


def test_one_unknown_source_of_several_is_a_warning_until_a_node_has_it(world):
    world.serve_sources("belt", "door")
    (warning,) = world.coordinator.ask(ReadJob("s")).warnings
    assert warning.startswith("door is not read: no node has a source named door")
    equip(world, "node-3", door="video")
    world.wait_until(lambda: not world.coordinator.ask(ReadJob("s")).warnings)


def test_memory_is_reserved_for_each_camera_that_the_job_reads(world):
    equip(world, "node-2", belt="rtsp", door="device", other="rtsp")
    equip(world, "node-3", belt="folder")
    world.serve_sources("belt", "door")
    without_decoder = reserved_bytes(world, "node-3")
    assert reserved_bytes(world, "node-1") == without_decoder + DECODER_BYTES
    assert reserved_bytes(world, "node-2") == without_decoder + SOURCE_BYTES + 2 * DECODER_BYTES
    equip(world, "node-3", belt="video")
    assert reserved_bytes(world, "node-3") == without_decoder + DECODER_BYTES


def test_a_rollout_keeps_the_sources_and_refuses_a_version_that_they_cannot_feed(world):
    world.serve_sources(hold_s=3)
    signature = world.serving_status().signature
    table_model = world.add_model(b"table", signature=TABLE_MODEL)
    error = world.expect_refusal("rollout.start", job="s", model=table_model, policy={"breaking": True, "canary": 0})
    assert error.startswith("m:2 cannot be fed on node-1, node-2: its source belt gives images")
    world.request("rollout.start", job="s", model=world.add_model(b"next", signature=signature), policy={"canary": 0})
    world.wait_until(lambda: {server.version for server in world.servers().values()} == {3})
    assert settings(world) == (("belt",), "plant", 3)


def test_a_coordinator_that_lost_its_journal_recovers_sources_and_reservations(world):
    world.serve_sources(hold_s=3)
    reserved_before = reserved_bytes(world, "node-1")
    world.coordinator.kill()
    world.coordinator.rows = {}
    world.coordinator.boot()
    world.wait(60.0)
    assert settings(world) == (("belt",), "plant", 3)
    assert states(world) == {"node-1": "answering", "node-2": "answering"}
    assert world.servers()["node-1"].sources == world.reports["node-1"]
    assert reserved_bytes(world, "node-1") == reserved_before


def test_the_retraining_loop_keeps_the_sources(monkeypatch):
    class FedLoopWorld(loops.LoopWorld):
        def serve(self, model):
            for node in self.monitors:
                equip(self, node, belt="mqtt")
            return super().serve(model, method={**METHOD, "hold_s": 3})

    monkeypatch.setattr(loops, "standin_version", lambda content: standin_version(content, signature=TABLE_MODEL))
    world = FedLoopWorld(monkeypatch)
    world.report_labels(100)
    world.start_loop()
    assert world.wait_for_cycle().phase == "promoted"
    assert world.serving_status().version == 2
    assert settings(world) == (("belt",), "plant", 3)


def test_nodes_without_the_source_may_help_with_a_split_model():
    world = SplitWorld()
    equip(world, "pi-1", belt="mqtt")
    files = cnn()
    signature = replace(files.export.signature, features=("a",))
    export = replace(files.export, signature=signature)
    world.coordinator.add_export("m", export, files.contents.values())
    world.serve("m:1", method={**METHOD, "cut": "c1"}, nodes={"select": {}})
    world.wait_until(lambda: states(world)["pi-1"] == "answering")
    assert "helping" in states(world).values()
    assert [node for node, server in world.servers().items() if server.unreported_sources] == ["pi-1"]


def test_reports_are_checked_before_they_are_shown(world):
    equip(world, "node-1", belt="rtsp", door="rtsp")
    world.serve_sources("belt", "pump")
    events = replace(live_source("node-1").events, broker="other", topic="a\nb", problem="\x1b[2J")
    claimed = live_source("node-1", kind="mqtt", problem="\x07", last_fault="\u202e", faults={"\r": 1}, events=events)
    # The job does not name `door`, and the node has no `pump`.
    world.report("node-1", claimed, claimed, live_source("node-1", "door"), live_source("node-1", "pump"))
    (shown,) = world.servers()["node-1"].sources
    assert (shown.kind, shown.problem, shown.last_fault, shown.faults) == ("rtsp", "�", "�", {" ": 1})
    assert (shown.events.broker, shown.events.topic, shown.events.problem) == ("plant", "a b", "�[2J")
    assert world.coordinator.ask(ReadNode("node-1")).workers[0].sources == (shown,)
    assert {source for series in scrape(world).values() for _, source in series} == {"belt"}


def test_the_source_of_an_offline_node_or_a_silent_worker_is_not_live(world):
    world.serve_sources()
    world.reports["node-2"] = ()
    world.nodes["node-1"].power_loss(silent=False)
    world.wait(60.0)
    for server in world.servers().values():
        assert (server.sources, server.unreported_sources) == ((), ("belt",))
    assert not any(worker.sources for worker in world.coordinator.ask(ReadNode("node-1")).workers)
    assert scrape(world)["source_live"] == {("node-2", "belt"): 0}


def test_the_last_report_of_a_worker_that_hangs_is_not_shown(world):
    workers = world.serve_sources().coordinator.core.node_table.get("node-1").workers
    workers["s"] = replace(workers["s"], age_s=31.0)
    assert world.servers()["node-1"].unreported_sources == ("belt",)


def test_counters_survive_restarts_and_series_end_with_the_job(world):
    world.serve_sources()
    events = replace(live_source("node-1").events, connected=False, queued=7, dropped=2)
    world.report("node-1", live_source("node-1", dropped=3, faults={"reconnected": 4, "resized": 1}, events=events))
    world.inject_fault("kill_worker", "node-1")  # its successor reports the same counts again
    world.wait(20.0)
    scrape(world)
    world.wait(5.0)
    world.inject_fault("kill_coordinator")
    world.wait(20.0)
    assert {name: series["node-1", "belt"] for name, series in scrape(world).items()} == {
        "source_live": 1,
        "source_lag_seconds": 0.08,
        "source_answers_total": 80,
        "source_dropped_total": 6,
        "source_faults_total": 10,
        "events_connected": 0,
        "events_queued": 7,
        "events_sent_total": 80,
        "events_dropped_total": 4,
    }
    world.request("job.pause", job="s")
    world.wait(20.0)
    assert all(name.endswith("_total") for name in scrape(world))
    world.request("job.stop", job="s")
    world.wait(400.0)
    assert scrape(world) == {}


def test_every_source_of_a_full_node_is_counted(world):
    names = [f"folder-{number}" for number in range(MAX_SOURCES)]
    equip(world, "node-1", **dict.fromkeys(names, "folder"))
    world.reports["node-1"] = tuple(live_source("node-1", name) for name in names)
    world.serve_sources(*names)
    assert scrape(world)["events_sent_total"] == {("node-1", name): 40 for name in names}
