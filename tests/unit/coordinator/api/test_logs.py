"""Workers' logs through the coordinator: who may read, whose answer counts, and how much is kept."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.wire.api.requests import ReadLog
from fog_common.wire.control.logs import LogChunk, LogCursor, LogQuery
from fog_common.wire.control.messages import Reply, Request
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.state.effects import SendReply, SendToNode
from fog_coordinator.telemetry.questions import MAX_OPEN_QUESTIONS
from support.running_jobs import running_world
from support.stand_ins import CoordinatorWorld


def ask(world: CoordinatorWorld, user: str = "operator", **arguments: Any) -> tuple[Reply, list[LogQuery]]:
    request_dispatch.handle_request(
        world.core, world.now, user, "s", Request("r", "job.worker_log", {"job": "digits", "node": "pi-1", **arguments})
    )
    effects = world.core.take_effects()
    (reply,) = (effect.reply for effect in effects if isinstance(effect, SendReply))
    return reply, [
        effect.message for effect in effects if isinstance(effect, SendToNode) and isinstance(effect.message, LogQuery)
    ]


def test_only_the_queried_nodes_first_chunk_counts_and_is_made_printable():
    world = running_world()
    reply, (query,) = ask(world)
    assert reply.body.end is None
    for chunk in (
        LogChunk("pi-2", query.request_id, b"forged"),
        LogChunk("pi-1", "other", b"unasked"),
        LogChunk("pi-1", query.request_id, b"\x1b[2Ja\rb\n\xff" + "\u202e\x9b\n".encode(), LogCursor(7, 9)),
        LogChunk("pi-1", query.request_id, b"again"),
    ):
        world.core.relay.on_answer(world.now, chunk)
    log = ask(world)[0].body
    assert (log.lines, log.end) == (("�[2Ja b", "���"), LogCursor(7, 9))


def test_only_the_owner_and_admins_read_a_workers_log():
    world = running_world(operators={"operator": "submit", "ada": "admin", "bob": "submit", "eve": "read"})
    for user, code in {"operator": 0, "ada": 0, "bob": 4, "eve": 4, "stranger": 4, "pi-2": 4}.items():
        reply, queries = ask(world, user)
        assert (reply.exit_code, bool(queries)) == (code, not code), user


def test_a_flood_of_log_requests_is_rate_limited_and_bounded():
    world = running_world()
    assert sum(len(ask(world, lines=lines)[1]) for lines in range(1, 300)) == 8
    assert len(world.core.relay.logs.open) == MAX_OPEN_QUESTIONS


def test_a_silent_node_is_asked_again_and_named():
    world = running_world()
    _, first = ask(world)
    assert not ask(world)[1]
    world.run(6.0)
    reply, again = ask(world)
    assert (reply.body.absent, again) == ("pi-1 does not answer", first)
    world.kill("pi-1")
    world.run(1.0)
    assert ask(world)[0].body.absent == "pi-1 is offline: its connection ended"


def test_a_log_chunk_that_nobody_fetched_is_not_shown_later():
    world = running_world()
    world.core.relay.on_answer(world.now, LogChunk("pi-1", ask(world)[1][0].request_id, b"old"))
    world.run(world.core.relay.logs.keep_s + 1)
    assert ask(world)[0].body.end is None


@pytest.mark.parametrize("wrong", [{"node": "pi-9"}, {"lines": 0}, {"job": "other"}])
def test_an_invalid_log_request_reaches_no_node(wrong: dict[str, Any]):
    reply, queries = ask(running_world(), **wrong)
    assert (reply.exit_code, queries) == (2, [])


def test_a_job_log_can_be_read_from_after_an_event_number():
    world = running_world()
    before = world.query(ReadLog("digits"))
    world.ask("job.cancel", job="digits")
    after = world.query(ReadLog("digits", after=before.events[-1].number))
    assert (before.ended, after.ended, [event.text for event in after.events]) == (
        False,
        True,
        ["cancelled: cancelled by its user"],
    )
