"""The prober on a link of known round trip and rate."""

from __future__ import annotations

import pytest

from fog_learning.methods.serve.prober import SAMPLE_WINDOW, LinkProber
from fog_learning.serving.inference.split_messages import LinkPing

EVERY_S = 5.0


def measure(prober: LinkProber, now: float, rtt_s: float = 0.02, bytes_per_s: float = 1e6) -> list[bool]:
    """Answer all that is due after one more use; returns for each LinkPing whether it was long."""
    prober.uses += 1
    long = []
    while task := prober.due_target(now):
        (send,) = prober.send_ping(task, now)
        ping = send.message
        assert isinstance(ping, LinkPing) and not prober.due_target(now)
        now += rtt_s + len(ping.filler) / bytes_per_s
        prober.on_pong(task, ping.number, now)
        long.append(bool(ping.filler))
    return long


@pytest.fixture
def prober() -> LinkProber:
    prober = LinkProber(EVERY_S)
    prober.set_targets(["a"])
    assert measure(prober, 0.0) == [False, True] * SAMPLE_WINDOW
    return prober


def test_a_steady_link_gets_a_long_ping_in_each_third_period(prober: LinkProber) -> None:
    assert [measure(prober, 5.3 * period) for period in range(1, 7)] == [[False], [False], [False, True]] * 2
    assert (prober.measurements()["a"].rtt_s, prober.measurements()["a"].bytes_per_s) == pytest.approx((0.02, 1e6))


def test_a_changed_round_trip_time_is_measured_in_the_next_period(prober: LinkProber) -> None:
    measure(prober, 5.3, rtt_s=0.08, bytes_per_s=2e5)
    assert (prober.measurements()["a"].rtt_s, prober.measurements()["a"].bytes_per_s) == pytest.approx((0.08, 2e5))


def test_a_halved_bandwidth_is_detected_within_three_periods(prober: LinkProber) -> None:
    for period in (1, 2, 3):
        measure(prober, 5.3 * period, bytes_per_s=5e5)
    assert prober.measurements()["a"].bytes_per_s == pytest.approx(5e5)
