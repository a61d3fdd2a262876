"""Rollouts in a simulated fleet: the real coordinator, agents, hosts and machines, with stand-in models."""

from __future__ import annotations

import copy
from itertools import count, cycle
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.files.store import stored_file
from fog_common.runtime.effects import Compute
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.control.messages import Request
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import ServedColumn, TensorSpec
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.registry.registry import MissingExport
from fog_coordinator.security.operators import Operators
from fog_learning.serving.inference.session import ModelSession
from fog_sim.faults import FaultKind
from fog_sim.worker import SimWorker
from support.rollouts import NODES, RolloutWorld, on_all_nodes
from support.serving import REQUEST, SIGNATURE, ServingWorld


def poison(monkeypatch: pytest.MonkeyPatch, nodes: tuple[str, ...] = NODES, crashes: bool = True) -> None:
    """On these nodes the load of version 2 ends the worker, or never ends."""
    done = SimWorker._op_done

    def op_done(worker: SimWorker, compute: Compute, *results: Any) -> None:
        if compute.op != "load" or compute.argument.version != 2 or worker.node.name not in nodes:
            done(worker, compute, *results)
        elif crashes:
            worker.kill()
            worker.node.on_worker_exited(worker, -11)

    monkeypatch.setattr(SimWorker, "_op_done", op_done)


def test_a_rollout_and_its_rollback_lose_no_request():
    world = RolloutWorld("node-2")
    assert world.request("rollout.start", job="s", model=world.add_model(b"second"))["canaries"] == ["node-2"]
    world.wait_until(lambda: world.rollout.counts.requests > 150)
    assert world.replies.keys() == {1} and "m:2 is a canary on node-2" in world.status("s")["line"]
    assert [node for node in NODES if stored_file(b"second").digest in world.nodes[node].disk.files.names()] == [
        "node-2"
    ]
    world.busy_nodes = NODES
    end = world.wait_until_settled()
    assert (end.phase, end.answering, world.answering_versions()) == ("done", {2: 3}, on_all_nodes(2))
    assert end.counts.requests >= 200 and [gate.passed for gate in end.gates] == [True] * 4
    assert world.core.job_table["s"].job.model_versions() == {("m", 1), ("m", 2)}
    assert "--rollback" in world.expect_refusal("rollout.steer", job="s", action="abort")
    for _ in range(2):
        assert (world.steer("rollback").wait_until_settled().phase, world.answering_versions()) == (
            "rolled_back",
            on_all_nodes(1),
        )
    assert world.replies.keys() == {1, 2} and world.core.job_table["s"].job.model_versions() == {("m", 1)}


@pytest.mark.parametrize(
    ("content", "reason", "advice"),
    [
        (b"standin:contrary", "agreement 0%, needed at least 98%", "--min-agreement"),
        (b"standin:slow", "p95 2.000 ms, needed at most 1.2 x 1.000 ms", "--max-slowdown"),
        (b"standin:failing", "errors 100%, needed at most 0% + 0.1%", "--max-more-errors"),
        (b"standin:broken", "it is not a model", ""),
        (b"damaged", "node-1: cannot fetch file", ""),
    ],
)
def test_a_bad_version_never_answers(content: bytes, reason: str, advice: str):
    world = RolloutWorld("node-1").roll_out(content)
    world.coordinator.files.contents[stored_file(b"damaged").digest] = b"Damaged"
    end = world.wait_until_settled()
    assert end.phase == "rolled_back" and reason in end.line and advice in end.advice
    assert end.line in world.log("s") and world.replies.keys() == {1}
    assert world.roll_out(b"third").wait_until_settled().answering == {3: 3}


def test_the_order_of_the_timed_runs_favours_neither_version(monkeypatch: pytest.MonkeyPatch):
    times = cycle([0.02, 0.01])
    monkeypatch.setattr(ModelSession, "seconds", lambda *_: next(times))
    counts = RolloutWorld("node-1").roll_out().wait_until_settled().counts
    assert counts.active_p95_s == counts.standby_p95_s > 0


