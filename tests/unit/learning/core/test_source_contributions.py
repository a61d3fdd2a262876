"""The worth of sources among the numbers of a round."""

from __future__ import annotations

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Heartbeat, TaskState, WorkerState
from fog_learning.core.source_contributions import ADDS, SHARE, by_slot, without_parts, worth

RATED = {"accuracy": 0.9, "adds/0": 0.1, "adds/10": 0.2, "share/0": 0.5, "adds/x": 1.0}


def test_the_worth_of_sources_is_told_from_the_other_numbers():
    assert worth(RATED) == {"adds/0": 0.1, "adds/10": 0.2, "share/0": 0.5}
    assert without_parts(RATED) == {"accuracy": 0.9}
    assert by_slot(RATED, ADDS) == {0: 0.1, 10: 0.2}


def test_the_root_of_any_number_of_sources_is_heard():
    told = {"accuracy": 0.9, **worth({f"{prefix}{slot}": 0.1 for prefix in (ADDS, SHARE) for slot in range(10_000)})}
    root = TaskState("junction", 1, (), round=2, history=(RoundRecord(1, 1.0, numbers=told),))
    beat = Heartbeat("n0", "n1", 1, (WorkerState("j", 1, "ready", 1, (), (root,)),))
    assert messages.decode(messages.encode(beat)) == beat
