"""The agent's core: workers start, stop, wait, crash, and leave files behind."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import (
    AssignWorker,
    DeleteJobFiles,
    KillWorker,
    Log,
    PublishPresence,
    SaveIncarnation,
    SendControl,
    StartWorker,
    StopWorker,
    StoreTable,
)
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.daemon.supervisor import (
    BACKOFF_MAX_S,
    CONNECT_TIMEOUT_S,
    EXIT_CANNOT_START,
    LATE_TIMER_GRACE_S,
    MAX_FAILURES_KEEPING_PRIORITY,
)
from fog_common.wire.control.messages import DesiredJob, Placement, WorkerState
from support.agent_core import (
    COORDINATOR,
    desired_job,
    desired_state,
    effect_names,
    new_core,
    next_heartbeat,
    ready_worker,
)

# -- converging ------------------------------------------------------------------------------


def test_a_desired_job_starts_one_worker_after_saving_its_incarnation():
    core = new_core(incarnations={"a": 4})
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    assert effect_names(core.take_effects()) == ["SaveIncarnation", "StartWorker", "AssignWorker", "StoreTable"]
    assert core.incarnations["a"] == 5


def test_the_incarnation_is_above_the_coordinators_floor():
    core = new_core(incarnations={"a": 4})
    core.on_message(desired_state(1, desired_job("a", floor=9)), COORDINATOR, 2.0)
    assert SaveIncarnation("a", 10) in core.take_effects()


def test_a_job_with_an_invalid_name_is_not_run():
    core = new_core()
    core.on_message(desired_state(1, desired_job("../../etc"), desired_job("ok")), COORDINATOR, 2.0)
    assert list(core.jobs) == ["ok"]


def test_a_repeated_desired_state_changes_nothing():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.take_effects()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 3.0)
    assert core.take_effects() == []


def test_a_changed_placement_reaches_the_running_worker():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.take_effects()
    core.on_message(desired_state(2, desired_job("a", view=2)), COORDINATOR, 3.0)
    assert core.take_effects() == [
        AssignWorker("a", desired_job("a", view=2)),
        StoreTable("a", desired_job("a", view=2)),
    ]


def test_a_job_missing_from_the_desired_state_is_stopped_and_forgotten():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.take_effects()
    core.on_message(desired_state(2), COORDINATOR, 3.0)
    assert core.take_effects() == [StopWorker("a"), StoreTable("a", None)]
    core.on_worker_exited("a", 1, 0, 4.0)
    assert not core.jobs and next_heartbeat(core, 5.0).workers == ()


def test_a_worker_that_does_not_stop_is_killed():
    core = new_core(stop_s=10.0)
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_message(desired_state(2), COORDINATOR, 3.0)
    core.take_effects()
    core.on_timer(12.9)
    assert KillWorker("a") not in core.take_effects()
    core.on_timer(13.0)
    assert KillWorker("a") in core.take_effects()


def test_a_job_wanted_again_while_it_stops_starts_only_after_the_old_worker_is_gone():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_message(desired_state(2), COORDINATOR, 3.0)
    core.take_effects()
    core.on_message(desired_state(3, desired_job("a", view=3)), COORDINATOR, 3.5)
    assert effect_names(core.take_effects()) == ["StoreTable"]
    core.on_worker_exited("a", 1, 0, 4.0)
    assert effect_names(core.take_effects()) == ["SaveIncarnation", "StartWorker", "AssignWorker"]


def test_outdated_desired_states_and_those_of_a_former_coordinator_are_ignored():
    core = new_core()
    core.on_message(desired_state(5, desired_job("a")), COORDINATOR, 2.0)
    core.take_effects()
    core.on_message(desired_state(4), COORDINATOR, 2.1)
    assert core.take_effects() == []
    core.on_message(desired_state(1, desired_job("a"), nonce="c2"), COORDINATOR, 2.2)  # a new process counts from 1
    core.on_message(desired_state(9, nonce="c1"), COORDINATOR, 2.3)
    assert StopWorker("a") not in core.take_effects()
    assert next_heartbeat(core, 3.0).desired_number == 1


def test_jobs_beyond_max_workers_queue_in_order_and_name_the_running_job():
    core = new_core(max_workers=1)
    core.on_message(desired_state(1, desired_job("a"), desired_job("b"), desired_job("c")), COORDINATOR, 2.0)
    assert [effect.job for effect in core.take_effects() if isinstance(effect, StartWorker)] == ["a"]
    states = {state.job: state for state in next_heartbeat(core, 2.0).workers}
    assert states["b"].phase == "queued" and "waits for a" in states["b"].problems[0]
    core.on_message(desired_state(2, desired_job("b"), desired_job("c")), COORDINATOR, 3.0)
    core.on_worker_exited("a", 1, 0, 4.0)
    assert [effect.job for effect in core.take_effects() if isinstance(effect, StartWorker)] == ["b"]


def test_a_job_larger_than_the_limit_is_refused_with_the_numbers():
    core = new_core(memory_mb=300)
    core.on_message(desired_state(1, desired_job("a", memory_mb=900)), COORDINATOR, 2.0)
    assert "StartWorker" not in effect_names(core.take_effects())
    state = next_heartbeat(core, 2.0).workers[0]
    assert state.phase == "refused" and "900 MB" in state.problems[0] and "300 MB" in state.problems[0]


def test_a_job_waits_while_other_workers_use_the_memory():
    core = new_core(memory_mb=1000, max_workers=2)
    core.on_message(
        desired_state(1, desired_job("a", memory_mb=600), desired_job("b", memory_mb=600)), COORDINATOR, 2.0
    )
    assert [effect.job for effect in core.take_effects() if isinstance(effect, StartWorker)] == ["a"]
    core.on_message(desired_state(2, desired_job("b", memory_mb=600)), COORDINATOR, 3.0)
    core.on_worker_exited("a", 1, 0, 4.0)
    assert [effect.job for effect in core.take_effects() if isinstance(effect, StartWorker)] == ["b"]


def test_a_worker_over_the_memory_limit_is_killed_and_says_why():
    core = new_core(memory_mb=500)
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.take_effects()
    core.on_memory({"a": 499_000_000}, 3.0)
    assert core.take_effects() == []
    core.on_memory({"a": 812_000_000}, 4.0)
    assert KillWorker("a") in core.take_effects()
    core.on_worker_exited("a", 1, -9, 4.1)
    state = next_heartbeat(core, 4.1).workers[0]
    assert state.phase == "exited" and "used 812 MB" in state.problems[0]


# -- crashes ---------------------------------------------------------------------------------


def test_a_crashed_worker_is_shown_with_its_reason_and_starts_again_with_the_next_incarnation():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.take_effects()
    core.on_worker_exited("a", 1, -9, 3.0, "out of memory (the kernel killed a process)")
    message = next_heartbeat(core, 3.0)
    assert message.workers[0].phase == "exited"
    assert message.workers[0].problems[0].startswith("killed by SIGKILL: out of memory")
    core.on_timer(5.0)
    assert StartWorker("a", 2) in core.take_effects()


def test_the_backoff_grows_to_a_minute_and_begins_anew_after_progress():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 0.0)
    now, waits = 0.0, []
    for incarnation in range(1, 11):
        core.on_worker_exited("a", incarnation, EXIT_CANNOT_START, now)
        retry = core.jobs["a"].retry_at
        waits.append(retry - now)
        now = retry
        core.on_timer(now)
    assert waits[0] <= 1.5 and waits[-1] >= 30.0 and all(1.0 <= wait <= BACKOFF_MAX_S for wait in waits)
    core.on_worker_state("a", ready_worker("a", 11, made_progress=True), False, now + 1.0)
    core.on_worker_exited("a", 11, 1, now + 1.0)
    assert core.jobs["a"].retry_at - (now + 1.0) <= 1.5


def test_a_new_view_does_not_undo_the_backoff_of_a_crash_loop():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 0.0)
    core.on_worker_exited("a", 1, 1, 0.1)
    core.take_effects()
    core.on_message(desired_state(2, desired_job("a", view=2)), COORDINATOR, 0.2)
    assert "StartWorker" not in effect_names(core.take_effects())


def test_a_job_keeps_its_priority_after_one_crash_but_not_in_a_crash_loop():
    core = new_core(max_workers=1)
    core.on_message(desired_state(1, desired_job("a"), desired_job("b")), COORDINATOR, 0.0)
    now = 0.0
    for incarnation in (1, 2, 3):
        core.take_effects()
        core.on_worker_exited("a", incarnation, 1, now)
        assert "StartWorker" not in effect_names(core.take_effects())
        now = core.jobs["a"].retry_at
        core.on_timer(now)
    core.take_effects()
    core.on_worker_exited("a", 4, 1, now)
    assert [effect.job for effect in core.take_effects() if isinstance(effect, StartWorker)] == ["b"]
    now = core.jobs["a"].retry_at
    core.on_timer(now)
    assert core.next_timer() > now  # it waits for b, not in a busy loop


def test_a_refused_worker_keeps_its_problems_after_it_has_ended():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 0.0)
    core.on_worker_state("a", WorkerState("a", 1, "refused", problems=("data set 'x' is missing on pi-1",)), True, 1.0)
    core.on_worker_exited("a", 1, 0, 2.0)
    state = next_heartbeat(core, 2.0).workers[0]
    assert state.phase == "refused" and state.problems == ("data set 'x' is missing on pi-1",)


def test_reports_of_an_older_incarnation_are_ignored():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 0.0)
    core.on_worker_exited("a", 1, 1, 1.0)
    core.on_timer(3.0)
    core.on_worker_state("a", ready_worker("a", 1, view=7), True, 3.1)
    assert next_heartbeat(core, 3.1).workers[0].phase == "starting"


# -- away and back ---------------------------------------------------------------------------


def test_workers_go_on_and_are_restarted_while_the_broker_is_away():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    core.on_disconnected()
    core.take_effects()
    core.on_worker_exited("a", 1, 1, 4.0)
    core.on_timer(6.0)
    effects = core.take_effects()
    assert StartWorker("a", 2) in effects and not any(
        isinstance(effect, SendControl | PublishPresence) for effect in effects
    )


def test_nothing_is_due_while_idle_and_offline():
    core = new_core()
    core.on_disconnected()
    assert core.next_timer() is None


def test_a_job_that_was_planned_anew_gets_a_new_worker():
    core = new_core()
    core.on_message(desired_state(1, desired_job("digits")), COORDINATOR, 1.0)
    core.take_effects()
    other = DesiredJob("digits", {"name": "digits", "method": {"cut": 2}}, Placement("digits", 2, "server", ()))
    core.on_message(desired_state(2, other), COORDINATOR, 2.0)
    assert [type(effect) for effect in core.take_effects() if not isinstance(effect, SendControl | Log)] == [
        StopWorker,
        StoreTable,
    ]
    core.on_worker_exited("digits", 1, 0, 2.5)
    started = core.take_effects()
    assert StartWorker("digits", 2) in started and AssignWorker("digits", other) in started


def test_a_worker_whose_peers_know_a_newer_one_of_this_node_is_replaced():
    core = new_core()
    core.on_message(desired_state(1, desired_job("digits")), COORDINATOR, 1.0)
    core.take_effects()
    newer = replace(desired_job("digits", floor=5, view=2), stale_incarnation=1)
    core.on_message(desired_state(2, newer), COORDINATOR, 2.0)
    assert StopWorker("digits") in core.take_effects()
    core.on_worker_exited("digits", 1, 0, 2.5)
    assert StartWorker("digits", 6) in core.take_effects()
    core.on_message(desired_state(3, replace(newer, stored_rounds=1)), COORDINATOR, 3.0)
    assert StopWorker("digits") not in core.take_effects()


# -- what ended jobs leave behind --------------------------------------------------------------


def forgotten(core: AgentCore, now: float) -> list[str]:
    core.on_timer(now)
    return [effect.job for effect in core.take_effects() if isinstance(effect, DeleteJobFiles)]


def test_files_of_a_job_are_deleted_after_an_hour_without_an_assignment():
    core = new_core(incarnations={"old": 3, "kept": 1})
    core.on_message(desired_state(1, desired_job("kept")), COORDINATOR, 10.0)
    core.take_effects()
    assert forgotten(core, 3609.0) == []
    assert forgotten(core, 3610.0) == ["old"]
    assert core.incarnations == {"kept": 2}
    assert forgotten(core, 9999.0) == []


def test_no_job_files_are_deleted_without_a_current_desired_state():
    core = new_core(incarnations={"old": 3})
    assert forgotten(core, 1e6) == [], "no word of a coordinator"
    core.on_message(desired_state(1), COORDINATOR, 1e6)
    core.on_disconnected()
    core.on_connected(2e6)
    assert forgotten(core, 2e6 + 1) == [], "an hour of one connection, not of absence"
    core.on_message(desired_state(2, desired_job("old")), COORDINATOR, 2e6 + 2)
    core.take_effects()
    assert forgotten(core, 3e6) == []


def test_forgetting_a_job_removes_its_files_and_no_others(tmp_path: Path):
    state = StateDir(tmp_path)
    for job in ("old", "kept"):
        (tmp_path / "jobs" / job / "blobs").mkdir(parents=True)
        (tmp_path / "jobs" / job / "blobs" / "x").write_bytes(b"1")
        (tmp_path / "logs").mkdir(exist_ok=True)
        (tmp_path / "logs" / f"{job}.log").write_bytes(b"1")
    state.delete_job_files("old")
    state.delete_job_files("never-was")
    state.close()
    left = sorted(
        str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file() and path.name != "agent.lock"
    )
    assert left == ["jobs/kept/blobs/x", "logs/kept.log"]


# -- a worker that does not reach the broker -------------------------------------------------


def connecting(core: AgentCore, now: float, problem: str = "") -> None:
    core.on_worker_state("a", WorkerState("a", 1, "connecting", problems=(problem,) if problem else ()), False, now)


def test_a_worker_that_cannot_reach_the_broker_is_restarted_with_the_reason():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    for second in range(10, 70, 2):
        connecting(core, float(second), "no connection to the broker: reset")
        core.on_timer(float(second))
    assert KillWorker("a") not in core.take_effects()
    core.on_timer(10.0 + CONNECT_TIMEOUT_S)
    assert KillWorker("a") in core.take_effects()
    core.on_worker_exited("a", 1, -9, 71.0)
    (state,) = next_heartbeat(core, 71.0).workers
    assert state.phase == "exited"
    assert state.problems == (
        "did not reach the broker within 60 s, although its agent did (no connection to the broker: reset)",
    )
    core.on_timer(73.0)
    assert StartWorker("a", 2) in core.take_effects()


def test_a_connecting_worker_is_not_killed_while_the_broker_is_down():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    connecting(core, 10.0)
    core.on_disconnected()
    for second in range(21, 101):
        connecting(core, float(second))
        core.on_timer(float(second))
    core.on_connected(100.0)
    for second in range(101, 150):  # its own attempts come later
        connecting(core, float(second))
        core.on_timer(float(second))
    assert KillWorker("a") not in core.take_effects()


def test_a_worker_that_never_reaches_the_broker_gives_its_place_to_another_job():
    core, now = new_core(max_workers=1), 10.0
    core.on_message(desired_state(1, desired_job("a"), desired_job("b")), COORDINATOR, 2.0)
    for incarnation in range(1, MAX_FAILURES_KEEPING_PRIORITY + 2):
        core.take_effects()
        core.on_worker_state("a", WorkerState("a", incarnation, "connecting"), False, now)
        core.on_worker_state("a", WorkerState("a", incarnation, "connecting"), False, now + CONNECT_TIMEOUT_S)
        core.on_timer(now + CONNECT_TIMEOUT_S)
        assert KillWorker("a") in core.take_effects()
        core.on_worker_exited("a", incarnation, -9, now + CONNECT_TIMEOUT_S)
        now += CONNECT_TIMEOUT_S + 30.0
        core.on_timer(now)
    assert StartWorker("b", 1) in core.take_effects()


def test_a_late_timer_waits_for_newer_reports_before_killing_a_worker():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    connecting(core, 10.0)
    core.on_timer(200.0)
    assert KillWorker("a") not in core.take_effects()
    core.on_timer(200.0 + LATE_TIMER_GRACE_S)  # there was none
    assert KillWorker("a") in core.take_effects()


def test_a_worker_that_falls_silent_while_connecting_is_killed():
    core = new_core()
    core.on_message(desired_state(1, desired_job("a")), COORDINATOR, 2.0)
    connecting(core, 10.0)
    core.on_timer(10.0 + CONNECT_TIMEOUT_S)
    assert KillWorker("a") in core.take_effects()


def test_an_invalid_assignment_stops_neither_other_jobs_nor_the_agent():
    core = new_core()
    core.on_message(
        desired_state(
            1,
            desired_job("a", floor=(1 << 64) - 1),
            replace(desired_job("b"), placement=desired_job("c").placement),
            desired_job("ok"),
        ),
        COORDINATOR,
        2.0,
    )
    assert list(core.jobs) == ["ok"]
    assert next_heartbeat(core, 2.0).counters["rejected_sender"] == 2