def test_without_requests_a_version_stays_a_canary_until_an_operator_decides():
    world = RolloutWorld().roll_out()
    world.wait(150.0)
    assert (
        world.rollout.stalled and world.rollout.line == "m:2 stays a canary on node-1: only 0 of 20 shadowed requests"
    )
    assert "--abort" in world.expect_refusal("rollout.start", job="s", model=world.add_model(b"third"))
    policy = world.request("rollout.start", job="s", model="m:2", policy={"min_agreement": 0.5})["policy"]
    assert (policy["min_requests"], policy["min_agreement"]) == (20, 0.5)
    assert world.steer("abort").wait_until_settled().answering == {1: 3}
    assert "--canary 0%" in world.expect_refusal("rollout.steer", job="s", action="promote")
    assert world.request("rollout.start", job="s", model="m:1")["line"] == "s serves m:1 already"
    assert world.roll_out().steer("promote").steer("promote").wait_until_settled().answering == {4: 3}


def test_the_canary_goes_where_the_requests_are():
    world = RolloutWorld("node-1").roll_out()
    world.nodes["node-1"].power_loss()
    world.busy_nodes = ("node-3",)
    end = world.wait_until_settled()
    assert (end.answering, end.behind) == ({2: 2}, {"node-1": ""})


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        (
            {"signature": replace(SIGNATURE, classes=("a", "c", "b"))},
            "its class 1 is 'c', not 'b'; if they are ready for that, pass --breaking",
        ),
        (
            {"signature": replace(SIGNATURE, inputs=(TensorSpec("input", "FP32", (-1, 5)),))},
            "its input 0 is 'input FP32 [-1, 5]'",
        ),
        ({"signature": replace(SIGNATURE, own_scale=True)}, "has no input scaling for this node"),
        ({"memory_bytes": 10**12}, "MB needed"),
    ],
)
def test_an_incompatible_version_is_refused_and_changes_nothing(fields: dict[str, Any], reason: str):
    world = RolloutWorld()
    for node in world.core.node_table:
        node.gauges["memory_free_bytes"] = 1e9
    model, row = world.add_model(b"other", **fields), world.core.job_table["s"].job.row()
    assert reason in world.expect_refusal("rollout.start", job="s", model=model)
    assert world.core.job_table["s"].job.row() == row
    if "--breaking" in reason:
        world.request("rollout.start", job="s", model=model, policy={"breaking": True, "canary": 0})
        assert world.wait_until_settled().answering == {2: 3}


@pytest.mark.parametrize(
    ("column", "reason"),
    [
        (ServedColumn("a", "time", True), "its column 'a' takes a time, not a number"),
        (ServedColumn("a"), "'a' may not be missing"),
    ],
)
def test_a_column_that_takes_other_values_would_break_clients(column: ServedColumn, reason: str):
    world, inputs = ServingWorld(1), (TensorSpec("input", "FP64", (-1, 1)),)
    old = replace(SIGNATURE, inputs=inputs, features=("a",), columns=(ServedColumn("a", optional=True),))
    model = world.serve(world.add_model(signature=old)).add_model(b"other", signature=replace(old, columns=(column,)))
    assert reason in world.expect_refusal("rollout.start", job="s", model=model)


@pytest.mark.parametrize("fails", [False, True])
def test_a_rollout_waits_for_the_export_and_rolls_back_if_that_fails(fails: bool, monkeypatch: pytest.MonkeyPatch):
    world = RolloutWorld("node-1")
    monkeypatch.setattr(world.core.models, "export", lambda *_: MissingExport("soon", pending=True))
    world.roll_out().wait(5.0)
    assert world.rollout.phase == "exporting" and ("m", 2) in world.core.job_table["s"].job.model_versions()
    monkeypatch.undo()
    if fails:
        monkeypatch.setattr(world.core.models, "export", lambda *_: MissingExport("no export"))
    assert world.wait_until_settled().line == (
        "m:2 was rolled back to m:1: no export" if fails else "m:2 has replaced m:1"
    )
    assert not fails or world.expect_refusal("rollout.start", job="s", model="m:2") == "no export"


