"""`job watch` names the silent party within 3 s; the client runs in virtual time."""

from __future__ import annotations

import queue
from collections import deque
from typing import Any

import pytest

from fog_common.bus.base import BusEvent, Connected, Disconnected, Received
from fog_common.wire import topics
from fog_common.wire.api.jobs import JobLog
from fog_common.wire.api.requests import ReadLog
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Reply, Request
from foglearn.client import Client
from foglearn.job_polling import POLL_S, ask_with_retry
from foglearn.settings import Settings
from support.cli import run

BACK_AT = 25.0


class Outage:
    """Clock, queue and bus of a client whose broker or coordinator is away until BACK_AT."""

    def __init__(self, kind: str) -> None:
        self.kind, self.now = kind, 0.0
        self.events: deque[BusEvent] = deque([Disconnected("reset") if kind == "dead broker" else Connected()])

    def monotonic(self) -> float:
        return self.now

    def empty(self) -> bool:
        return not self.events

    def get_nowait(self) -> BusEvent:
        return self.get(0.0)

    def get(self, timeout: float) -> BusEvent:
        if self.kind and self.now >= BACK_AT:
            self.kind = ""
            return Connected()
        if self.events:
            return self.events.popleft()
        self.now += timeout
        raise queue.Empty

    def publish(self, topic: str, payload: bytes, **options: Any) -> None:
        route, message = topics.parse(topic), messages.decode(payload)
        if not isinstance(message, Request):
            self.events += [] if "broker" in self.kind else [Received(topic, payload)]
        elif not self.kind:
            inbox = topics.from_coordinator("main", "cloud", route.sender, route.kind.replace("request", "reply"))
            self.events.append(
                Received(inbox, messages.encode(Reply(message.id, JobLog(now=0, job="digits", events=()))))
            )


@pytest.mark.parametrize("timeout_s", [1.0, 10.0])
@pytest.mark.parametrize("kind", ["dead coordinator", "dead broker", "frozen broker"])
def test_the_silent_party_is_named_once_and_in_time(monkeypatch: pytest.MonkeyPatch, kind: str, timeout_s: float):
    outage, notes = Outage(kind), list[tuple[float, str]]()
    monkeypatch.setattr("foglearn.client.time", outage)
    client = Client(Settings(), timeout_s, connect=lambda *_: outage)
    client._events, client.on_silence = outage, lambda text: notes.append((outage.now, text))
    ask_with_retry(client, ReadLog("digits"), clock=outage.monotonic, sleep=lambda seconds: None)
    (at, silent), (_, back) = notes
    party = kind.rpartition(" ")[2]
    assert POLL_S + at < 3 and silent.startswith(f"the {party} ") and "does not answer" in silent
    assert back == f"the {party} answers again"


def test_job_watch_reports_a_broker_that_is_down_from_the_start(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, closed_port: int
):
    monkeypatch.setattr("foglearn.client.SILENCE_THRESHOLD_S", 0.0)
    code, _, notes = run(capsys, "job", "watch", "digits", "--broker", f"127.0.0.1:{closed_port}", "--timeout", "1")
    assert code == 3 and notes.startswith(f"the broker 127.0.0.1:{closed_port} does not answer; trying again")
