"""The campaign against a model that is split: a few of its schedules, and that its books notice defects."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from fog_coordinator.serving import helpers
from fog_coordinator.serving.chooser import CutChooser
from fog_learning.inference.passing import OPEN, RowEnds
from fog_learning.methods.serve.parts import NodeParts
from fog_learning.methods.serve.ways import Ways
from fog_sim.campaign import chaos, serving, split
from fog_sim.faults import Fault, Schedule
from support.few import few


def in_the_order_of_ending(own: RowEnds, later: RowEnds, score_bytes: int) -> RowEnds:
    return RowEnds(own.ends.replace(bytes([OPEN]), b"") + later.ends, own.scores + later.scores)


CUT_OFF = Schedule([Fault(8.0, "black_hole", node, 20.0) for node in split.HELPERS])
DEFECTS: dict[str, tuple[int, Schedule, Callable[[pytest.MonkeyPatch], None]]] = {
    "a wrong answer": (6, Schedule(), lambda patch: patch.setattr(RowEnds, "then", in_the_order_of_ending)),
    "against its policy": (5, Schedule(), lambda patch: patch.setattr(helpers, "request_refusal", lambda *_: "")),
    "an error without a cause": (8, CUT_OFF, lambda patch: patch.setattr(Ways, "patience_s", lambda *_: 100.0)),
    "has loaded": (3, Schedule(), lambda patch: patch.setattr(NodeParts, "_drop", lambda *_: None)),
    "is out of date": (1, Schedule(), lambda patch: patch.setattr(CutChooser, "_told", lambda _: None)),
}


@pytest.mark.parametrize("seed", few([79, 9, 30, 67, 210, 1036], 1, 1))
def test_a_split_model_serves_and_rolls_out_under_faults(seed: int):
    (played,) = chaos.serving_campaign(seed, 1, split.NAME)
    assert played.violations == () and played.requests[1] > 100


@pytest.mark.slow
@pytest.mark.parametrize("violation", DEFECTS)
def test_the_books_notice(violation: str, monkeypatch: pytest.MonkeyPatch):
    seed, schedule, defect = DEFECTS[violation]
    defect(monkeypatch)
    monkeypatch.setattr(serving, "LIMIT_S", 120.0 if violation == "has loaded" else 30.0)
    assert violation in str(split.SplitRun(seed, schedule).play().violations)
