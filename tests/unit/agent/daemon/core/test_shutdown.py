"""The agent's core: SIGTERM, drain and goodbye."""

from __future__ import annotations

from fog_agent.daemon.effects import Exit, SendControl
from fog_common.wire.control.messages import Goodbye
from support.agent_core import COORDINATOR, desired_job, desired_state, effect_names, new_core


def test_sigterm_without_jobs_says_goodbye_and_ends():
    core = new_core()
    core.on_stop(2.0)
    assert effect_names(core.take_effects()) == ["Goodbye", "Heartbeat", "Exit"]


def test_sigterm_waits_for_the_release_then_stops_the_workers_then_ends():
    core = new_core(drain_s=20.0)
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.take_effects()
    core.on_stop(3.0)
    effects = core.take_effects()
    assert SendControl(Goodbye("pi-1", "n1")) in effects and "StopWorker" not in effect_names(effects)
    core.on_message(desired_state(2, desired_job("a"), release=True), COORDINATOR, 5.0)
    assert "StopWorker" in effect_names(core.take_effects())
    core.on_worker_exited("a", 1, 0, 6.0)
    assert Exit() in core.take_effects() and core.next_timer() is None


def test_a_drain_stops_the_workers_at_its_time_limit():
    core = new_core(drain_s=20.0)
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_stop(3.0)
    core.take_effects()
    core.on_timer(22.9)
    assert "StopWorker" not in effect_names(core.take_effects())
    core.on_timer(23.0)
    assert "StopWorker" in effect_names(core.take_effects())


def test_a_second_sigterm_stops_the_workers_at_once():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_stop(3.0)
    core.take_effects()
    core.on_stop(3.5)
    assert "StopWorker" in effect_names(core.take_effects())


def test_sigterm_while_the_broker_is_away_says_goodbye_when_it_is_back():
    core = new_core(drain_s=20.0)
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_disconnected()
    core.take_effects()
    core.on_stop(3.0)
    assert "StopWorker" not in effect_names(core.take_effects())
    core.on_connected(8.0)
    core.on_timer(12.0)
    effects = core.take_effects()
    assert SendControl(Goodbye("pi-1", "n1")) in effects
    core.on_message(desired_state(2, desired_job("a"), release=True), COORDINATOR, 13.0)
    assert "StopWorker" in effect_names(core.take_effects())


def test_sigterm_while_the_broker_stays_away_ends_at_the_limit():
    core = new_core(drain_s=20.0)
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_disconnected()
    core.on_stop(3.0)
    core.take_effects()
    assert core.next_timer() == 23.0
    core.on_timer(23.0)
    assert "StopWorker" in effect_names(core.take_effects())


def test_no_worker_starts_while_draining():
    core = new_core(max_workers=2)
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_stop(3.0)
    core.take_effects()
    core.on_message(desired_state(2, desired_job("a"), desired_job("b")), COORDINATOR, 4.0)
    core.on_worker_exited("a", 1, 1, 5.0)
    core.on_timer(10.0)
    assert "StartWorker" not in effect_names(core.take_effects())
