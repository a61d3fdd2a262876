"""The agent's core: announcements, heartbeats, the measured link."""

from __future__ import annotations

from itertools import pairwise

import pytest

from fog_agent.daemon.core import AgentCore, NodeSample
from fog_agent.daemon.effects import Log, ProbeLink, SendControl
from fog_agent.daemon.heartbeat_timing import COALESCE_S, PRESENCE_REFRESH_S
from fog_common.wire.control.messages import (
    Announce,
    Heartbeat,
    HeartbeatDelta,
    Identify,
    Presence,
    Probe,
    WorkerState,
    encode,
)
from support.agent_core import (
    COORDINATOR,
    PROFILE,
    desired_job,
    desired_state,
    effect_names,
    new_core,
    next_heartbeat,
    ready_worker,
)

# -- saying who it is ------------------------------------------------------------------------


def test_a_connection_is_followed_by_announce_presence_and_heartbeat_in_that_order():
    core = new_core(connected=False)
    core.on_connected(5.0)
    due = core.next_timer()
    assert due is not None and 5.0 <= due <= 5.05
    core.on_timer(due)
    assert effect_names(core.take_effects()) == ["Announce", "PublishPresence", "Heartbeat"]


def test_reconnecting_nodes_spread_their_announcements_over_time():
    times = []
    for seed in range(50):
        core = AgentCore("pi-1", "n1", PROFILE, seed=seed)
        core.on_connected(0.0)
        core.on_timer(0.05)
        core.on_disconnected()
        core.on_connected(20.0)
        times.append(core.next_timer())
    assert max(times) - min(times) > 1.0 and all(20.0 <= time <= 22.0 for time in times)


def test_heartbeats_go_on_with_jitter_and_carry_what_was_measured():
    core = new_core(heartbeat_s=5.0)
    core.on_sample(NodeSample({"cpu_ratio": 0.5}, {"sent_bytes": 10.0}, {"modelled": 3.0}))
    beats, reports, now = [], [], 1.0
    for _ in range(20):
        now = core.next_timer()
        core.on_timer(now)
        sent = [effect.message for effect in core.take_effects() if isinstance(effect, SendControl)]
        if any(isinstance(message, Heartbeat | HeartbeatDelta) for message in sent):
            beats.append(now)
        reports += [message for message in sent if isinstance(message, Heartbeat)]
    gaps = [after - before for before, after in pairwise(beats)]
    assert all(4.5 <= gap <= 5.5 for gap in gaps) and len(set(gaps)) > 1
    message = reports[-1]
    assert (
        message.gauges["cpu_ratio"] == 0.5
        and message.energy_j == {"modelled": 3.0}
        and message.counters == {"sent_bytes": 10.0}
    )


def test_an_agent_announces_again_when_it_sees_itself_reported_offline():
    core = new_core()
    core.on_message(Presence("pi-1", "n0", online=False), "pi-1", 2.0)
    due = core.next_timer()
    assert due <= 3.0
    core.on_timer(due)
    assert effect_names(core.take_effects())[:2] == ["Announce", "PublishPresence"]


def test_the_presence_echo_measures_the_round_trip():
    core = new_core()
    core.on_message(Presence("pi-1", "n1", online=True), "pi-1", 1.25)
    assert next_heartbeat(core, 2.0).gauges["rtt_seconds"] == pytest.approx(0.25)


def test_presence_is_republished_periodically():
    core = new_core()
    core.on_timer(1.0 + 1.1 * PRESENCE_REFRESH_S)
    assert "PublishPresence" in effect_names(core.take_effects())


def test_another_agent_of_the_same_name_is_reported():
    core = new_core()
    core.on_message(Presence("pi-1", "other", online=True), "pi-1", 2.0)
    assert any(isinstance(effect, Log) and effect.warning for effect in core.take_effects())


def test_identify_is_answered_with_an_announcement():
    core = new_core()
    core.on_message(Identify(), COORDINATOR, 2.0)
    core.on_timer(2.0 + COALESCE_S)
    assert effect_names(core.take_effects())[0] == "Announce"


def test_only_the_coordinator_is_obeyed():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), "pi-2", 2.0)
    assert core.take_effects() == [] and not core.jobs
    assert next_heartbeat(core, 3.0).counters["rejected_sender"] == 1.0


def test_an_idle_heartbeat_is_small():
    core = new_core()
    core.on_sample(
        NodeSample(
            {f"some_gauge_{i}": 0.123456 for i in range(12)},
            {f"some_counter_{i}": 123456.0 for i in range(6)},
            {"modelled": 1.5},
        )
    )
    assert len(encode(next_heartbeat(core, 2.0))) < 1000


