"""What a person reads when a task leaves: the reason, and a stop apart from a crash."""

from __future__ import annotations

import io
import re

import pytest

from fog_common.wire.api.requests import ReadLog, ReadNode, StopJob
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend
from fogctl.show.output import node_state_text


@pytest.mark.parametrize(
    ("kind", "reason", "state"),
    [
        ("stop", "its agent was stopped", "stopped"),
        ("kill_agent", "its connection ended", "offline"),
        ("drain", "the node is drained", "draining"),
    ],
)
def test_a_task_leaves_with_its_reason_in_plain_words(kind: str, reason: str, state: str):
    trace = io.StringIO()
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1, trace=trace)
    job = world.submit({**chaos.JOB, "train": {"rounds": 10_000}})
    world.inject(Schedule([Fault(6.0, kind, "node-1", 500.0)]))
    world.run(job, 30.0)
    world.coordinator.ask(StopJob(job))
    texts = [event.text for event in world.coordinator.ask(ReadLog(job)).events]
    assert f"trainer-0 left node-1: {reason}" in texts
    assert not re.search(r"incarnation|view \d", " ".join([*texts, trace.getvalue()]))
    node = world.coordinator.ask(ReadNode("node-1"))
    assert node_state_text(node.state, node.draining, node.stopped) == state


def test_a_node_that_was_stopped_is_not_blamed_for_late_updates():
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    job = world.submit({**chaos.JOB, "train": {"rounds": 30}})
    world.inject(Schedule([Fault(6.0, "leave", "node-1")]))
    assert world.run(job, 600.0)["line"].endswith("rounds: its agent was stopped")


def test_a_clean_stop_is_known_after_a_restart_of_the_coordinator():
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    world.inject(Schedule([Fault(5.0, "leave", "node-1"), Fault(8.0, "kill_coordinator", "", 1.0)]))
    world.kernel.run(15.0)
    assert world.coordinator.ask(ReadNode("node-1")).note.endswith("its agent was stopped")
