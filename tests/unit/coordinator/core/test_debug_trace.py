"""The core's debug trace, and the validation of its state."""

from __future__ import annotations

from support.running_jobs import running_world


def test_a_jobs_debug_trace_lists_its_events_and_log_in_order():
    world = running_world()
    world.deliver("", world.nodes["pi-2"].goodbye())
    world.run(1.0)
    assert world.core is not None
    lines = world.core.debug_trace("digits")
    kinds = [line.split()[1] for line in lines]
    assert {"announce", "submit", "heartbeat", "goodbye", "->"} <= set(kinds)
    assert [float(line.split()[0]) for line in lines] == sorted(float(line.split()[0]) for line in lines)
    assert any("pi-2" in line and "goodbye" in line for line in lines)
    assert world.core.validate_state() == []


def test_state_validation_names_a_broken_invariant():
    world = running_world()
    assert world.core is not None
    assignment = world.core.job_table["digits"].job.assignments[0]
    assignment.live_since_view = world.core.job_table["digits"].job.view + 1
    assert any(f"{assignment.task} is live since view" in text for text in world.core.validate_state())
