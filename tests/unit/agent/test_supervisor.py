"""The supervisor of a node's workers, called directly: its effects, the state it reports for each job, and its timers."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.daemon.effects import (
    AssignWorker,
    DeleteJobFiles,
    Effect,
    Exit,
    KillWorker,
    Log,
    SaveIncarnation,
    StartWorker,
    StopWorker,
)
from fog_agent.daemon.job_cleanup import UNASSIGNED_RETENTION_S
from fog_agent.daemon.supervisor import (
    BACKOFF_MAX_S,
    EXIT_CANNOT_START,
    MAX_CRASHES_WITHOUT_PROGRESS,
    AgentLimits,
    Supervisor,
)
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.serving.deployment import Deployment, Export, Release, StoredFile
from support.agent_core import desired_job, ready_worker
from support.sensors import signature_of


class Node:
    """A supervisor, its effects, and the times at which it asked for an early heartbeat."""

    def __init__(self, incarnations: dict[str, int] | None = None, **limits: Any) -> None:
        self.effects: list[Effect] = []
        self.change_times: list[float] = []
        self.supervisor = Supervisor(
            AgentLimits(**limits), incarnations or {}, Random(1), self.effects, self.change_times.append
        )

    def want(self, now: float, *jobs: DesiredJob) -> bool:
        return self.supervisor.on_desired({job.job: job for job in jobs}, now)

    def take(self) -> list[Effect]:
        effects = [effect for effect in self.effects if not isinstance(effect, Log)]
        self.effects.clear()
        return effects

    def phases(self, now: float) -> dict[str, str]:
        return {state.job: state.phase for state in self.supervisor.take_worker_states(now)}


def running(*jobs: DesiredJob, **limits: Any) -> Node:
    """A node whose workers for these jobs have started at 0, each of incarnation 1."""
    node = Node(max_workers=max(1, len(jobs)), **limits)
    node.want(0.0, *jobs)
    node.take()
    node.change_times.clear()
    return node


def test_a_new_incarnation_is_saved_then_started_then_assigned():
    node = Node({"a": 4})
    assert node.want(0.0, desired_job("a", floor=2))
    assert node.take() == [SaveIncarnation("a", 5), StartWorker("a", 5), AssignWorker("a", desired_job("a", floor=2))]
    assert node.change_times == [0.0] and node.phases(0.0) == {"a": "starting"}


def test_an_unchanged_desired_job_has_no_effect():
    node = running(desired_job("a"))
    assert not node.want(1.0, desired_job("a")) and node.take() == []
    assert node.want(2.0, desired_job("a", view=2)) and node.take() == [AssignWorker("a", desired_job("a", view=2))]


def test_two_workers_of_one_job_never_run():
    node = running(desired_job("a"))
    node.want(1.0)
    assert node.take() == [StopWorker("a")]
    assert node.want(2.0, desired_job("a")) and node.take() == [], "the old worker still ends"
    node.supervisor.on_exited("a", 1, 0, 3.0)
    assert node.take() == [SaveIncarnation("a", 2), StartWorker("a", 2), AssignWorker("a", desired_job("a"))]


@pytest.mark.parametrize(("job", "incarnation"), [("a", 2), ("b", 1)])
def test_an_exit_or_a_report_of_another_worker_changes_nothing(job: str, incarnation: int):
    node = running(desired_job("a"))
    node.supervisor.on_exited(job, incarnation, 1, 5.0)
    assert not node.supervisor.on_worker_state(job, ready_worker(job, incarnation), urgent=True, now=5.0)
    assert node.take() == [] and node.change_times == [] and node.phases(5.0) == {"a": "starting"}


def test_only_a_new_phase_or_an_urgent_report_triggers_an_early_heartbeat():
    node = running(desired_job("a"))
    for now, urgent in ((1.0, False), (2.0, False), (3.0, True)):
        assert node.supervisor.on_worker_state("a", ready_worker("a", 1), urgent, now)
    assert node.change_times == [1.0, 3.0]
    (state,) = node.supervisor.take_worker_states(10.0)
    assert (state.phase, state.age_s) == ("ready", 7.0)


def test_the_startup_time_is_reported_once_preparation_has_ended():
    node = running(desired_job("a"))
    for now, phase, start_s in ((5.0, "preparing", None), (27.0, "connecting", 27.0), (90.0, "ready", 27.0)):
        node.supervisor.on_worker_state("a", WorkerState("a", 1, phase), False, now)
        assert node.supervisor.take_worker_states(now)[0].start_s == start_s
    node.supervisor.on_exited("a", 1, 1, 100.0)
    due = node.supervisor.next_timer(connected=True)
    assert due is not None
    node.supervisor.on_timer(due, connected=True)
    node.supervisor.on_worker_state("a", WorkerState("a", 2, "ready"), False, due + 3.0)
    assert node.supervisor.take_worker_states(due + 3.0)[0].start_s == pytest.approx(3.0)


def test_a_worker_that_does_not_end_is_killed_again_and_again_until_it_is_gone():
    node = running(desired_job("a"), stop_s=10.0)
    node.want(5.0)
    node.take()
    assert node.supervisor.next_timer(connected=True) == 15.0
    for now in (15.0, 25.0):
        node.supervisor.on_timer(now - 0.1, connected=True)
        assert node.take() == []
        node.supervisor.on_timer(now, connected=True)
        assert node.take() == [KillWorker("a")]
    node.supervisor.on_exited("a", 1, -9, 26.0)
    assert node.supervisor.take_worker_states(26.0) == () and node.supervisor.next_timer(connected=False) is None


def test_a_crash_is_reported_with_its_reason_and_restarted_at_the_timer():
    node = running(desired_job("a"))
    node.supervisor.on_exited("a", 1, 3, 1.0, "disk full")
    (state,) = node.supervisor.take_worker_states(1.0)
    assert (state.phase, state.problems) == ("exited", ("exit code 3: disk full",)) and node.change_times == [1.0]
    due = node.supervisor.next_timer(connected=False)
    assert due is not None and 2.0 <= due <= 2.5 and state.retry_s == pytest.approx(due - 1.0)
    node.supervisor.on_timer(due - 0.01, connected=False)
    assert node.take() == []
    node.supervisor.on_timer(due, connected=False)
    assert StartWorker("a", 2) in node.take()


def test_the_backoff_grows_to_its_limit_and_progress_resets_it():
    node, now, pauses = running(desired_job("a")), 0.0, []
    for incarnation in range(1, 10):
        node.supervisor.on_exited("a", incarnation, EXIT_CANNOT_START, now)
        due = node.supervisor.next_timer(connected=False)
        assert due is not None
        pauses.append(due - now)
        now = due
        node.supervisor.on_timer(now, connected=False)
    assert all(0.5 * 2**k <= pause <= 1.5 * 2**k for k, pause in enumerate(pauses[1:6], start=1))
    assert pauses[-1] >= BACKOFF_MAX_S / 2 and max(pauses) <= BACKOFF_MAX_S + 1e-9
    node.supervisor.on_worker_state("a", ready_worker("a", 10, made_progress=True), False, now + 1.0)
    node.supervisor.on_exited("a", 10, 1, now + 1.0)
    due = node.supervisor.next_timer(connected=False)
    assert due is not None and due - now - 1.0 <= 1.5


def ended_again_and_again(node: Node, phase: str) -> WorkerState:
    """The job's state after its last worker ended, each in this phase; fails if they are started without end."""
    now = 100.0
    for incarnation in range(1, 1 + MAX_CRASHES_WITHOUT_PROGRESS):
        if phase != "starting":
            node.supervisor.on_worker_state(
                "a", WorkerState("a", incarnation, phase, problems=("said before",)), False, now
            )
        node.take()
        node.supervisor.on_exited("a", incarnation, -6, now, "free(): invalid pointer")
        now += BACKOFF_MAX_S
        node.supervisor.on_timer(now, connected=True)
    assert node.take() == [] and node.supervisor.next_timer(connected=True) is None
    return node.supervisor.take_worker_states(now)[0]


