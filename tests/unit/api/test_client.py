"""The connection of fogctl, against a coordinator in this process."""

from __future__ import annotations

import math

import pytest
from msgspec.structs import replace

from fog_common.bus.base import BusEvent, Connected, Disconnected, OnEvent, Received
from fog_common.errors import ConfigError, JobFailed, Refused, StillPlanning, TimedOut, Unreachable, WireError
from fog_common.wire import topics
from fog_common.wire.api.fleet import Pong
from fog_common.wire.api.jobs import JobStateReply
from fog_common.wire.api.requests import CancelJob, Ping
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Reply, Request
from foglearn.client import Client
from foglearn.job_polling import ask_with_retry
from foglearn.settings import Settings


class FakeCoordinator:
    """A bus with a scripted coordinator behind it: each command has a list of replies, which are given in order."""

    def __init__(self, **replies: list[Reply | None]) -> None:
        self.replies = replies
        self.requests: list[Request] = []
        self.first: list[BusEvent] = [Connected()]
        self.closed = False

    def __call__(self, settings: Settings, client_id: str, on_event: OnEvent) -> FakeCoordinator:
        self.on_event = on_event
        return self

    def start(self) -> None:
        for event in self.first:
            self.on_event(event)

    def subscribe(self, *filters: str, qos: int = 0) -> None: ...

    def unsubscribe(self, *filters: str) -> None: ...

    def publish(self, topic: str, payload: bytes | bytearray | memoryview, qos: int = 0, retain: bool = False) -> None:
        route, request = topics.parse(topic), messages.decode(payload)
        assert isinstance(request, Request)
        self.requests.append(request)
        waiting = self.replies[request.command.replace(".", "_")]
        if (reply := waiting.pop(0)) is not None:
            kind = f"reply~{route.kind.partition('~')[2]}"
            answer = messages.encode(replace(reply, id=request.id))
            inbox = topics.from_coordinator("main", "cloud", route.sender, kind)
            self.on_event(
                Received(
                    inbox.replace("/coordinator/", "/mallory/"), messages.encode(Reply(request.id, {"forged": True}))
                )
            )
            self.on_event(Received(inbox, b"\xff\xff"))
            self.on_event(Received(inbox, messages.encode(Reply("another", {"forged": True}))))
            self.on_event(Received(inbox, answer))

    def close(self, farewell: object = None) -> None:
        self.closed = True


def test_only_the_coordinators_reply_to_this_request_is_accepted() -> None:
    pong = Pong(now=1.0, nonce="c1", version="1", started_at=0.5, nodes=3, nodes_online=2, jobs_active=0, denied=("x",))
    coordinator = FakeCoordinator(ping=[Reply("", pong), Reply("", pong)])
    with Client(Settings(), connect=coordinator) as client:
        assert client.ask(Ping()) == pong
        assert client.request("ping")["nodes"] == 3
    assert coordinator.closed


def test_an_unanswered_request_is_resent_with_the_same_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("foglearn.client.RESEND_INTERVAL_S", 0.01)
    coordinator = FakeCoordinator(job_cancel=[None, None, Reply("", JobStateReply(job="digits-1", state="cancelled"))])
    with Client(Settings(), connect=coordinator) as client:
        assert client.request("job.cancel", job="digits-1") == {"job": "digits-1", "state": "cancelled"}
    assert len(coordinator.requests) == 3
    assert len({request.id for request in coordinator.requests}) == 1
    assert coordinator.requests[0].arguments == {"job": "digits-1", "keep": False}


