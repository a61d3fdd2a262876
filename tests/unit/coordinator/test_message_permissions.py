"""The table of who may send which message (`fog_common.runtime.message_permissions`).

It is checked against the message types, the documentation, and what receivers accept.
"""

from __future__ import annotations

import runpy
from typing import Any, get_args

import pytest

from fog_agent.daemon.messaging import AgentMessaging
from fog_common.bus.base import Received
from fog_common.errors import WireError
from fog_common.ids import COORDINATOR
from fog_common.runtime import message_permissions
from fog_common.runtime.effects import HostMessage, Result
from fog_common.transfer.frames import Chunk, FrameMessage
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.logs import LogChunk, LogQuery
from fog_common.wire.control.messages import (
    Announce,
    ControlMessage,
    Desired,
    Goodbye,
    Heartbeat,
    Identify,
    Presence,
    Probe,
    Profile,
    Reply,
    Request,
)
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery, StatsRequest
from fog_common.wire.data.examples import ExampleAnswer, ExampleOrder, ExampleQuery
from fog_common.wire.data.recordings import RecordingAnswer, RecordingOrder, RecordingQuery
from fog_common.wire.files.chunks import ChunkMessage
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRequest, Renewal, TrustUpdate
from fog_coordinator.core import Core
from fog_coordinator.messaging.exchange import Exchange
from support.agent_core import new_core
from support.paths import ROOT

EXAMPLES: dict[type[ControlMessage], ControlMessage] = {
    type(message): message
    for message in (
        Presence("pi-1", "n1", online=True),
        Announce("pi-1", "n1", Profile(tier="edge", site="home")),
        Heartbeat("pi-1", "n1"),
        Goodbye("pi-1", "n1"),
        LogQuery("t1", "digits"),
        LogChunk("pi-1", "t1", b"line"),
        StatsQuery("ada", StatsRequest("t1", "machines")),
        StatsAnswer("pi-1", "t1"),
        RecordingQuery("ada", RecordingOrder("t1", "list")),
        RecordingAnswer("pi-1", "t1"),
        ExampleQuery("ada", ExampleOrder("t1", "c1", "s", "m", "open")),
        ExampleAnswer("pi-1", "t1"),
        Desired(1, "c1"),
        Identify(),
        Probe(1, b""),
        Request("r1", "ping"),
        Reply("r1"),
        EnrolRequest("pi-1", "enrol_1", "home", b""),
        EnrolAnswer(b""),
        Renewal(b""),
        TrustUpdate(b""),
    )
}
RULES = {rule.message: rule for rule in message_permissions.RULES}


def kinds() -> tuple[type[Any], ...]:
    """All that travels, beside the messages of a learning method, which tasks send to each other."""
    return (
        *get_args(ControlMessage),
        *get_args(ChunkMessage),
        *get_args(FrameMessage),
        Chunk,
        *get_args(HostMessage),
        Result,
    )


def topic(sender: str, message: ControlMessage) -> str:
    """Where that speaker can reach the coordinator with it, as the broker's access list allows."""
    if sender == "operator":
        return topics.REQUEST.format(fleet="main", sender="ada", kind="request~s1")
    if isinstance(message, Presence):
        return topics.PRESENCE.format(fleet="main", node=sender)
    return topics.to_coordinator("main", sender, topics.ENROL if isinstance(message, EnrolRequest) else topics.CONTROL)


def test_every_message_type_has_exactly_one_permission_rule():
    assert sorted(RULES, key=repr) == sorted(kinds(), key=repr)
    assert len(message_permissions.RULES) == len(RULES)


def test_the_documented_command_prints_a_row_for_every_message(capsys: pytest.CaptureFixture[str]):
    assert f"`python -m {message_permissions.__name__}`" in (ROOT / "docs/design/security.md").read_text(
        encoding="utf-8"
    )
    runpy.run_path(message_permissions.__file__, run_name="__main__")
    rows = capsys.readouterr().out.splitlines()[2:]
    assert sorted(row.split("`")[1] for row in rows) == sorted(kind.__name__ for kind in kinds())


@pytest.mark.parametrize("sender", ["pi-1", "pi-2", "operator"])
@pytest.mark.parametrize("kind", EXAMPLES, ids=lambda kind: kind.__name__)
def test_the_coordinator_accepts_a_message_only_from_its_permitted_sender(kind: type[ControlMessage], sender: str):
    """pi-1 speaks about itself, pi-2 about pi-1."""
    rule, message = RULES[kind], EXAMPLES[kind]
    allowed = rule.receiver == "coordinator" and sender == ("operator" if rule.sender == "operator" else "pi-1")
    exchange = Exchange("main", Core("c1", {}), 1, lambda topic, payload: None)
    received = Received(topic(sender, message), messages.encode(message))
    if allowed:
        exchange.on_bus(0.0, received)
    else:
        with pytest.raises(WireError):
            exchange.on_bus(0.0, received)


@pytest.mark.parametrize("sender", [COORDINATOR, "pi-1", "pi-2"])
@pytest.mark.parametrize(
    "kind", [Desired, Identify, LogQuery, StatsQuery, Renewal, TrustUpdate], ids=lambda kind: kind.__name__
)
def test_an_agent_accepts_a_message_only_from_its_permitted_sender(kind: type[ControlMessage], sender: str):
    core = new_core()
    exchange = AgentMessaging("main", core)
    core.take_effects()
    try:
        exchange.on_bus_event(
            0.0,
            Received(
                topics.CROSS_SITE.format(fleet="main", site="home", node="pi-1", sender=sender, kind="ctl"),
                messages.encode(EXAMPLES[kind]),
            ),
        )
        core.on_timer(1000.0)
        refused = core.rejected_messages > 0
    except WireError:
        refused = True
    assert refused == (RULES[kind].sender != sender)