@pytest.mark.parametrize("phase", ["starting", "preparing", "refused", "connecting", "ready"])
def test_restarts_without_progress_are_bounded_in_every_phase(phase: str):
    node = running(desired_job("a"))
    state = ended_again_and_again(node, phase)
    last = "said before" if phase == "refused" else "killed by SIGABRT: free(): invalid pointer"
    assert state.phase == "refused"
    assert state.problems == (
        f"its worker ended 8 times without progress, the last time: {last}; restart the agent to try again",
    )
    node.want(1e5, desired_job("a", view=2))
    assert node.take() == [], "a new view alone is no reason to try again"
    node.want(1e5, desired_job("a", memory_mb=10))
    assert StartWorker("a", MAX_CRASHES_WITHOUT_PROGRESS + 1) in node.take(), "another job file is"


def test_a_worker_that_makes_progress_is_restarted_without_limit():
    node, now = running(desired_job("a")), 1.0
    for incarnation in range(1, 3 * MAX_CRASHES_WITHOUT_PROGRESS):
        node.supervisor.on_worker_state("a", ready_worker("a", incarnation, made_progress=True), False, now)
        node.supervisor.on_exited("a", incarnation, -9, now)
        node.take()
        now += 2.0
        node.supervisor.on_timer(now, connected=True)
        assert StartWorker("a", incarnation + 1) in node.take()