@pytest.mark.parametrize(("node", "away_s"), [("node-1", 0.0), ("node-3", 0.0), ("node-1", 300.0)])
def test_a_version_that_crashes_a_worker_is_rolled_back(node: str, away_s: float, monkeypatch: pytest.MonkeyPatch):
    poison(monkeypatch, (node,))
    world = RolloutWorld("node-1").roll_out()
    if away_s:
        world.wait_until(lambda: not world.nodes[node].workers)
        world.busy_nodes = ()
        world.inject_fault("kill_coordinator", seconds=away_s)
        world.wait(away_s)
    end = world.wait_until_settled()
    assert f"{node}: its worker ended 2 times: killed by SIGSEGV" in end.line and 2 not in world.replies
    assert world.answering_versions() == on_all_nodes(1)


@pytest.mark.parametrize("forward", [True, False])
def test_another_version_revives_a_node_that_gave_the_job_up(forward: bool, monkeypatch: pytest.MonkeyPatch):
    world = RolloutWorld()
    world.roll_out(canary=0).wait_until_settled()
    poison(monkeypatch, ("node-3",))
    world.inject_fault("kill_worker", "node-3")
    world.wait(100.0)
    world.wait_until(lambda: world.servers()["node-3"].state == "refused")
    (world.roll_out(b"third", canary=0) if forward else world.steer("rollback")).wait_until_settled()
    world.wait_until(lambda: world.answering_versions() == on_all_nodes(3 if forward else 1))


def test_a_worker_whose_load_hangs_is_replaced(monkeypatch: pytest.MonkeyPatch):
    poison(monkeypatch, crashes=False)
    world = RolloutWorld().roll_out(load_timeout_s=10)
    assert world.wait_until_settled().line.endswith("loading does not finish")
    assert world.roll_out(b"third", canary=0).wait_until_settled().answering == {3: 3}


def test_nodes_that_were_away_catch_up_or_keep_their_version(monkeypatch: pytest.MonkeyPatch):
    poison(monkeypatch, ("node-3",))
    world = RolloutWorld("node-1")
    world.inject_fault("cut", "node-2", 60.0)
    world.inject_fault("power_loss", "node-3", 60.0)
    assert (world.roll_out().wait_until_settled().phase, world.answering_versions()) == (
        "done",
        {"node-1": 2, "node-2": 1},
    )
    world.busy_nodes = ()
    world.wait_until(
        lambda: world.rollout.behind["node-3"] and world.answering_versions() == {**on_all_nodes(2), "node-3": 1}
    )
    assert any(line.startswith("node-3: stays with m:1: its worker ended 2 times") for line in world.log("s"))
    monkeypatch.undo()
    world.request("rollout.start", job="s", model="m:2")
    world.wait_until(lambda: not world.rollout.behind)
    assert world.answering_versions() == on_all_nodes(2)


def test_a_late_node_without_its_scale_answers_with_the_old_version():
    world = RolloutWorld()
    world.inject_fault("kill_agent", "node-3", 20.0)
    card = ModelCard(job="a", model={}, scale="per_node", scales=dict.fromkeys(NODES[:2], Scale((0.0,), (1.0,))))
    world.request(
        "rollout.start",
        job="s",
        model=world.add_model(b"own", signature=replace(SIGNATURE, own_scale=True), card=card),
        policy={"canary": 0},
    )
    world.wait_until(lambda: world.rollout.behind.get("node-3"))
    world.wait(15.0)
    assert world.answering_versions() == {**on_all_nodes(2), "node-3": 1}


@pytest.mark.parametrize(
    "phase", [*(pytest.param(phase, marks=pytest.mark.slow) for phase in ("canary", "loading")), "switching"]
)
@pytest.mark.parametrize("fault", ["kill_coordinator", "restart_broker", "kill_worker"])
def test_a_rollout_survives_a_restart_in_each_phase(phase: str, fault: FaultKind):
    world = RolloutWorld("node-1").roll_out(min_requests=40, load_timeout_s=20)
    world.wait_until(lambda: world.rollout.phase == phase and world.rollout.counts.requests)
    world.inject_fault(fault, "node-1" if fault == "kill_worker" else "", 25.0)
    world.wait(25.0)
    assert world.wait_until_settled().phase == "done" and (fault == "kill_worker" or None not in world.replies)
    world.wait_until(lambda: world.answering_versions() == on_all_nodes(2))


