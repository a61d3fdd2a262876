"""An operator reads the drift of a simulated fleet, and tells its nodes what is normal."""

import contextlib
import copy

import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused, TimedOut
from fog_common.wire.api.requests import AcceptDrift, CloseAlarms, ListAlarms
from fog_common.wire.control.messages import Request
from fog_common.wire.serving.drift_text import describe_drift
from fog_common.wire.serving.monitoring import ACCEPTANCE_LIFETIME_S, DriftState
from fog_coordinator.alarms.records import AlarmRecord
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.security.operators import Operators
from fogctl.commands.doctor import check_attention
from foglearn.connection import Fleet
from support.drift import DriftWorld, alarm
from support.split import SplitWorld
from support.terminal import SimClient, Terminal


@pytest.fixture
def world(monkeypatch):
    return DriftWorld(monkeypatch).serve().report({"node-1": alarm()})


@pytest.fixture(autouse=True)
def no_pause_between_polls(monkeypatch):
    monkeypatch.setattr("foglearn.job_polling.POLL_S", 0.0)


def api(world):
    client = SimClient(world)
    client.request_delay_s = 1.0
    return Fleet(client, contextlib.ExitStack())


def alarms(world):
    return world.coordinator.ask(ListAlarms("all")).alarms


def test_drift_is_one_slow_alarm_with_one_message_until_the_inputs_are_back(monkeypatch):
    notices = []
    monkeypatch.setattr("fog_coordinator.alarms.notifier.Notifier.add", lambda _, notice: notices.append(notice.kind))
    world = DriftWorld(monkeypatch).serve().report({"node-1": alarm()})
    for fault in ("kill_worker", "kill_agent", "kill_coordinator"):
        world.inject_fault(fault, "" if fault == "kill_coordinator" else "node-1")
        world.wait(40.0)
    world.report({"node-1": replace(alarm(), feature="top probability", score=7.0)})
    (one,) = alarms(world)
    assert (one.kind, one.machine, one.open, one.causes) == ("slow", "node-1", True, ("heat", "the model's answers"))
    assert one.text.endswith("most of all in heat and the model's answers; it has grown since it began")
    assert "--forget --node node-1" in world.expect_refusal("alarms.release", alarms=[1])
    world.report({"node-1": DriftState("steady")}).wait(90.0)
    assert [(each.open, each.verdict) for each in alarms(world)] == [(False, None)] and notices == ["slow"]
    assert "learns nothing" in api(world).alarms.close(1, "normal").effect_text and world.carried_out == []


def test_a_fault_is_no_slow_change_and_alarms_end_with_their_job(world):
    world.report({"node-1": alarm("black")})
    assert [(each.kind, each.open) for each in alarms(world)] == [("unwatched", True), ("slow", False)]
    api(world).alarms.silence("node-1", seconds=60)
    api(world).alarms.close(2, "fault", fault="lamp")
    check, _ = check_attention(SimClient(world))
    assert "black frames" in check.found and "closed as fault" in check.found
    world.request("job.stop", job="s")
    world.wait(90.0)
    assert all(each.ended_at for each in alarms(world))


def test_a_camera_that_its_source_has_reported_gets_no_second_alarm(monkeypatch):
    world = DriftWorld(monkeypatch).serve()
    records = world.coordinator.core.alarms.records
    camera = AlarmRecord(kind="unwatched", machine="node-1/cam", node="node-1", site="home", model="m", started_at=0.5)
    records.add(camera)
    world.report({"node-1": alarm("black"), "node-2": alarm("black")})
    assert [each.machine for each in alarms(world)] == ["node-2", "node-1/cam"]


@pytest.mark.parametrize(("later", "carried_out"), [(alarm(), [("node-1", False)]), (alarm("black"), [])])
def test_the_verdict_normal_reaches_a_node_later_if_it_is_in_the_same_alarm(world, later, carried_out):
    world.inject_fault("black_hole", "node-1", 2 * ACCEPTANCE_LIFETIME_S)
    world.drifts["node-1"] = later
    assert world.coordinator.ask(CloseAlarms((1,), "normal")).alarms[0].effect == "pending"
    world.wait(2 * ACCEPTANCE_LIFETIME_S + 60.0)
    assert world.carried_out == carried_out
    assert alarms(world)[-1].effect == ("learned" if carried_out else "none")
    assert not carried_out or "--forget" in world.expect_refusal("alarms.reopen", alarms=[1])


@pytest.mark.parametrize("sealed", [False, True])
def test_an_acceptance_ends_the_alarms_of_changed_inputs_without_a_restart(monkeypatch, sealed):
    world = DriftWorld(monkeypatch, sealed=sealed).serve().report({"node-1": alarm(), "node-2": alarm("black")})
    worker = world.nodes["node-1"].workers["s"]
    sent = api(world).accept_drift("m")
    assert (sent.nodes, list(sent.skipped)) == (("node-1",), ["node-2"])
    assert [drift.state for drift in api(world).drift("m").values()] == ["steady", "drifting", "steady"]
    api(world).accept_drift("m", nodes="node-2", forget=True)
    world.wait(ACCEPTANCE_LIFETIME_S + 15.0)
    assert world.carried_out == [("node-1", False), ("node-2", True)]
    assert world.nodes["node-1"].workers["s"] is worker
    assert not worker.core.desired.deployment.drift_acceptance
    assert "operator tells node-2 to learn anew what is normal" in world.log("s")


@pytest.mark.parametrize("fault", ["kill_worker", "kill_agent", "kill_coordinator"])
def test_a_restart_neither_loses_nor_repeats_an_acceptance(world, fault):
    world.inject_fault("black_hole", "node-1", 5.0)
    world.coordinator.ask(AcceptDrift("s"))
    for _ in range(2):
        world.inject_fault(fault, "" if fault == "kill_coordinator" else "node-1")
        world.wait(40.0)
        assert world.carried_out == [("node-1", False)]
    assert [(each.verdict, each.effect, each.open) for each in alarms(world)] == [("normal", "learned", False)]