def test_urgent_changes_share_one_early_heartbeat():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_timer(2.0 + COALESCE_S)
    core.take_effects()
    for step in range(5):
        core.on_worker_state("a", ready_worker("a", 1, view=step), True, 3.0 + step / 1000)
    due = core.next_timer()
    assert due == pytest.approx(3.0 + COALESCE_S)
    core.on_timer(due)
    beats = [effect.message for effect in core.take_effects() if isinstance(effect, SendControl)]
    assert len(beats) == 1 and beats[0].workers[0].view == 4


def test_non_urgent_reports_wait_for_the_next_heartbeat():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_worker_state("a", ready_worker("a", 1), True, 2.1)
    core.on_timer(3.0)
    core.take_effects()
    before = core.next_timer()
    core.on_worker_state("a", ready_worker("a", 1, view=3), False, 3.1)
    assert core.next_timer() == before


def test_a_measured_speed_is_announced():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.take_effects()
    core.on_worker_state("a", ready_worker("a", 1, gauges={"flops_per_second": 1e9}), False, 3.0)
    core.on_timer(3.1)
    announced = [
        effect.message
        for effect in core.take_effects()
        if isinstance(effect, SendControl) and isinstance(effect.message, Announce)
    ]
    assert announced[0].profile.flops == 1e9


# -- the link, the node's speed, another plan ------------------------------------------------


def probes_of(core: AgentCore) -> list[Probe]:
    return [effect.probe for effect in core.take_effects() if isinstance(effect, ProbeLink)]


def measured_link(trip_s: float, bytes_s: float) -> tuple[AgentCore, list[int], float]:
    """(the core after its probes came back, their sizes, the time)"""
    core, now, sizes = new_core(probe_bytes=64 * 1024), 1.0, []
    now += trip_s
    core.on_message(Presence("pi-1", "n1", online=True), "pi-1", now)
    while found := probes_of(core):
        (probe,) = found
        sizes.append(len(probe.padding))
        now += trip_s + 2 * len(probe.padding) / bytes_s
        core.on_message(probe, "pi-1", now)
    return core, sizes, now


@pytest.mark.parametrize("bytes_s", [2e5, 5e6, 4e7])
def test_bandwidth_is_measured_from_probe_time_minus_the_round_trip(bytes_s: float):
    core, sizes, now = measured_link(0.01, bytes_s)
    assert core.profile.bandwidth_bytes_s == pytest.approx(bytes_s, rel=0.05)
    assert sum(sizes) < 400 * 1024
    core.on_timer(now + COALESCE_S)
    announced = [
        effect.message
        for effect in core.take_effects()
        if isinstance(effect, SendControl) and isinstance(effect.message, Announce)
    ]
    assert announced[-1].profile.bandwidth_bytes_s == core.profile.bandwidth_bytes_s
    assert announced[-1].profile.rtt_s == pytest.approx(0.01, rel=0.1)


def test_a_known_link_is_not_probed_again():
    core, _, now = measured_link(0.01, 5e6)
    for _ in range(3):
        now += 3700.0
        core.on_timer(now)
        core.take_effects()
        core.on_message(Presence("pi-1", "n1", online=True), "pi-1", now + 0.01)
        assert not probes_of(core)


def test_a_foreign_or_stale_probe_is_ignored():
    core = new_core(probe_bytes=1024)
    core.on_message(Presence("pi-1", "n1", online=True), "pi-1", 1.01)
    (probe,) = probes_of(core)
    core.on_message(probe, "pi-2", 1.02)
    core.on_message(Probe(probe.number - 1, b""), "pi-1", 1.02)
    assert not probes_of(core) and core.rejected_messages == 1


def test_what_a_worker_measured_is_announced_once():
    core = new_core()
    core.on_message(desired_state(1, desired_job("digits")), COORDINATOR, 1.0)
    state = WorkerState("digits", 1, "ready", gauges={"flops_per_second": 4e9, "op_overhead_seconds": 1e-3})
    core.take_effects()
    for now in (2.0, 3.0):
        core.on_worker_state("digits", state, False, now)
        core.on_timer(now + COALESCE_S)
    announced = [
        effect.message
        for effect in core.take_effects()
        if isinstance(effect, SendControl) and isinstance(effect.message, Announce)
    ]
    assert [(item.profile.flops, item.profile.op_s) for item in announced] == [(4e9, 1e-3)]
