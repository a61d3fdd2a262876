"""The metrics of a round that measure how much each data source contributes."""

from __future__ import annotations

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Heartbeat, TaskState, WorkerState
from fog_learning.core.evaluation.source_contributions import (
    ADDED_VALUE_PREFIX,
    SHARE_PREFIX,
    contribution_metrics,
    metrics_by_slot,
    without_breakdowns,
)

RATED = {"accuracy": 0.9, "adds/0": 0.1, "adds/10": 0.2, "share/0": 0.5, "adds/x": 1.0}


def test_contribution_metrics_are_separated_from_other_metrics():
    assert contribution_metrics(RATED) == {"adds/0": 0.1, "adds/10": 0.2, "share/0": 0.5}
    assert without_breakdowns(RATED) == {"accuracy": 0.9}
    assert metrics_by_slot(RATED, ADDED_VALUE_PREFIX) == {0: 0.1, 10: 0.2}


def test_a_heartbeat_with_contributions_of_10000_sources_still_decodes():
    told = {
        "accuracy": 0.9,
        **contribution_metrics(
            {f"{prefix}{slot}": 0.1 for prefix in (ADDED_VALUE_PREFIX, SHARE_PREFIX) for slot in range(10_000)}
        ),
    }
    root = TaskState("junction", 1, (), round=2, history=(RoundRecord(1, 1.0, numbers=told),))
    beat = Heartbeat("n0", "n1", 1, (WorkerState("j", 1, "ready", 1, (), (root,)),))
    assert messages.decode(messages.encode(beat)) == beat
