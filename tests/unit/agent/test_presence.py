"""The heartbeat scheduler, called directly: when a node announces itself, sends heartbeats and publishes its presence."""

from __future__ import annotations

from random import Random

import pytest

from fog_agent.daemon.effects import Effect, Log, PublishPresence
from fog_agent.daemon.heartbeat_timing import COALESCE_S, PRESENCE_REFRESH_S, HeartbeatScheduler
from fog_common.wire.control.messages import Presence

HEARTBEAT_S = 5.0


class Node:
    def __init__(self, seed: int = 1) -> None:
        self.effects: list[Effect] = []
        self.scheduler = HeartbeatScheduler("pi-1", "n1", "hall", HEARTBEAT_S, Random(seed), self.effects)


def connected(seed: int = 1) -> Node:
    """A node that came up at 0 and made its announcement."""
    node = Node(seed)
    node.scheduler.on_connected(0.0)
    assert node.scheduler.take_due_announcement(1.0)
    return node


def due(node: Node) -> float:
    when = node.scheduler.next_timer()
    assert when is not None
    return when


def test_the_first_announcement_comes_at_once_and_only_once():
    node = Node()
    assert node.scheduler.next_timer() is None
    node.scheduler.on_connected(10.0)
    when = due(node)
    assert 10.0 <= when <= 10.05
    assert (
        not node.scheduler.take_due_announcement(when - 1e-6)
        and node.scheduler.take_due_announcement(when)
        and not node.scheduler.take_due_announcement(when)
    )


def test_reconnecting_nodes_spread_their_announcements():
    times = []
    for seed in range(50):
        node = connected(seed)
        node.scheduler.on_disconnected()
        assert node.scheduler.next_timer() is None
        node.scheduler.on_connected(100.0)
        times.append(due(node) - 100.0)
    assert min(times) < 0.3 and max(times) > 1.5 and max(times) <= 2.0


def test_nothing_is_due_without_a_connection():
    node = connected()
    node.scheduler.publish_presence(1.0)
    node.scheduler.on_heartbeat_sent(1.0, repeat_soon=False)
    node.scheduler.on_disconnected()
    node.scheduler.on_state_changed(2.0)
    node.scheduler.on_announce_requested(2.0)
    assert node.scheduler.next_timer() is None
    assert not any(
        ask(1e9)
        for ask in (
            node.scheduler.take_due_announcement,
            node.scheduler.is_presence_due,
            node.scheduler.is_heartbeat_due,
        )
    )


def test_changes_share_a_heartbeat_and_the_first_sets_its_time():
    node = connected()
    node.scheduler.on_heartbeat_sent(1.0, repeat_soon=False)
    node.scheduler.on_state_changed(2.0)
    node.scheduler.on_state_changed(2.0 + COALESCE_S / 2)
    assert due(node) == pytest.approx(2.0 + COALESCE_S)
    assert not node.scheduler.is_heartbeat_due(2.0) and node.scheduler.is_heartbeat_due(2.0 + COALESCE_S)


def test_a_change_before_an_announcement_schedules_no_extra_heartbeat():
    node = connected()
    node.scheduler.on_announce_requested(2.0)
    node.scheduler.on_state_changed(2.0)
    assert node.scheduler.take_due_announcement(2.0 + COALESCE_S) and not node.scheduler.is_heartbeat_due(1e9)


def test_heartbeats_have_jitter_unless_an_early_repeat_is_requested():
    node = connected()
    pauses = []
    for now in range(100):
        node.scheduler.on_heartbeat_sent(float(now), repeat_soon=False)
        pauses.append(due(node) - now)
    assert (
        min(pauses) >= 0.9 * HEARTBEAT_S
        and max(pauses) <= 1.1 * HEARTBEAT_S
        and max(pauses) - min(pauses) > 0.1 * HEARTBEAT_S
    )
    node.scheduler.on_heartbeat_sent(200.0, repeat_soon=True)
    assert due(node) == pytest.approx(200.0 + COALESCE_S)


def test_the_presence_is_republished_after_about_a_minute():
    node = connected()
    node.scheduler.publish_presence(10.0)
    assert node.effects == [PublishPresence(Presence("pi-1", "n1", online=True, site="hall"))]
    assert 0.9 * PRESENCE_REFRESH_S <= due(node) - 10.0 <= 1.1 * PRESENCE_REFRESH_S
    assert not node.scheduler.is_presence_due(10.0 + 0.8 * PRESENCE_REFRESH_S) and node.scheduler.is_presence_due(
        10.0 + 1.1 * PRESENCE_REFRESH_S
    )


def test_the_echo_of_a_published_presence_measures_one_round_trip():
    node, echo = connected(), Presence("pi-1", "n1", online=True, site="hall")
    assert node.scheduler.on_presence(echo, 1.0, shutting_down=False) is None, (
        "nothing was shown yet: the broker kept it from before"
    )
    node.scheduler.publish_presence(10.0)
    assert node.scheduler.on_presence(echo, 10.25, shutting_down=False) == 0.25
    assert node.scheduler.on_presence(echo, 10.5, shutting_down=False) is None
    node.scheduler.publish_presence(20.0)
    node.scheduler.on_disconnected()
    assert node.scheduler.on_presence(echo, 21.0, shutting_down=False) is None, (
        "what the lost connection asked is not answered on the next"
    )


@pytest.mark.parametrize("nonce", ["n1", "n0"])
def test_a_stale_will_is_answered_by_an_announcement(nonce: str):
    node, will = connected(), Presence("pi-1", nonce, online=False)
    node.scheduler.on_presence(will, 5.0, shutting_down=False)
    assert 5.2 <= due(node) <= 6.0 and node.scheduler.take_due_announcement(6.0)


def test_a_node_that_shuts_down_does_not_announce_after_its_offline_presence():
    node = connected()
    node.scheduler.on_presence(Presence("pi-1", "n1", online=False), 5.0, shutting_down=True)
    assert node.scheduler.next_timer() is None


def test_another_agent_of_the_same_name_is_warned_of():
    node = connected()
    node.scheduler.publish_presence(5.0)
    assert node.scheduler.on_presence(Presence("pi-1", "n2", online=True), 5.1, shutting_down=False) is None
    (warning,) = [effect for effect in node.effects if isinstance(effect, Log)]
    assert warning.warning and "another agent uses the name pi-1" in warning.text
    assert node.scheduler.on_presence(Presence("pi-1", "n1", online=True), 5.2, shutting_down=False) == pytest.approx(
        0.2
    ), "its own echo still counts"


def test_the_earliest_scheduled_announcement_wins():
    node = connected()
    node.scheduler.schedule_announcement(9.0)
    node.scheduler.schedule_announcement(7.0)
    node.scheduler.schedule_announcement(8.0)
    assert due(node) == 7.0
