"""A search for a plan runs beside the coordinator's loop, which goes on meanwhile."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from threading import Event, current_thread
from types import SimpleNamespace
from typing import Any

import pytest

from fog_common.errors import StillPlanning
from fog_coordinator.planning.planner import PlanningResult
from fog_coordinator.shell import search_thread
from fog_coordinator.shell.search_thread import LOOP_SHARE, MAX_QUEUED_PER_JOB, SearchThread
from support.stand_ins import CoordinatorWorld, FakeNode

SPEC = {
    "name": "digits",
    "method": {"name": "fcddt", "cut": "auto"},
    "model": {"name": "mlp", "hidden": [8, 8]},
    "data": {"name": "digits"},
    "placement": {},
}


class HeldThread(SearchThread):
    """No search ends before `finish` is called."""

    def __init__(self) -> None:
        super().__init__()
        self.released = Event()
        self.searched: list[str] = []

    def search(self, job: str, question: object, find: Any) -> PlanningResult:
        def held() -> PlanningResult:
            assert current_thread() is self
            self.released.wait()
            self.searched.append(job)
            return find()

        return super().search(job, question, held)

    def finish(self) -> None:
        self.released.set()
        for search in self._long_searches:
            search.outcome.exception(timeout=30)
        self.released.clear()


@pytest.fixture
def thread(monkeypatch: pytest.MonkeyPatch) -> Iterator[HeldThread]:
    monkeypatch.setattr(search_thread, "MAX_WAIT_S", 0.0)
    yield (thread := HeldThread())
    thread.finish()


@pytest.fixture
def world(thread: HeldThread) -> CoordinatorWorld:
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"))
    world.core.node_table.search = thread.search
    world.run(1.0)
    return world


def test_other_requests_are_answered_while_a_dry_run_is_searched(world: CoordinatorWorld, thread: HeldThread):
    for _ in range(3):
        assert world.ask("job.plan", spec=SPEC).exit_code == StillPlanning.exit_code
        world.run(1.0)
        assert world.reply_body("ping")["nodes_online"] == 2
    thread.finish()
    assert world.reply_body("job.plan", spec=SPEC)["choice"]["settings"]["cut"] in (1, 2)
    assert thread.searched == ["plan"]


def test_a_job_waits_for_each_of_its_searches_and_then_runs(world: CoordinatorWorld, thread: HeldThread):
    world.reply_body("job.submit", spec=SPEC)
    world.run(3.0)
    assert "still searching for a plan" in world.status()["line"]
    thread.finish()
    world.run(5.0)
    assert world.status()["state"] == "preparing"  # it is planned again with the workers' measurements
    thread.finish()
    world.run(25.0)  # and looks for better nodes while it runs
    assert world.status()["state"] == "running"


def test_a_node_that_has_left_meanwhile_is_in_no_plan(world: CoordinatorWorld, thread: HeldThread):
    spec = {**SPEC, "placement": {"tier": ["cloud"]}}
    world.ask("job.plan", spec=spec)
    world.nodes["cloud-2"] = FakeNode("cloud-2", "cloud", "cloud")
    world.boot("cloud-2")
    world.kill("cloud-1")
    world.run(1.0)
    thread.finish()
    assert world.ask("job.plan", spec=spec).exit_code == StillPlanning.exit_code
    thread.finish()
    assert set(world.reply_body("job.plan", spec=spec)["choice"]["places"].values()) == {"cloud-2"}


def test_dry_runs_take_few_places_in_the_queue(thread: HeldThread):
    for job, question in [*(("plan", number) for number in range(50)), ("digits", 0)]:
        with pytest.raises(StillPlanning):
            thread.search(job, question, PlanningResult)
    thread.finish()
    assert thread.searched == ["plan"] * MAX_QUEUED_PER_JOB + ["digits"]


def test_a_fault_reaches_the_loop_and_the_next_search_works(thread: HeldThread):
    searches = {"broken": lambda: 1 / 0, "sound": lambda: PlanningResult(reason="none")}
    for job, find in searches.items():
        with suppress(StillPlanning):
            thread.search(job, 0, find)
    thread.finish()
    with pytest.raises(ZeroDivisionError):
        thread.search("broken", 0, searches["broken"])
    assert thread.search("sound", 0, searches["sound"]).reason == "none"


def test_a_short_search_is_answered_at_once_and_not_kept(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(search_thread, "MAX_WAIT_S", 30.0)
    thread = SearchThread()
    for reason in ("first", "second"):
        assert thread.search("plan", 0, lambda reason=reason: PlanningResult(reason=reason)).reason == reason


@pytest.mark.parametrize("command", ["job.plan", "job.submit"])
@pytest.mark.parametrize(("layers", "error"), [(1001, "at most 1000 layers, got 1001"), (70_000, "larger than 64 KiB")])
def test_a_model_beyond_the_limit_is_refused(world: CoordinatorWorld, command: str, layers: int, error: str):
    reply = world.ask(command, spec={**SPEC, "model": {"name": "mlp", "hidden": [8] * layers}})
    assert reply.exit_code == 2 and error in reply.error


@pytest.mark.parametrize("jobs", [["plan"], ["a", "b", "c", "d", "e"]])
def test_costly_planning_gets_only_a_share_of_the_loop(monkeypatch: pytest.MonkeyPatch, jobs: list[str]):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(search_thread, "time", clock)
    thread, turns = SearchThread(), dict.fromkeys(jobs, 0)
    while clock.now < 1000:
        clock.now += 0.1
        for job in jobs:
            with suppress(StillPlanning), thread.turn(job):
                clock.now += 1.0
                turns[job] += 1
    assert all(count == pytest.approx(1000 * LOOP_SHARE / len(jobs), rel=0.1) for count in turns.values())
    with thread.turn("new"):
        pass  # it does not wait for the others
