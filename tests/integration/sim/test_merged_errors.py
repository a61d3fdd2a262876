"""An error that occurs on all nodes is reported once in each place: the status, the log and the terminal."""

from __future__ import annotations

import io
import itertools
from collections.abc import Mapping
from typing import Any

import pytest
from rich.console import Console

from fog_common.errors import ConfigError, FogError, OpError
from fog_common.wire.api.requests import ReadJob
from fog_coordinator.state.jobs.history import MAX_LOG_LINES, JobLog
from fog_coordinator.state.jobs.job_table import MERGE_WINDOW_S, NodeMessageLog
from fog_coordinator.state.problem_texts import merge_similar_problems
from fog_sim.costs import nominal_costs
from fog_testkit.standins.integers import StandinBackend
from fogctl.show.output import Output
from fogctl.show.watch import JobProgressView, job_status_lines
from foglearn.job_polling import require_finished
from support.operated import OperatedFleet, spec

NODES = 8


def status_text(world: OperatedFleet) -> str:
    return "\n".join(job_status_lines(world.coordinator.ask(ReadJob("a"))))


def terminal_text(world: OperatedFleet) -> str:
    """What `submit --wait` and `demo` leave on the screen of a job that failed; `sim` prints the error alone."""
    status, screen = world.coordinator.ask(ReadJob("a")), io.StringIO()
    Console(file=screen, width=1000).print(JobProgressView(Output()).render(status))
    with pytest.raises(FogError) as error:
        require_finished(status)
    return f"{screen.getvalue()}{error.value}"


def test_a_refusal_whose_paths_and_numbers_differ_by_node_is_reported_once():
    numbers = itertools.count(1)

    def refuse(*_: Any) -> Any:
        raise ConfigError(f"/home/pi{next(numbers)}/rows.csv has no labels in {next(numbers)} rows")

    world = OperatedFleet(NODES, refuse)
    world.run(world.submit(spec()), 60.0)
    assert [text.count("no labels") for text in (status_text(world), terminal_text(world), str(world.log()))] == [
        1,
        1,
        1,
    ]
    assert "and 7 more" in status_text(world) and "(on cloud-1; similar on the others)" in status_text(world)


class Diverging(StandinBackend):
    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> Any:
        if op == "train":
            raise OpError(f"diverged in step {params['slot']}")
        return super().run(op, task, inputs, params)


def test_an_op_that_fails_on_every_node_is_reported_once():
    world = OperatedFleet(NODES, lambda job, *slots: (Diverging(job, *slots), nominal_costs(job, 256)))
    world.run(world.submit(spec()), 60.0)
    assert [text.count("diverged") for text in (status_text(world), terminal_text(world), str(world.log()))] == [
        1,
        1,
        1,
    ]
    assert world.submit(spec()) == "a"


def test_workers_that_die_on_every_node_are_reported_once():
    world = OperatedFleet(NODES).start_job(spec())
    for number in range(1, NODES + 1):
        world.nodes[f"node-{number}"].kill_worker()
    world.wait(0.8)
    assert [text.count("SIGKILL") for text in (status_text(world), world.status("a")["line"], str(world.log()))] == [
        1,
        1,
        1,
    ]


def test_full_disks_on_every_node_are_reported_once():
    world = OperatedFleet(NODES).start_job(spec())
    for number in range(1, NODES + 1):
        world.nodes[f"node-{number}"].disk.full = True
    world.wait(10.0)
    assert status_text(world).count("cannot write a checkpoint") == 1


def test_different_errors_are_not_merged():
    problems = [("a", "no column x1"), ("b", "no column x2"), ("c", "/one is empty"), ("c", "/two is empty")]
    assert merge_similar_problems(problems) == [f"{node}: {words}" for node, words in problems]


def test_an_error_gets_a_new_log_line_when_its_last_one_is_old_or_gone():
    log = JobLog("a")
    messages = NodeMessageLog(log)
    for at, node in ((0.0, "a"), (1.0, "b"), (2.0, "a"), (MERGE_WINDOW_S, "c")):
        messages.add(at, node, "on {}", "{oops}")
    assert [line.text for line in log.lines] == ["on a, b (up to 2 times each): {oops}", "on c: {oops}"]
    for _ in range(MAX_LOG_LINES):
        log.add(MERGE_WINDOW_S, "other")
    messages.add(MERGE_WINDOW_S, "d", "on {}", "{oops}")
    assert log.lines[-1].text == "on d: {oops}"
