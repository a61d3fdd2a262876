"""What the coordinator says needs attention."""

from __future__ import annotations

from fog_coordinator.attention.fleet import read_attention
from support.running_jobs import idle_world


def test_a_broker_that_refuses_changes_of_users_is_reported_when_no_node_has_a_problem(monkeypatch):
    world = idle_world(1, 1)
    assert read_attention(world.core, world.now).items == ()
    monkeypatch.setattr(world.core.broker_users, "problems", lambda _: ["the broker does not accept changes"])
    (item,) = read_attention(world.core, world.now).items
    assert (item.kind, item.text, item.command) == (
        "coordinator",
        "The broker does not accept changes.",
        "fogctl doctor",
    )