def test_a_node_that_was_cut_off_does_not_accept_later_and_the_operator_is_told(world):
    world.inject_fault("black_hole", "node-1", ACCEPTANCE_LIFETIME_S + 20.0)
    with pytest.raises(TimedOut, match="node-1 did not confirm it"):
        api(world).accept_drift("m")
    world.wait_until(lambda: world.servers()["node-1"].state == "answering")
    world.wait(20.0)
    assert world.carried_out == []
    assert [each.open for each in alarms(world)] == [True]


def test_an_acceptance_after_a_lost_journal_has_a_new_number(world):
    older = copy.deepcopy(world.coordinator.rows["jobs"])
    api(world).accept_drift("m")
    world.coordinator.kill()
    world.coordinator.rows["jobs"] = older
    world.coordinator.boot()
    world.wait(20.0)
    api(world).accept_drift("m", nodes=["node-1"])
    assert len(world.carried_out) == 2


def test_only_the_owner_and_admins_may_accept_and_a_repeated_request_does_nothing(world):
    core = world.coordinator.core
    core.operators = Operators({"operator": "submit", "ada": "submit", "bob": "read", "eve": "admin"})

    def exit_code(user, request=Request("once", "drift.accept", {"job": "s", "nodes": ["node-1"], "forget": True})):
        request_dispatch.handle_request(core, world.kernel.now, user, "x", request)
        world.wait(1.5)
        return world.coordinator.replies.pop("x").exit_code

    assert exit_code("ada", Request("close", "alarms.close", {"alarms": [1], "verdict": "normal"})) == 4
    assert [exit_code(user) for user in ("ada", "bob", "node-1", "eve", "eve")] == [4, 4, 4, 0, 0]
    assert world.carried_out == [("node-1", True)]
    entries = core.audit.last_entries(9)
    assert [entry.user for entry in entries if (entry.verb, entry.outcome) == ("drift.accept", "done")] == ["eve"]


def test_no_node_is_told_if_a_named_one_cannot_be(world):
    world.nodes["node-2"].power_loss(silent=False)
    world.report({"node-3": None})
    with pytest.raises(Refused, match=r"node-2: .*offline.*node-3: does not measure drift.*nothing was changed"):
        api(world).accept_drift("m", nodes=["node-1", "node-2", "node-3"])
    with pytest.raises(ConfigError, match="unknown node, did you mean 'node-1'"):
        api(world).accept_drift("m", nodes=["node1"])
    assert world.carried_out == []
    assert list(api(world).accept_drift("m").skipped) == ["node-2"]


def test_a_helper_of_a_split_model_is_neither_shown_nor_told(monkeypatch):
    world = SplitWorld().split("c1", {"tier": ["cloud"]}, fallback=False)
    terminal = Terminal(monkeypatch, 120, world)
    terminal.run_commands("drift m")
    terminal.run_commands("drift m --accept --node cloud-1", code=4)
    (_, shown), (_, refusal) = terminal.screens
    assert "pi-1" in shown and "cloud-1" not in shown
    assert "drift is measured where the requests arrive" in refusal


def test_a_paused_job_accepts_nothing(world):
    world.request("job.pause", job="s")
    world.wait(10.0)
    assert "s is paused" in world.expect_refusal("drift.accept", job="s")


def test_the_command_explains_bad_options(world, monkeypatch):
    terminal = Terminal(monkeypatch, 120, world)
    terminal.run_commands(
        "drift m --accept --forget", "drift m:1", "drift m --node site=home", "drift m --node pi", "drift x", code=2
    )
    terminal.run_commands("drift s", code=2)
    expected = ("only one of", "without a version", "expected names", "unknown node", "no job serves x", "s is a job")
    assert all(words in output for words, (_, output) in zip(expected, terminal.screens, strict=True))


def test_the_command_gives_the_option_for_a_node_that_it_leaves_out(monkeypatch):
    world = DriftWorld(monkeypatch).serve().report({"node-2": alarm("black")})
    terminal = Terminal(monkeypatch, 200, world)
    terminal.run_commands("drift m --accept", code=4)
    assert "If it is normal there, add `--node node-2`" in terminal.screens[-1][1]


def test_doctor_and_the_metrics_name_the_cause(world):
    learning = DriftState("learning", 5, 0.1, "heat", 0.0)
    world.report({"node-1": replace(alarm("stuck"), feature="heat\x1b[2J"), "node-2": learning, "node-3": DriftState()})
    (check,) = check_attention(SimClient(world))
    assert "is stuck at one value" in check.found and "\x1b" not in check.found
    samples = MetricsExporter(world.coordinator.core).collect(world.kernel.now, connected=True, rejected={})
    assert dict(samples["fog_serving_drifting"]) == {("s", "node-1"): 1, ("s", "node-2"): 0}
    assert dict(samples["fog_serving_drift_score"]) == {("s", "node-1"): 3, ("s", "node-2"): 0}
    assert [labels for labels, value in samples["fog_serving_drift_cause"] if value] == [("s", "node-1", "stuck")]


@pytest.mark.parametrize(
    ("drift", "ending"),
    [
        (DriftState("drifting", 9, 0.4, "heat"), "a slow change of its inputs, most of all in heat"),
        (DriftState("learning", 2), "needs more requests before it can notice drift"),
        (DriftState("learning", 5, feature="heat", learning_left_s=1_209_000.0), "for another 14 days"),
    ],
)
def test_a_state_is_described_in_words(drift, ending):
    assert describe_drift(drift).endswith(ending)
