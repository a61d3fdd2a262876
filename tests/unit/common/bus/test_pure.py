"""The pure parts of the bus: the send queue, the reconnection backoff and the payload limit."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.bus.access import HEADER_RESERVE_BYTES, MQTT_MAX_PAYLOAD, payload_limit
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig
from fog_common.bus.send_queue import MAX_ATTEMPTS, QueuedMessage, SendQueue


def longest(low: float, high: float) -> float:
    return high


def take_payloads(queue: SendQueue, window: int = 1_000_000) -> list[bytes]:
    taken = []
    while (message := queue.take(window)) is not None:
        taken.append(message.payload)
    return taken


def test_control_goes_before_bulk_and_each_keeps_its_order() -> None:
    queue = SendQueue()
    for number in range(3):
        queue.put(QueuedMessage("bulk", b"b%d" % number, 0), connected=True)
        queue.put(QueuedMessage("control", b"c%d" % number, 1), connected=True)
    assert take_payloads(queue) == [b"c0", b"c1", b"c2", b"b0", b"b1", b"b2"]


def test_a_full_window_holds_control_back_and_lets_bulk_through() -> None:
    queue = SendQueue()
    queue.put(QueuedMessage("control", b"c", 1), connected=True)
    queue.put(QueuedMessage("bulk", b"b", 0), connected=True)
    assert (take_payloads(queue, window=0), queue.has_sendable(0), queue.has_sendable(1)) == ([b"b"], False, True)


def test_a_full_queue_drops_bulk_before_control_messages() -> None:
    queue = SendQueue(max_bytes=10)
    queue.put(QueuedMessage("control", b"12345", 1), connected=True)
    for payload in (b"old", b"mid", b"new"):
        queue.put(QueuedMessage("bulk", payload, 0), connected=True)
    assert (queue.dropped, take_payloads(queue)) == (2, [b"12345", b"new"])


def test_unacknowledged_messages_are_resent_first_up_to_the_attempt_limit() -> None:
    queue = SendQueue()
    queue.put(QueuedMessage("c", b"waits", 1), connected=False)
    given_up = queue.requeue(
        [
            QueuedMessage("c", b"one", 1),
            QueuedMessage("c", b"poison", 1, attempts=MAX_ATTEMPTS - 1),
            QueuedMessage("c", b"two", 1),
        ]
    )
    assert [message.payload for message in given_up] == [b"poison"]
    assert (queue.dropped, take_payloads(queue)) == (1, [b"one", b"two", b"waits"])


step = st.one_of(
    st.tuples(st.just("put"), st.integers(0, 1), st.integers(0, 30), st.booleans()),
    st.tuples(st.just("take"), st.integers(0, 3)),
    st.tuples(st.just("lost")),
)


@pytest.mark.thorough
@given(st.lists(step, max_size=60))
def test_the_bounds_hold_and_nothing_is_lost_uncounted(steps: list[tuple[str, int, int, bool]]) -> None:
    queue, out, put, done = SendQueue(max_control_messages=4, max_bytes=40), [], 0, 0
    for kind, *rest in steps:
        if kind == "put":
            put += 1
            queue.put(QueuedMessage("t", bytes(rest[1]), rest[0]), connected=bool(rest[2]))
        elif kind == "take":
            message = queue.take(rest[0])
            if message is not None and message.qos:
                out.append(message)
            elif message is not None:
                done += 1
        else:
            queue.requeue(out)
            out = []
            queue.drop_bulk()
        assert queue.queued_bytes >= 0
        assert kind != "put" or queue.queued_bytes <= max(40, 30)
        assert put == queue.dropped + len(queue) + len(out) + done


def test_the_wait_grows_to_its_cap_and_a_good_connection_makes_it_short_again() -> None:
    backoff = Backoff(initial_s=1.0, max_s=30.0, uniform=longest)
    assert [backoff.wait_s("unreachable", 0.0) for _ in range(8)] == [1, 1, 2, 4, 8, 16, 30, 30]
    assert backoff.wait_s("lost", 59.0) == 30
    assert backoff.wait_s("lost", 1000.0) == 1


def test_a_short_broker_outage_causes_only_a_short_backoff() -> None:
    for seed in range(200):
        backoff, away_s = Backoff(uniform=Random(seed).uniform), 0.0
        while away_s < 1.0:  # it is back after a second
            away_s += backoff.wait_s("lost" if not away_s else "unreachable", 1000.0 if not away_s else 0.0)
        assert away_s <= 2.0


def test_reconnection_waits_are_spread_by_jitter() -> None:
    waits = [Backoff().wait_s("lost", 1000.0) for _ in range(200)]
    assert all(0 <= wait <= 1 for wait in waits)
    assert len({round(wait, 6) for wait in waits}) > 190


def test_a_connection_that_is_taken_over_backs_off_ever_longer() -> None:
    backoff = Backoff(uniform=longest)
    assert [backoff.wait_s("taken_over", 100.0) for _ in range(8)] == [10, 20, 40, 80, 160, 320, 600, 600]
    assert backoff.wait_s("taken_over", 601.0) == 10
    low = Backoff(uniform=lambda low, high: low)
    assert low.wait_s("taken_over", 100.0) == 5


@pytest.mark.parametrize(
    ("cap", "packet", "limit"),
    [
        (0, None, MQTT_MAX_PAYLOAD),
        (0, 2_000_000, 2_000_000 - HEADER_RESERVE_BYTES),
        (131_072, None, 131_072),
        (131_072, 2_000_000, 131_072),
        (131_072, 65_536, 65_536 - HEADER_RESERVE_BYTES),
        (0, 100, 1),
    ],
)
def test_the_smaller_of_the_brokers_and_the_configured_limit_counts(cap: int, packet: int | None, limit: int) -> None:
    assert payload_limit(BrokerConfig(max_payload_bytes=cap), packet) == limit