def test_pausing_the_job_stops_the_timeouts_of_its_rollout():
    world = RolloutWorld().roll_out(canary=0, load_timeout_s=10)
    world.request("job.pause", job="s")
    world.wait(30.0)
    assert world.rollout.stalled
    world.request("job.resume", job="s")
    assert world.wait_until_settled().answering == {2: 3}


def test_an_older_journal_does_not_undo_a_rollout():
    world = RolloutWorld()
    older = copy.deepcopy(world.coordinator.rows["jobs"])
    world.roll_out(canary=0).wait_until_settled()
    world.wait(2.0)
    world.coordinator.kill()
    world.coordinator.rows["jobs"] = older
    world.coordinator.boot()
    world.wait(20.0)
    assert (world.rollout.new, world.answering_versions()) == (2, on_all_nodes(2))


def test_only_the_owner_and_admins_may_roll_out_and_a_repeated_request_does_nothing():
    world = RolloutWorld()
    world.core.operators = Operators({"operator": "submit", "ada": "submit", "bob": "read", "eve": "admin"})
    start = Request("once", "rollout.start", {"job": "s", "model": world.add_model(b"standin:broken")})

    def code(user: str, request: Request) -> int:
        request_dispatch.handle_request(world.core, world.kernel.now, user, "x", request)
        world.wait(1.5)
        return world.coordinator.replies.pop("x").exit_code

    assert [code(user, start) for user in ("ada", "bob", "node-1", "eve")] == [4, 4, 4, 0]
    assert (
        code("ada", Request("r", "rollout.steer", {"job": "s", "action": "abort"})) == 4
        and code("bob", Request("r", "rollout.status")) == 0
    )
    began = world.wait_until_settled().started_at
    assert [
        entry.user
        for entry in world.core.audit.last_entries(9)
        if (entry.verb, entry.outcome) == ("rollout.start", "done")
    ] == ["eve"]
    world.inject_fault("kill_coordinator")
    assert code("eve", start) == 0 and world.rollout.started_at == began


def test_a_version_that_takes_nodes_down_is_stopped_after_the_second_canary(monkeypatch: pytest.MonkeyPatch):
    world, done = RolloutWorld(), SimWorker._op_done

    def op_done(worker: SimWorker, compute: Compute, *results: Any) -> None:
        if compute.op == "load":
            world.kernel.after(0.0, worker.node.power_loss)
        else:
            done(worker, compute, *results)

    monkeypatch.setattr(SimWorker, "_op_done", op_done)
    assert (
        "the canary node-1 went offline, and so did the next one, node-2" in world.roll_out().wait_until_settled().line
    )
    assert world.answering_versions() == {"node-3": 1}


@pytest.mark.parametrize("fault", ["kill_coordinator", "restart_broker", "cut"])
def test_an_outage_is_not_blamed_on_the_version(fault: FaultKind):
    world = RolloutWorld().roll_out()
    world.nodes["node-1"].power_loss()
    world.wait_until(lambda: world.rollout.canaries == ("node-2",))
    for target in NODES[1:] if fault == "cut" else ("",):
        world.inject_fault(fault, target, 60.0)
    world.wait(100.0)
    assert world.rollout.phase == "canary"


@pytest.mark.parametrize(("after", "action"), [(0, ""), (5, ""), (0, "abort"), (0, "promote")])
def test_a_worker_whose_shadowing_hangs_is_replaced(after: int, action: str, monkeypatch: pytest.MonkeyPatch):
    world, done, shadowed = RolloutWorld("node-1", "node-2"), SimWorker._op_done, count()
    monkeypatch.setattr(
        SimWorker, "_op_done", lambda *call: None if call[1].op == "shadow" and next(shadowed) == after else done(*call)
    )
    world.roll_out(load_timeout_s=25).wait(10.0)
    end = (world.steer(action) if action else world).wait_until_settled()
    assert action == "abort" or "a shadowed request has not ended after 25 s" in end.line
    world.wait_until(lambda: world.rollout.answering == {1: 3})
    assert world.roll_out(b"third", canary=0).wait_until_settled().answering == {3: 3}


