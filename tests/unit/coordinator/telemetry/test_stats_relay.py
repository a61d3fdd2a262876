"""Queries for statistics through the coordinator: who may ask, whose answer counts, and when a node is given up."""

from __future__ import annotations

from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.state.effects import SendReply, SendToNode
from fog_coordinator.telemetry.relay import SILENCE_TIMEOUT_S
from support.running_jobs import running_world
from support.stand_ins import CoordinatorWorld


def ask(world: CoordinatorWorld, user: str = "operator") -> tuple[Reply, list[StatsQuery]]:
    request_dispatch.handle_request(
        world.core,
        world.now,
        user,
        "s",
        Request("r", "data.stats", {"node": "pi-1", "ask": {"ticket": "t1", "data": "machines"}}),
    )
    effects = world.core.take_effects()
    (reply,) = (effect.reply for effect in effects if isinstance(effect, SendReply))
    return reply, [
        effect.message
        for effect in effects
        if isinstance(effect, SendToNode) and isinstance(effect.message, StatsQuery)
    ]


def test_only_the_first_answer_of_the_asked_node_counts():
    world, right = running_world(), StatsAnswer("pi-1", "t1", b"right")
    assert ask(world)[0].body.answer is None
    for answer in (
        StatsAnswer("pi-2", "t1", b"x"),
        StatsAnswer("pi-1", "t2", b"x"),
        StatsAnswer("pi-1", "t1"),
        right,
        StatsAnswer("pi-1", "t1", b"x"),
    ):
        world.core.relay.on_answer(world.now, answer)
    assert ask(world)[0].body.answer == right


def test_a_stats_query_needs_the_submit_role_and_tells_the_node_who_asks():
    world = running_world(operators={"operator": "submit", "ada": "admin", "eve": "read"})
    for user, code in {"operator": 0, "ada": 0, "eve": 4, "stranger": 4, "pi-2": 4}.items():
        reply, queries = ask(world, user)
        assert (reply.exit_code, [query.user for query in queries]) == (code, [] if code else [user])


def test_a_node_at_work_is_waited_for_and_a_silent_one_is_not():
    world = running_world()
    for _ in range(3):
        reply, queries = ask(world)
        assert not reply.body.absent and len(queries) == 1
        world.core.relay.on_answer(world.now, StatsAnswer("pi-1", "t1"))
        world.run(0.6 * SILENCE_TIMEOUT_S)
    world.run(0.6 * SILENCE_TIMEOUT_S)
    assert ask(world)[0].body.absent.startswith("no answer")
