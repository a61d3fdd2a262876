"""The agent's core on a metered link: heartbeat rate, byte counts, limits and link reports."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.daemon.core import MIN_RATE_ANNOUNCE_INTERVAL_S, AgentCore
from fog_agent.daemon.effects import ProbeLink, SendControl
from fog_agent.shared.policy import Policy
from fog_agent.shared.traffic_budget import Date, MonthLimits
from fog_common.bus.base import LinkStats
from fog_common.files.store import stored_file
from fog_common.wire.control.link_report import LinkReport, TransferState
from fog_common.wire.control.messages import DesiredJob, Heartbeat, HeartbeatDelta, Presence, TaskState
from fog_common.wire.serving.deployment import Deployment, Export, Release, ServingState
from support.agent_core import (
    COORDINATOR,
    desired_job,
    desired_state,
    effect_names,
    new_core,
    next_heartbeat,
    ready_worker,
)
from support.serving import SIGNATURE

TODAY = Date(2027, 1, 31)
SERVED = replace(
    desired_job("s"), deployment=Deployment("m", Release(1, Export("float32", stored_file(b""), SIGNATURE)))
)


def assign(core: AgentCore, now: float, *jobs: DesiredJob, link: Any = "normal") -> AgentCore:
    core.on_message(replace(desired_state(int(now), *jobs), link=link), COORDINATOR, now)
    return core


def heartbeats(core: AgentCore, until: float) -> list[Heartbeat | HeartbeatDelta]:
    now, effects = 0.0, core.take_effects()
    while (now := max(now, core.next_timer() or until)) < until:
        core.on_timer(now)
        effects += core.take_effects()
    return [
        each.message
        for each in effects
        if isinstance(each, SendControl) and isinstance(each.message, Heartbeat | HeartbeatDelta)
    ]


def report(core: AgentCore, now: float) -> LinkReport:
    link = next_heartbeat(core, now).link
    assert link is not UNSET
    return link


def test_an_idle_node_reports_a_change_twice_and_then_in_every_fourth_heartbeat():
    reports = [isinstance(each, Heartbeat) for each in heartbeats(assign(new_core(), 2.0), 60.0)]
    assert reports[:10] == [True, True, False, False, False, True, False, False, False, True]


@pytest.mark.parametrize(("shadow", "expected"), [(False, [True, True, False, True, False, True]), (True, [True] * 6)])
def test_a_serving_node_reports_in_every_other_heartbeat_unless_it_is_a_canary(shadow: bool, expected: list[bool]):
    assert SERVED.deployment is not None
    core = assign(
        new_core(),
        2.0,
        replace(SERVED, deployment=replace(SERVED.deployment, standby=SERVED.deployment.active, shadow=shadow)),
    )
    core.on_worker_state(
        "s",
        ready_worker("s", 1, tasks=(TaskState("entry-pi-1", 1, serving=ServingState(active_version=1)),)),
        True,
        2.0,
    )
    assert [isinstance(each, Heartbeat) for each in heartbeats(core, 60.0)][:6] == expected


@pytest.mark.parametrize(
    ("locally_metered", "link", "slow"), [(False, "normal", False), (False, "metered", True), (True, "normal", True)]
)
def test_the_coordinator_can_make_a_node_metered_but_not_undo_the_local_setting(
    locally_metered: bool, link: str, slow: bool
):
    core = assign(new_core(metered=locally_metered), 2.0, SERVED, link=link)
    sent = heartbeats(core, 450.0)
    assert (len(sent) < 16, core.link_limits.metered) == (slow, slow)
    assert isinstance(sent[-1], Heartbeat) and bool(sent[-1].slow_interval) == slow


def test_a_metered_node_sends_heartbeats_at_the_normal_rate_while_training():
    sent = heartbeats(assign(new_core(metered=True), 2.0, desired_job("a")), 100.0)
    assert len(sent) > 15 and all(isinstance(each, Heartbeat) and not each.slow_interval for each in sent)


def test_a_metered_node_does_not_probe_and_learns_its_rate_from_transfers():
    core = new_core(metered=True, probe_bytes=65_536, chunk_bytes=65_536)
    core.on_message(Presence("pi-1", "n1", online=True), "pi-1", 1.1)
    assert (
        not any(isinstance(effect, ProbeLink) for effect in core.take_effects())
        and core.profile.bandwidth_bytes_s is None
    )
    rates = []
    for now, up in (
        (2.0, 1000.0),
        (3.0, 9000.0),
        (2.0 + MIN_RATE_ANNOUNCE_INTERVAL_S, 1500.0),
        (3.0 + MIN_RATE_ANNOUNCE_INTERVAL_S, 9000.0),
    ):
        core.on_worker_link_stats("a", LinkStats(up_bytes_per_s=up), (), now)
        rates.append(core.profile.bandwidth_bytes_s)
    assert rates == [1000.0, 1000.0, 1000.0, 9000.0]


def test_the_byte_count_includes_all_connections_and_exited_workers():
    core = assign(new_core(), 2.0, desired_job("a"))
    core.on_link_stats(LinkStats(100, 200), TODAY, 2.0)
    core.on_worker_link_stats("a", LinkStats(1000, 2000), (), 2.0)
    core.on_worker_exited("a", 1, -9, 2.0)
    core.on_worker_link_stats("a", LinkStats(10, 20), (), 2.0)
    core.on_link_stats(LinkStats(101, 202, reconnections=1, outage_s=40.2, outage_reason="no answer"), TODAY, 2.0)
    link = report(core, 2.0)
    assert (link.day_bytes, link.month_bytes, link.reconnections) == (3333, 3333, 1)
    assert link.absence == "its link to the broker was down for 40 s (no answer)" and link.recent_outage_s == 40.2
    core.on_link_stats(LinkStats(101, 202, reconnections=1, outage_s=40.2), TODAY, 4000.0)
    assert report(core, 4000.0).recent_outage_s is None


def test_a_system_without_byte_counters_reports_no_count_rather_than_zero():
    core = new_core()
    core.on_link_stats(LinkStats(), TODAY, 2.0)
    assert report(core, 2.0) == LinkReport()


def test_at_the_monthly_limit_training_stops_until_the_next_month_and_serving_goes_on():
    core = new_core(policy=Policy(month=MonthLimits(bytes=1e6)))
    core.on_link_stats(LinkStats(1, 1), TODAY, 1.0)
    assign(core, 2.0, desired_job("a"), SERVED).take_effects()
    core.on_worker_link_stats("a", LinkStats(10**6, 0), (), 3.0)
    assert effect_names(core.take_effects()) == ["StopWorker"]
    core.on_worker_exited("a", 1, 0, 3.0)
    last = heartbeats(core, 200.0)[-1]
    assert isinstance(last, Heartbeat) and [worker.phase for worker in last.workers] == ["refused", "starting"]
    assert last.workers[0].problems == core.profile.warnings and "until 2027-02-01" in core.profile.warnings[0]
    core.on_link_stats(LinkStats(1, 1), Date(2027, 2, 1), 200.0)
    assert "StartWorker" in effect_names(core.take_effects()) and core.profile.warnings == ()


def test_training_workers_share_the_rate_limit():
    core = new_core(max_workers=2, policy=Policy(max_kbit=800))
    assert assign(core, 2.0, desired_job("a")).link_limits.max_bytes_per_s == 100_000
    assert assign(core, 3.0, desired_job("a"), desired_job("b")).link_limits.max_bytes_per_s == 50_000


def test_a_long_transfer_is_reported_with_its_remaining_time():
    core = new_core()
    core.on_link_stats(LinkStats(1, 1), TODAY, 1.0)
    quick, slow = TransferState("a", "pi-2", False, 0, 500), TransferState("a", "cloud-1", True, 0, 4000)
    core.on_worker_link_stats("a", LinkStats(), [slow], 10.0)
    core.on_worker_link_stats("a", LinkStats(), [replace(slow, done_bytes=1000), quick], 20.0)
    assert report(core, 20.0).transfers == (replace(slow, done_bytes=1000, left_s=30.0),)