def test_refused_requests_are_not_taken_for_a_hang(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("support.rollouts.REQUEST", replace(REQUEST, outputs=("unknown",)))
    world = RolloutWorld("node-1").roll_out(load_timeout_s=10)
    world.wait(45.0)
    assert world.rollout.phase == "canary" and world.replies.keys() == {None}


@pytest.mark.parametrize("lost", [True, False])
def test_a_stuck_node_does_not_set_the_version_when_the_journal_is_lost_or_older(
    lost: bool, monkeypatch: pytest.MonkeyPatch
):
    poison(monkeypatch, ("node-1",))
    world = RolloutWorld()
    rows = {} if lost else copy.deepcopy(world.coordinator.rows)
    world.inject_fault("power_loss", "node-1", 40.0)
    world.roll_out(canary=0).wait_until_settled()
    world.wait_until(lambda: world.rollout.behind["node-1"])
    world.wait(20.0)
    world.coordinator.kill()
    world.coordinator.rows = {**rows, "versions": world.coordinator.rows["versions"]}
    world.coordinator.boot()
    world.wait(40.0)
    assert world.answering_versions() == {**on_all_nodes(2), "node-1": 1} and world.rollout.behind["node-1"]


@pytest.mark.parametrize(
    ("content", "phase", "version"), [(b"", "done", 2), (b"third", "done", 3), (b"standin:contrary", "rolled_back", 2)]
)
def test_nodes_that_failed_to_go_back_are_named_and_take_part_in_the_next_rollout(
    content: bytes, phase: str, version: int
):
    world = RolloutWorld("node-1")
    world.roll_out(canary=0).wait_until_settled()
    world.delete_file(b"first")
    assert "rolled back to m:1, except on node-1, node-2" in world.steer("rollback").wait_until_settled().line
    world.request(
        "rollout.start", job="s", model=world.add_model(content) if content else "m:2", policy={"min_requests": 20}
    )
    end = world.wait_until_settled()
    assert (end.phase, world.answering_versions(), bool(end.behind), end.not_rolled_back) == (
        phase,
        on_all_nodes(version),
        phase != "done",
        (),
    )
    assert None not in world.replies


def test_an_older_journal_does_not_revive_a_job_beside_its_successor():
    world = RolloutWorld()
    older = copy.deepcopy(world.coordinator.rows["jobs"])
    world.request("job.stop", job="s")
    world.serve(world.add_model(b"second"), "t")
    world.coordinator.kill()
    world.coordinator.rows["jobs"] = older
    world.coordinator.boot()
    world.wait(30.0)
    assert (world.answering_versions("s"), world.answering_versions("t")) == ({}, on_all_nodes(2))
    assert "finished: the later job t serves m" in world.log("s")


def test_failed_rollouts_keep_the_previous_version_available():
    world = RolloutWorld()
    world.roll_out(canary=0).wait_until_settled()
    for _ in range(2):
        world.roll_out(b"standin:broken").wait_until_settled()
    assert "`fogctl rollout m:1 --canary 0%`" in world.expect_refusal("rollout.steer", job="s", action="rollback")
    assert world.expect_refusal("model.rm", model="m:1")
    world.request("rollout.start", job="s", model="m:1", policy={"canary": 0})
    assert world.wait_until_settled().answering == {1: 3}


def test_the_previous_version_takes_no_requests_but_its_signature_is_known():
    world = RolloutWorld()
    world.roll_out(canary=0).wait_until_settled()
    assert (
        world.coordinator.request("infer.open", model="m:1").error
        == "no job serves m:1, only m:2; `fogctl rollout m:1` changes the version"
    )
    assert len(world.request("infer.open", model="m")["signatures"]) == 2