def test_a_worker_that_cannot_start_is_retried_without_limit():
    node, now = running(desired_job("a")), 1.0
    for incarnation in range(1, 3 * MAX_CRASHES_WITHOUT_PROGRESS):
        node.supervisor.on_exited(
            "a", incarnation, EXIT_CANNOT_START, now, "cannot save the incarnation: No space left on device"
        )
        node.take()
        now += BACKOFF_MAX_S
        node.supervisor.on_timer(now, connected=True)
        assert StartWorker("a", incarnation + 1) in node.take()


def test_a_changed_job_file_replaces_the_worker_and_resets_its_backoff():
    node = running(desired_job("a"))
    assert node.want(1.0, desired_job("a", memory_mb=10)) and node.take() == [StopWorker("a")]
    node.supervisor.on_exited("a", 1, 0, 2.0)
    assert node.take()[1:] == [StartWorker("a", 2), AssignWorker("a", desired_job("a", memory_mb=10))]
    node.supervisor.on_exited("a", 2, 1, 3.0)
    assert node.take() == []
    node.want(3.1, desired_job("a", memory_mb=20))
    assert StartWorker("a", 3) in node.take(), "without the rest of the pause"


def test_a_queued_job_reports_its_reason_and_starts_when_capacity_is_free():
    node = Node(max_workers=1, memory_mb=100)
    node.want(0.0, desired_job("a", memory_mb=80), desired_job("b", memory_mb=30), desired_job("c", memory_mb=200))
    a, b, c = node.supervisor.take_worker_states(4.0)
    assert (a.phase, b.phase, b.waited_s) == ("starting", "queued", 4.0) and b.problems[0].startswith(
        "waits for a: this node runs 1 worker(s)"
    )
    assert c.phase == "refused" and c.problems[0].startswith("needs 200 MB, this node's workers may use 100 MB")
    node.take()
    node.want(5.0, desired_job("b", memory_mb=30), desired_job("c", memory_mb=200))
    node.supervisor.on_exited("a", 1, 0, 6.0)
    assert node.take() == [
        StopWorker("a"),
        SaveIncarnation("b", 1),
        StartWorker("b", 1),
        AssignWorker("b", desired_job("b", memory_mb=30)),
    ]


def test_beyond_the_memory_limit_the_largest_worker_is_killed_once():
    node = running(desired_job("a"), desired_job("b"), memory_mb=100)
    node.supervisor.on_memory({"a": 40_000_000, "b": 60_000_000, "gone": 900_000_000}, 1.0)
    assert node.take() == [], "the limit itself is allowed, and a worker that is gone does not count"
    node.supervisor.on_memory({"a": 41_000_000, "b": 60_000_000}, 2.0)
    node.supervisor.on_memory({"a": 41_000_000, "b": 60_000_000}, 3.0)
    assert node.take() == [KillWorker("b")]
    node.supervisor.on_exited("b", 1, -9, 4.0)
    state = next(state for state in node.supervisor.take_worker_states(4.0) if state.job == "b")
    assert state.problems == ("used 60 MB, all workers may use 100 MB (memory_mb); stopped",)


def test_the_final_state_of_a_stopped_worker_is_reported_once():
    node = running(desired_job("a"), desired_job("b"))
    for job in ("a", "b"):
        node.supervisor.on_worker_state(job, ready_worker(job, 1, ideal_bytes=7), urgent=False, now=1.0)
    node.want(2.0)
    node.supervisor.on_exited("a", 1, 0, 3.0)
    node.supervisor.on_exited("b", 1, 0, 3.0)
    node.want(4.0, desired_job("b"))
    assert [(state.job, state.ideal_bytes) for state in node.supervisor.take_final_states()] == [("a", 7)], (
        "b has a slot again, which speaks for it"
    )
    assert node.supervisor.take_final_states() == ()


