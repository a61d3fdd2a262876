"""The control API: every reply of a real coordinator comes out of the wire as it went in."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from fog_common.files.store import stored_file
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import (
    API_REQUESTS,
    AcceptDrift,
    AddDevices,
    ApiRequest,
    CancelJob,
    ChangeRecording,
    ControlRollout,
    DrainNode,
    FetchResult,
    ListDevices,
    ListJobs,
    ListModels,
    ListNodes,
    ListOperators,
    OpenFile,
    OpenInference,
    PauseJob,
    Ping,
    PlanJob,
    PushModel,
    PushModule,
    PushWeights,
    PutFile,
    ReadAgentLog,
    ReadAttention,
    ReadAudit,
    ReadContents,
    ReadDataStats,
    ReadJob,
    ReadLog,
    ReadLoops,
    ReadModel,
    ReadNode,
    ReadPush,
    ReadRecordings,
    ReadRollout,
    ReadServingHistory,
    ReadTop,
    ReadTree,
    ReadUpload,
    ReadWorkerLog,
    RelayExamples,
    RemoveJob,
    RemoveModel,
    RemoveNode,
    ResumeJob,
    RevokeDevices,
    RevokeOperators,
    SetNode,
    StartLoop,
    StartRollout,
    StopJob,
    StopLoop,
    SubmitJob,
    TagModel,
)
from fog_common.wire.api.states import ENDED_STATES, JOB_STATES
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Reply
from fog_common.wire.data.data_stats import StatsRequest
from fog_common.wire.data.examples import ExampleOrder
from fog_common.wire.files.modules import ShippedModule
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.state.effects import SendReply
from support.loops import LOOP, LoopWorld
from support.reports import MeasuringNode
from support.serving import ServingWorld, serving_job, standin_version
from support.stand_ins import SPEC, CoordinatorWorld

REQUESTS: list[ApiRequest[Any]] = [
    Ping(),
    PlanJob({**SPEC, "name": "other"}),
    ListJobs(),
    ReadJob("digits"),
    ReadLog("digits"),
    ReadWorkerLog("digits", "pi-1"),
    ReadAgentLog("pi-1", b"key", b"der"),
    ReadDataStats("pi-1", StatsRequest("t1", "machines", certificate=b"der", limits=b"limits")),
    RelayExamples("pi-1", ExampleOrder("t1", "c1", "s", "m", "label", 2, content=b"labels")),
    ReadRecordings("t2"),
    ChangeRecording("t3", "start", "normal", "pump", duration_s=60.0, sites=("home",)),
    OpenFile(stored_file(b"stored").digest, "s"),
    PutFile("d" * 64, 1, "s"),
    ReadUpload("d" * 64, "s"),
    PushModel("own", stored_file(b"stored")),
    ReadPush("own", stored_file(b"stored")),
    PushWeights("base", stored_file(b"stored")),
    PushModule("net", ShippedModule(name="net", factory="Net", file=stored_file(b"stored"))),
    TagModel("own:1", "stable"),
    ListModels(),
    ReadModel("own:stable"),
    RemoveModel("own:2"),
    ListNodes(),
    ReadContents(),
    ReadTop(),
    ReadAttention(),
    ReadNode("pi-1"),
    ReadTree("digits"),
    ReadTree(),
    DrainNode("pi-2"),
    SetNode("pi-9", "edge", "home", ("aggregate",)),
    AddDevices(("cam-1", "cam-2"), "home"),
    RevokeDevices(("cam-1",)),
    ListDevices(),
    RevokeOperators(("ben",), force=True),
    ListOperators(),
    ReadAudit(),
    SubmitJob({**SPEC, "name": "second"}),
    CancelJob("second"),
    RemoveJob("second"),
    RemoveNode("pi-9"),
    PauseJob("digits"),
    ResumeJob("digits"),
    StopJob("digits"),
    FetchResult("digits"),
    SubmitJob(serving_job("asked", "asked")),
    OpenInference("asked"),
    ReadServingHistory("asked"),
]
LOOPS: list[ApiRequest[Any]] = [StartLoop("m", LOOP), ReadLoops(), StopLoop("m"), AcceptDrift("s")]
ROLLOUTS: list[ApiRequest[Any]] = [StartRollout("s", "m:2"), ReadRollout(), ControlRollout("s", "abort")]


@pytest.fixture(scope="module")
def world() -> CoordinatorWorld:
    world = CoordinatorWorld(MeasuringNode("cloud-1", "cloud", "cloud"), MeasuringNode("pi-1"), MeasuringNode("pi-2"))
    world.run(1.0)
    with_sensor = world.core.node_table.get("pi-1")
    with_sensor.profile = msgspec.structs.replace(with_sensor.profile, sources={"pump": "mqtt"})
    world.core.files.store.put(b"stored")
    for content in (b"stored", b"other"):
        world.core.models.add(standin_version(content, "own"))
    world.core.models.add(standin_version(b"stored", "asked"))
    world.submit(budgets={"time_s": 500})
    world.run(2.0)
    for _ in range(3):
        world.train()
        world.run(1.0)
    return world


def test_the_requests_of_these_tests_cover_every_command() -> None:
    with_a_ca = {
        "node.enroll",
        "node.revoke",
        "broker.crl",
        "ca.status",
    }  # tests/unit/coordinator/fleet/test_enrolment.py asks them over the wire
    # tests/integration/fogctl/test_screens.py asks these of a fleet with machines
    of_alarms = {command for command in API_REQUESTS if command.startswith(("alarms.", "machines.", "watch."))}
    assert {request.command for request in (*REQUESTS, *ROLLOUTS, *LOOPS)} == set(API_REQUESTS) - with_a_ca - of_alarms


def test_every_reply_round_trips_over_the_wire(world: CoordinatorWorld) -> None:
    for request in REQUESTS:  # in order: some need the earlier ones
        over_the_wire(world, request)


def test_loop_replies_round_trip_over_the_wire(monkeypatch) -> None:
    world = LoopWorld(monkeypatch)
    world.report_labels(100)
    world.wait(10.0)
    for request in LOOPS:
        body = world.coordinator.ask(request)
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(body), type=request.reply_type) == body


def test_rollout_replies_round_trip_over_the_wire() -> None:
    world = ServingWorld(1).serve()
    world.add_model(b"second")
    for request in ROLLOUTS:
        body = world.coordinator.ask(request)
        decoded = messages.decode(messages.encode(Reply("r", body)))
        assert isinstance(decoded, Reply) and msgspec.convert(decoded.body, request.reply_type) == body


def over_the_wire(world: CoordinatorWorld, request: ApiRequest[Any]) -> None:
    if isinstance(request, FetchResult):
        for _ in range(30):
            world.train()
            world.run(1.0)
        assert world.status()["state"] in ENDED_STATES
    assert world.core is not None
    request_dispatch.handle_request(
        world.core, world.now, "operator", "s", messages.Request("r", request.command, msgspec.to_builtins(request))
    )
    world.perform_effects()
    reply = next(effect.reply for effect in reversed(world.effects) if isinstance(effect, SendReply))
    assert not reply.exit_code, f"{request.command}: {reply.error}"
    assert type(reply.body) is request.reply_type
    decoded = messages.decode(messages.encode(reply))
    assert isinstance(decoded, Reply)
    assert msgspec.convert(decoded.body, request.reply_type) == reply.body
    assert reply_to_json(msgspec.convert(decoded.body, request.reply_type)) == reply_to_json(reply.body)


def test_a_status_in_json_has_round_metrics_beside_the_other_keys(world: CoordinatorWorld) -> None:
    body = world.reply_body("job.status", job="digits")
    assert {"round", "wall_s", "updates", "examples", "bytes", "joules", "accuracy", "loss"} <= set(body["history"][-1])
    assert [metric["name"] for metric in body["headline"]] == ["accuracy", "loss"]
    assert body["headline"][1]["title"] == "training loss"
    assert body["state"] in JOB_STATES


def test_an_unknown_argument_is_refused(world: CoordinatorWorld) -> None:
    reply = world.ask("job.status", job="digits", lines=3)
    assert (reply.exit_code, "lines" in reply.error) == (2, True)
