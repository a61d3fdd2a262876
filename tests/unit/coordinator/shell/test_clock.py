"""The coordinator's clock, when the wall clock is set."""

from __future__ import annotations

import time

import pytest

from fog_coordinator.shell.service import Clock


def test_the_coordinators_clock_does_not_jump_and_never_goes_back(monkeypatch: pytest.MonkeyPatch):
    clock = Clock(0.0)
    began = clock()
    for shift in (600.0, -600.0, 1e9):
        monkeypatch.setattr(time, "time", lambda shift=shift: began + shift)
        assert 0 <= clock() - began < 60
    monkeypatch.setattr(time, "time", lambda: began - 600.0)  # started again with its clock 10 minutes behind
    assert Clock(latest_recorded_at=began)() >= began
