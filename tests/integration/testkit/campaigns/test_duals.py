"""The oracle of multi-task dual ascent detects injected bugs."""

from __future__ import annotations

from typing import Any

import pytest

from fog_learning.methods.fmtl.ops import relations
from fog_sim.faults import Schedule
from fog_testkit.campaigns.chaos import MULTI_TASK, play


def test_the_oracle_detects_a_server_that_accumulates_sums_across_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    real = relations.take_sums

    def adding(backend: Any, task: str, inputs: dict[str, Any], numbers: Any) -> Any:
        outputs, measured = real(backend, task, inputs, numbers)
        outputs["sums"]["sums"] += inputs["sums"]["sums"]
        return outputs, measured

    monkeypatch.setattr(relations, "take_sums", adding)
    assert any("were not made in one round" in text for text in play(0, Schedule(), MULTI_TASK)[0].violations)


def test_the_oracle_detects_steps_that_ignore_the_other_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    real = relations._call_arrays
    monkeypatch.setattr(relations, "_call_arrays", lambda model, total, reach: real(model, total, reach / 50))
    assert any("dual objective has fallen" in text for text in play(0, Schedule(), MULTI_TASK)[0].violations)
