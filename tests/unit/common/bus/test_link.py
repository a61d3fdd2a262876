"""The pure parts that fit a connection to its link: keepalive, meter, throttle and the waits between attempts."""

import pytest

from fog_common.bus.backoff import Backoff
from fog_common.bus.keepalive import MAX_IDLE_S, NAT_MEMORY_S, Keepalive, NatTimeout
from fog_common.bus.link_meter import LinkMeter
from fog_common.bus.shared_state import IP_OVERHEAD, Throttle
from fog_common.bus.tcp_info import TcpInfo


def verdicts(info_at, seconds, receiving=False):
    """The second of each verdict other than "alive", up to the first "dead", on a connection that receives nothing."""
    keepalive, found = Keepalive(0.0, 15.0, 15.0), []
    for now in range(1, seconds):
        if (verdict := keepalive.check(now, info_at(now), receiving)) != "alive":
            found.append((now, verdict))
        if verdict == "dead":
            break
    return found


def test_a_ping_that_waits_behind_a_moving_backlog_ends_no_connection():
    def thin(now):
        return TcpInfo(acked_bytes=8000 * now, unsent_bytes=16_000, unacked_packets=8, rtt_s=1.5)

    assert verdicts(thin, 600) == [(15, "ping")]


def test_a_frozen_broker_is_detected_although_its_kernel_acknowledges_heartbeats():
    assert verdicts(lambda now: TcpInfo(acked_bytes=100 * (now // 5), rtt_s=0.08), 600) == [(15, "ping"), (30, "dead")]


def test_without_the_kernels_counters_an_unanswered_ping_ends_the_connection():
    assert verdicts(lambda now: None, 600) == [(15, "ping"), (30, "dead")]


@pytest.mark.parametrize(("rtt_s", "dead_at"), [(0.08, 9), (0.75, 13)])
def test_packets_that_nobody_acknowledges_end_the_connection_after_some_round_trips(rtt_s, dead_at):
    assert verdicts(lambda now: TcpInfo(unacked_packets=1, rtt_s=rtt_s), 600) == [(dead_at, "dead")]


def test_a_message_that_stops_halfway_is_followed_by_an_early_ping():
    assert verdicts(lambda now: TcpInfo(), 6, receiving=True) == [(4, "ping")]


def test_a_connection_that_only_receives_still_pings_for_the_brokers_sake():
    keepalive, pings = Keepalive(0.0, 15.0, 15.0), []
    for now in range(1, 50):
        keepalive.record_received(now)
        if keepalive.check(now, TcpInfo(), receiving=True) == "ping":
            pings.append(now)
    assert pings == [15, 30, 45]


def test_an_early_nat_timeout_halves_the_maximum_idle_time_for_a_day():
    keepalive, nat = Keepalive(0.0, MAX_IDLE_S, MAX_IDLE_S), NatTimeout()
    assert keepalive.check(MAX_IDLE_S, TcpInfo(), receiving=False) == "ping"
    nat.record_quick_reconnect(60.0, keepalive.idle_before_s)
    assert nat.max_idle_s(61.0) == MAX_IDLE_S / 2
    assert nat.max_idle_s(61.0 + NAT_MEMORY_S) == MAX_IDLE_S


def test_a_connection_that_fails_while_it_is_busy_says_nothing_about_a_nat():
    nat = NatTimeout()
    nat.record_quick_reconnect(60.0, 5.0)
    assert nat.max_idle_s(61.0) == MAX_IDLE_S


def test_heartbeats_measure_no_rate():
    meter = LinkMeter()
    for now in range(1, 2000):
        meter.sample(
            now,
            TcpInfo(acked_bytes=100 * now, received_bytes=20 * now, busy_s=0.08 * now, min_rtt_s=0.08),
            receiving=False,
        )
    assert (meter.stats.up_bytes_per_s, meter.stats.down_bytes_per_s, meter.stats.rtt_s) == (None, None, 0.08)


def test_a_backlog_measures_the_uplink_and_an_arriving_message_the_downlink():
    meter = LinkMeter()
    for now in range(1, 10):
        meter.sample(
            now,
            TcpInfo(acked_bytes=8000 * now, received_bytes=250_000 * now, unsent_bytes=1, busy_s=now),
            receiving=True,
        )
    assert meter.stats.up_bytes_per_s == pytest.approx(8000)
    assert meter.stats.down_bytes_per_s == pytest.approx(250_000)


def test_throughput_above_the_estimate_raises_it():
    meter = LinkMeter()
    for now in range(1, 10):
        meter.sample(now, TcpInfo(received_bytes=8000 * now), receiving=True)
    for now in range(10, 20):
        meter.sample(now, TcpInfo(received_bytes=1_000_000 * (now - 9)), receiving=False)
    assert meter.stats.down_bytes_per_s == pytest.approx(1_000_000, rel=0.01)


def test_bytes_add_up_over_connections_and_an_outage_is_reported_when_it_ends():
    meter = LinkMeter()
    meter.on_connected(0.0)
    meter.sample(1.0, TcpInfo(ip_sent_bytes=500, ip_received_bytes=700), receiving=False)
    meter.on_closed()
    meter.on_connection_lost(1.0, "no answer")
    assert meter.stats.reconnections == 0
    meter.sample(41.0, TcpInfo(ip_sent_bytes=50, ip_received_bytes=70), receiving=False)
    meter.on_connected(41.0)
    stats = meter.stats
    assert (stats.sent_bytes, stats.received_bytes) == (550, 770)
    assert (stats.reconnections, stats.outage_s, stats.outage_reason) == (1, 40.0, "no answer")


def test_a_throttle_holds_its_rate_and_accumulates_no_burst():
    throttle, now, sent = Throttle(), 1000.0, 0
    throttle.bytes_per_s = 50_000
    while now < 1100.0:
        throttle.consume(now, 10_000)
        sent += 10_000
        now += throttle.wait_s(now)
    assert sent * IP_OVERHEAD / 100 == pytest.approx(50_000, rel=0.01)


def test_attempts_on_a_dead_link_stay_frequent_for_minutes_and_rare_after_hours():
    backoff = Backoff(uniform=lambda low, high: high)
    waits = [backoff.wait_s("no_link", 0.0) for _ in range(2000)]
    assert set(waits[:100]) == {2.0}
    assert waits[-1] == 30.0
    assert backoff.wait_s("lost", 20.0) == 1.0
    assert backoff.wait_s("no_link", 0.0) == 2.0