def test_a_request_is_repeated_while_the_coordinator_is_planning_but_not_for_ever(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("foglearn.client.PLAN_POLL_S", 0.0)
    planning = Reply("", None, StillPlanning.exit_code, "still searching")
    answer = Reply("", JobStateReply(job="a", state="cancelled"))
    with Client(Settings(), connect=FakeCoordinator(job_cancel=[planning, planning, answer, planning])) as client:
        assert client.request("job.cancel", job="a")["state"] == "cancelled"
        monkeypatch.setattr("foglearn.client.MAX_PLANNING_S", -math.inf)
        with pytest.raises(TimedOut, match="still searching"):
            client.request("job.cancel", job="a")


def test_the_watchdog_can_end_an_unlimited_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("foglearn.client.WATCHDOG_INTERVAL_S", 0.01)
    silences: list[float] = []

    def look(silent_s: float) -> None:
        silences.append(silent_s)
        if silent_s > 0.05:
            raise Unreachable("the coordinator ended")

    coordinator = FakeCoordinator(ping=[None])
    with (
        Client(Settings(), timeout_s=math.inf, connect=coordinator, watchdog=look) as client,
        pytest.raises(Unreachable, match="the coordinator ended"),
    ):
        client.request("ping")
    assert len(silences) > 2


@pytest.mark.parametrize(("code", "kind"), [(1, JobFailed), (2, ConfigError), (4, Refused)])
def test_the_coordinators_refusal_keeps_its_exit_code(code: int, kind: type[Exception]) -> None:
    with (
        Client(Settings(), connect=FakeCoordinator(ping=[Reply("", {}, code, "because")])) as client,
        pytest.raises(kind, match="because"),
    ):
        client.request("ping")


def test_a_silent_coordinator_or_broker_raises_unreachable_with_its_name() -> None:
    silent = Client(Settings(), timeout_s=0.05, connect=FakeCoordinator(ping=[None]))
    with silent, pytest.raises(Unreachable, match="the coordinator does not answer"):
        silent.request("ping")
    coordinator = FakeCoordinator()
    coordinator.first = [Disconnected("cannot reach it: no route")]
    with (
        pytest.raises(Unreachable, match=r"cannot be reached \(cannot reach it: no route\)"),
        Client(Settings(), timeout_s=0.05, connect=coordinator),
    ):
        pass
    assert coordinator.closed


def test_a_wrong_password_is_refused_not_unreachable() -> None:
    coordinator = FakeCoordinator()
    coordinator.first = [
        Disconnected("b:1883 refuses user 'x': Not authorized; check broker.username and broker.password", True)
    ]
    with pytest.raises(Refused, match="refuses user"), Client(Settings(), connect=coordinator):
        pass


def test_a_coordinator_with_another_protocol_is_refused() -> None:
    with (
        Client(Settings(), connect=FakeCoordinator(ping=[Reply("", {}, protocol=0)])) as client,
        pytest.raises(Refused, match="upgrade the coordinator"),
    ):
        client.ask(Ping())


def test_a_reply_from_an_incompatible_version_raises_a_wire_error() -> None:
    with (
        Client(Settings(), connect=FakeCoordinator(ping=[Reply("", {"nodes": "many"})])) as client,
        pytest.raises(WireError, match="ping comes from an incompatible version"),
    ):
        client.ask(Ping())


@pytest.mark.parametrize("event", [Connected(0, ("inbox",), True), Disconnected("revoked", revoked=True)])
def test_a_broker_that_locks_the_user_out_refuses_every_request_until_it_relents(event: BusEvent) -> None:
    coordinator = FakeCoordinator(job_cancel=[None, Reply("", JobStateReply(job="a", state="cancelled"))])
    with Client(Settings(), connect=coordinator) as client:
        coordinator.on_event(event)
        for _ in range(2):
            with pytest.raises(Refused, match="revoked"):
                client.request("job.cancel", job="a")
        coordinator.on_event(Connected())
        assert client.request("job.cancel", job="a")["state"] == "cancelled"


def test_a_wait_for_a_job_outlasts_a_broker_that_refuses_every_topic_for_a_while() -> None:
    coordinator = FakeCoordinator(job_cancel=[Reply("", JobStateReply(job="a", state="cancelled"))])
    coordinator.first = [Connected(0, ("inbox",), True)]
    with Client(Settings(), connect=coordinator) as client:
        assert ask_with_retry(client, CancelJob("a"), sleep=lambda _: coordinator.on_event(Connected())).job == "a"


def test_a_request_with_a_long_timeout_waits_for_the_brokers_next_answer() -> None:
    coordinator = FakeCoordinator(job_cancel=[Reply("", JobStateReply(job="a", state="cancelled"))])
    coordinator.first = [Connected(0, ("inbox",), True)]
    events = [None, Connected()]

    def on_wait(silent_s: float) -> None:
        if events and (event := events.pop(0)):
            coordinator.on_event(event)

    with Client(Settings(), 120.0, coordinator, on_wait) as client:
        assert client.ask(CancelJob("a")).job == "a"
