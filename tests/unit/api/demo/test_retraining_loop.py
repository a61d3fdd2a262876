"""How the loop demo waits for its cycle."""

from types import SimpleNamespace

import pytest

from fog_common.errors import JobFailed
from fog_common.wire.api.requests import ReadLoops
from fog_common.wire.api.retraining import Cycle
from foglearn.demo.retraining_loop import ShiftScenario


def test_the_demo_ends_with_the_reason_if_its_version_stays_undecided():
    cycle = Cycle(number=1, phase="gating", started_at=0.0, parent=1, reason="")
    loops = SimpleNamespace(loops=[SimpleNamespace(cycles=[cycle])])
    rollout = SimpleNamespace(stalled=True, line="digits:2 is not yet decided")
    client = SimpleNamespace(ask=lambda request: loops if isinstance(request, ReadLoops) else rollout)
    with pytest.raises(JobFailed, match="no more labels to give: digits:2 is not yet decided"):
        ShiftScenario(client, SimpleNamespace(name="digits")).wait_for_cycle(1)