def test_draining_stops_the_workers_and_exits_once_after_the_last():
    node = running(desired_job("a"), desired_job("b"), drain_s=20.0)
    node.supervisor.draining = True
    node.supervisor.drain(1.0, has_connected=True)
    assert node.take() == [] and node.supervisor.next_timer(connected=True) == 21.0
    node.supervisor.on_exited("a", 1, 1, 2.0)
    node.supervisor.on_timer(10.0, connected=True)
    assert node.take() == [] and node.phases(10.0)["a"] == "queued", "nothing starts while the node drains"
    node.supervisor.on_timer(21.0, connected=True)
    assert node.take() == [StopWorker("b")]
    node.supervisor.shut_down(21.5, "a second stop signal arrived")
    node.supervisor.on_exited("b", 1, 0, 22.0)
    node.supervisor.on_timer(23.0, connected=True)
    assert node.take() == [Exit()] and node.supervisor.exited


@pytest.mark.parametrize(("known", "drain_s"), [(False, 20.0), (True, 0.0)])
def test_a_node_that_never_connected_or_has_no_drain_time_shuts_down_at_once(known: bool, drain_s: float):
    node = running(desired_job("a"), drain_s=drain_s)
    node.supervisor.drain(1.0, known)
    assert node.take() == [StopWorker("a")] and node.supervisor.shutting_down


def test_job_files_are_deleted_after_an_hour_connected_without_an_assignment():
    node = Node({"old": 3})
    node.want(0.0)
    assert (
        node.supervisor.next_timer(connected=True) == UNASSIGNED_RETENTION_S
        and node.supervisor.next_timer(connected=False) is None
    )
    node.supervisor.on_disconnected()
    node.want(100.0)
    node.supervisor.on_timer(UNASSIGNED_RETENTION_S, connected=True)
    assert node.take() == [] and node.supervisor.incarnations == {"old": 3}
    node.supervisor.on_timer(UNASSIGNED_RETENTION_S + 100.0, connected=False)
    assert node.take() == []
    node.supervisor.on_timer(UNASSIGNED_RETENTION_S + 100.0, connected=True)
    assert node.take() == [DeleteJobFiles("old")] and node.supervisor.incarnations == {}


def test_job_files_are_deleted_although_the_link_never_lasts_for_an_hour():
    node = Node({"old": 3})
    for day in range(3):
        assert DeleteJobFiles("old") not in node.take()
        node.want(day * 86_400.0)
        node.supervisor.on_timer(day * 86_400.0 + 0.4 * UNASSIGNED_RETENTION_S, connected=True)
        node.supervisor.on_disconnected()
        node.supervisor.on_disconnected()
    assert node.take() == [DeleteJobFiles("old")]


def test_a_workers_problems_are_truncated_before_they_are_reported():
    """A job's own module may raise an error with megabytes of text, or one for each of its layers."""
    node = running(desired_job("a"))
    problems = ("x" * 5_000_000, "line\nforged \x1b[2J", *("again" for _ in range(10_000)))
    node.supervisor.on_worker_state("a", WorkerState("a", 1, "refused", problems=problems), True, 1.0)
    (state,) = node.supervisor.take_worker_states(1.0)
    assert sum(map(len, state.problems)) < 2000
    assert all(map(str.isprintable, state.problems))
    assert state.problems[-1] == "and 9982 more"


def serving_job(name: str, **fields: Any) -> DesiredJob:
    deployment = Deployment(name, Release(1, Export("float32", StoredFile("0" * 64, 1), signature_of("flow"))))
    return replace(desired_job(name), deployment=deployment, memory_bytes=100_000_000, **fields)


def test_what_jobs_share_counts_once_against_the_nodes_memory():
    node = Node(memory_mb=150)
    node.want(0.0, *(serving_job(name, shared_memory={"process": 90_000_000}) for name in "abc"), serving_job("d"))
    assert [effect for effect in node.take() if isinstance(effect, StartWorker)] == [
        StartWorker(name, 1, may_share=True) for name in "abc"
    ]
    assert node.supervisor.jobs["d"].reason.startswith("waits for memory: needs 100 MB, 30 of 150 MB are free")


def test_a_job_that_may_no_longer_share_gets_a_new_worker_before_it_sees_its_new_version():
    node = running(serving_job("a", shared_memory={}))
    node.want(1.0, serving_job("a"))
    assert node.take() == [StopWorker("a")]
    node.supervisor.on_exited("a", 1, 0, 2.0)
    assert StartWorker("a", 2, may_share=False) in node.take()
