"""The gate on faults, with trained baselines and real monitors in a simulated fleet."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.lesson_store import Entry, LessonStore, StoredMachine
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.monitor.fault_comparison import FaultComparison
from fog_agent.worker.monitor.monitor import Monitor
from fog_common.bus.base import BrokerConfig
from fog_common.files.store import load_file
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import CloseAlarms, ReadAttention, ReadRollout
from fog_common.wire.api.rollouts import ENDED_ROLLOUT_PHASES
from fog_common.wire.data.baselines import HISTORY_INPUT, MachinePlace
from fog_common.wire.serving.alarms import Episode, MachineId
from fog_common.wire.serving.verdicts import GivenVerdict
from fog_coordinator.serving.rollout_splice import baselines_in
from fog_learning.core.model_card import read_card
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.inference.messages import InferRequest
from fog_learning.serving.inference.onnx_sessions import CpuGraph, runtime_session
from fog_learning.serving.inference.session import ModelSession
from fog_learning.sums.baseline.teaching.samples import AlarmSample, KeptInput
from fog_learning.sums.baseline.teaching.stored_inputs import pack_inputs
from support.fed_fleet import equip
from support.machines import Trained, hall, pump
from support.sensors import FakeSensor
from support.serving import ServingWorld
from support.terminal import Terminal
from support.watched_fleet import PUMP_MODEL

FEATURES = ("current", "flow", "pressure")
SLOW, STOPPED = 0.6, 0.0


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    """All but `first` have learned that both pumps may run slowly."""
    speeds = np.repeat([1.0, SLOW], 400)
    wider = hall(a=pump(speeds), b=pump(speeds, 1))
    tables = {
        "first": hall(a=pump(800), b=pump(800, 1)),
        "wider": wider,
        "fewer": wider[["time", "machine", "pressure", "flow"]],
        "other": wider.rename(columns={"flow": "heat"}),
    }
    return {name: Trained(tmp_path_factory.mktemp(name), table) for name, table in tables.items()}


def store_fault(folder, speed, alarm=1, threshold=1.0, verdict="fault", series="a"):
    windows = pump([speed] * 50, 7)[list(FEATURES)].to_numpy().reshape(5, 1, 10, 3).transpose(0, 1, 3, 2)
    arrays = ({"input": window.copy(), HISTORY_INPUT: np.full((1, 6), np.nan)} for window in windows)
    inputs = [KeptInput(1, 0, pack_inputs(each, PUMP_MODEL)) for each in arrays]
    given = GivenVerdict(alarm=alarm, model="m", episodes=("e",), verdict=verdict, since=0, at=1, user="alice")
    machine = StoredMachine("m", MachinePlace("node-1", "hall", "pump", names_machines=True), series)
    entry = Entry(key=given.key, machine=machine, at=0, first_time=0, last_time=1, given=given)
    store = LessonStore(folder)
    store.file.parent.mkdir(parents=True, exist_ok=True)
    store.save([(entry, AlarmSample(0, 1, FEATURES, threshold, inputs=inputs))])
    return store


class GatedWorld(ServingWorld):
    """Two nodes serve `m:1`. Only node-1 may report alarms."""

    def __init__(self, patch, folder, versions, has_alarms=True, sources=("pump",)):
        super().__init__()
        self.folder, self.versions, sessions = folder, versions, {}
        node = self.nodes["node-1"]
        setup = WorkerSetup("node-1", "hall", "edge", "main", BrokerConfig(), str(folder), "s", 1, alarms=AlarmPolicy())

        def fetch_sample(_):
            desired = node.workers["s"].core.desired
            deployment = desired and desired.deployment
            for release in deployment.releases if deployment else ():
                if release.version not in sessions:
                    graph = CpuGraph(runtime_session(load_file(self.coordinator.files, release.export.whole)))
                    sessions[release.version] = ModelSession(graph, release, 8)
            return None, ServedVersions("m", 0, {}), deployment

        monitor = Monitor(setup, "m", Drift(enabled=False), 1.0, fetch_sample, sessions)
        on_state = AgentCore.on_worker_state

        def with_monitor(core, job, state, *rest):
            if core.node == "node-1" and "s" in node.workers:
                monitor.tick()
                state = monitor.add_to_report(state)
            on_state(core, job, state, *rest)

        patch.setattr(AgentCore, "on_worker_state", with_monitor)
        if has_alarms:
            node.profile = replace(node.profile, evidence_viewers=("alice",))
        for name in ("node-1", "node-2"):
            equip(self, name, pump="mqtt")
        self.serve(self.add("first"), method={"name": "serve", "sources": list(sources)})

    def add(self, name):
        content = self.versions[name].content
        version = ModelVersion(name="m", source=self.coordinator.files.put(content), card=read_card("m", content)[0])
        return self.coordinator.core.models.add(version).ref

    def confirm(self, speed, series="a"):
        alarms = self.coordinator.core.alarms
        at = alarms.unix_time(self.kernel.now)
        keys = {"key": "e", "revision": 1, "model": "m", "version": 1, "kind": "anomaly"}
        episode = Episode(**keys, machine=MachineId("pump", series), started_at=at, recurred_at=at, ended_at=at)
        alarms.records.add_episode("node-1", "hall", episode, at)
        self.coordinator.ask(CloseAlarms((1,), "fault"))
        return store_fault(self.folder, speed, series=series)

    @property
    def rollout(self):
        return self.coordinator.ask(ReadRollout())

    def roll_out(self, name="wider", **policy):
        self.request("rollout.start", job="s", model=self.add(name), policy=policy)
        return self.outcome()

    def outcome(self):
        self.wait_until(lambda: self.rollout.stalled or self.rollout.phase in ENDED_ROLLOUT_PHASES)
        return self.rollout


@pytest.fixture
def world(monkeypatch, tmp_path, versions):
    return GatedWorld(monkeypatch, tmp_path, versions)


@pytest.mark.parametrize(
    ("name", "speed", "threshold", "result"),
    [
        ("wider", STOPPED, 1.0, "passed"),
        ("wider", SLOW, 1.0, "lost"),
        ("wider", SLOW, 1e-6, "passed"),
        ("wider", 1.0, 1.0, "passed"),  # the old version misses it too
        ("fewer", SLOW, 1.0, "lost"),
        ("other", SLOW, 1.0, "unfit"),
    ],
)
def test_a_node_tests_a_fault_until_it_is_taken_back(tmp_path, versions, name, speed, threshold, result):
    comparison = FaultComparison(1, tmp_path, "m")
    for verdict, results in (("fault", [result]), (None, [])):
        store_fault(tmp_path, speed, threshold=threshold, verdict=verdict)
        comparison.advance(versions["first"].model._session, versions[name].model._session)
        assert [test.result for test in comparison.tests] == results


def test_a_version_takes_over_without_any_request(world):
    began_at = world.kernel.now
    assert world.roll_out().line == "m:2 has replaced m:1, with no confirmed fault to test"
    assert world.kernel.now - began_at < 20
    world.confirm(STOPPED)
    assert world.roll_out("first").line == "m:3 has replaced m:2, and loses no confirmed fault (1 tested)"


@pytest.mark.parametrize("keys", [{"has_alarms": False}, {"sources": ()}])
def test_agreement_stays_the_gate_where_no_fault_can_be_confirmed(monkeypatch, tmp_path, versions, keys):
    assert "0 of 200 shadowed requests" in GatedWorld(monkeypatch, tmp_path, versions, **keys).roll_out().line


@pytest.mark.parametrize("option", ["--gate agreement", "--min-agreement 98%"])
def test_a_user_can_ask_for_agreement_at_first_or_later(world, monkeypatch, option):
    world.confirm(SLOW).erase(["e"])
    assert "your decision" in world.roll_out().line
    terminal = Terminal(monkeypatch, 100, world)
    for _ in range(2):
        terminal.run_commands(f"rollout m:2 {option} --no-wait")
        assert "0 of 200 shadowed requests" in world.outcome().line
        world.request("rollout.steer", job="s", action="abort")
        world.outcome()


def test_a_lost_fault_holds_back_only_its_machine(world, monkeypatch, versions):
    world.confirm(SLOW)
    Terminal(monkeypatch, 100, world).run_commands(f"rollout {world.add('wider')}", request_delay_s=1.0)
    assert world.rollout.answering == {3: 2}
    assert "a copy of m:2, which misses the fault of alarm 1 (hall/a)" in world.rollout.line
    _, requested, copy = world.coordinator.core.models.versions("m")
    model = baselines_in(copy, load_file(world.coordinator.files, copy.source))
    assert model.states_of(1) == versions["first"].baselines.states_of(1)
    assert model.states_of(2) == versions["wider"].baselines.states_of(2)
    assert requested.set_aside and not copy.set_aside


def test_a_copy_waits_for_the_standby_and_outlasts_restarts(world):
    world.confirm(SLOW)
    world.coordinator.core.files.shared_store = SimpleNamespace(is_shared=lambda _: False, problem=None, damaged=())
    assert world.roll_out().new == 2
    for phase in ("canary", "done"):
        world.coordinator.kill()
        world.coordinator.boot()
        world.wait_until(lambda phase=phase: world.coordinator.core and world.rollout.phase == phase)
    assert world.rollout.new == len(world.coordinator.core.models.versions("m")) == 3


@pytest.mark.parametrize(
    ("name", "series", "text"),
    [
        ("fewer", "a", "alarm 1 (hall/a), and no machine can be held back alone (the versions take different inputs)"),
        ("wider", "z", "neither version has learned the machine of alarm 1"),
        ("other", "a", "it cannot be tested on the evidence of alarm 1 (hall/a)"),
    ],
)
def test_a_person_decides_where_no_machine_can_be_held_back(world, name, series, text):
    world.confirm(SLOW, series)
    assert text in world.roll_out(name, breaking=True, canary=0).line
    world.request("rollout.steer", job="s", action="abort")
    assert world.outcome().answering == {1: 2}


@pytest.mark.parametrize(
    ("lose", "text"),
    [(lambda store: store.erase(["e"]), "was erased or lost"), (lambda store: store.file.unlink(), "is out of reach")],
)
def test_a_person_is_asked_once_about_a_test_that_is_gone(world, lose, text):
    lose(world.confirm(SLOW))
    status = world.roll_out()
    assert f"alarm 1 (hall/a) {text}" in status.line and "--promote" in status.advice
    world.wait(200)
    assert world.rollout.answering == {1: 2}
    assert any(text in item.text for item in world.coordinator.ask(ReadAttention()).items)
    world.request("rollout.steer", job="s", action="promote")
    assert world.outcome().line == "m:2 has replaced m:1"
    assert world.roll_out().phase == "done"


def test_it_goes_on_when_the_node_with_the_test_is_back(world):
    world.confirm(STOPPED)
    world.inject_fault("kill_agent", "node-1", 150.0)
    world.wait(60)
    assert "alarm 1 (hall/a) is out of reach" in world.roll_out().line
    world.wait_until(lambda: world.rollout.phase == "done")
    assert "(1 tested)" in world.rollout.line


@pytest.mark.parametrize("policy", [{}, {"canary": 0}])
def test_a_switch_answers_each_window_and_never_returns_to_the_old_version(world, versions, policy):
    node, sensor, replies = world.nodes["node-1"], FakeSensor(topic="p/{machine}"), []
    rows = pump(400)[list(FEATURES)].to_dict("records")
    world.request("rollout.start", job="s", model=world.add("wider"), policy=policy)
    for row in rows:
        served = node.workers["s"].core.host.served_versions
        sensor.state.set_model(served.signatures[served.default_version])
        sensor.send("p/a", row, after_s=1.0)
        while sensor.examples:
            node.send_request("s", InferRequest(sensor.examples.pop().inputs), replies.append)
        world.kernel.run(world.kernel.now + 0.05)
    world.wait(2)
    answered_by = [reply.version for reply in replies]
    assert len(answered_by) == (len(rows) - 10) // 2 + 1
    assert answered_by == sorted(answered_by) and {*answered_by} == {1, 2}


@pytest.mark.parametrize(("small_nodes", "has_fault"), [(1, True), (2, True), (2, False)])
def test_a_fault_on_a_node_without_room_for_both_versions_waits_for_a_person(world, small_nodes, has_fault):
    if has_fault:
        world.confirm(STOPPED)
    for name in ("node-1", "node-2")[:small_nodes]:
        node = world.nodes[name]
        reserved_bytes = world.coordinator.core.node_table.get(name).serving_bytes
        node.profile = replace(node.profile, memory_bytes=reserved_bytes + 1000)
        equip(world, name, pump="mqtt")
    status = world.roll_out("first")
    if has_fault:
        assert status.stalled and "waits for your decision" in status.line and "alarm 1" in status.line
        world.request("rollout.steer", job="s", action="promote")
        status = world.outcome()
    assert status.phase == "done" and "swapped in place on node-1" in status.line
