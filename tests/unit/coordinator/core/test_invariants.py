"""The validation of the core's state."""

from __future__ import annotations

from support.running_jobs import running_world


def test_state_validation_names_a_broken_invariant():
    world = running_world()
    assert world.core is not None and world.core.validate_state() == []
    assignment = world.core.job_table["digits"].job.assignments[0]
    assignment.live_since_view = world.core.job_table["digits"].job.view + 1
    assert any(f"{assignment.task} is live since view" in text for text in world.core.validate_state())
