"""A node of a fleet with TLS and sealed jobs serves without broker and coordinator, until it is revoked."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from bench.chaos.serving.model import NAME
from bench.chaos.serving.restart import serving_node
from bench.chaos.serving.verdict import STRUCK

from fog_common.wire.api.requests import RevokeNode
from foglearn.fleet.broker import find_mosquitto
from support.broker import needs
from support.paths import ROOT

YEAR_S = 365 * 86_400


@pytest.mark.slow
def test_a_node_serves_after_a_power_cut_with_a_wrong_clock_and_stops_when_it_finds_itself_barred(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    needs("mosquitto", find_mosquitto())
    with serving_node(tmp_path) as stage:
        fleet, stored = stage.fleet, tmp_path / STRUCK / "assignments" / NAME
        stage.lose_uplink()
        written = stored.stat().st_mtime_ns
        with monkeypatch.context() as patch:
            (clock := tmp_path / "clock").write_text(str(-50 * YEAR_S))
            patch.setenv("FOG_CLOCK", str(clock))
            patch.setenv("PYTHONPATH", str(ROOT / "bench" / "chaos" / "clock"), prepend=os.pathsep)
            stage.restart()
        assert "\n19" in fleet.log(STRUCK) and "401" in stage.ask("not the token").why
        clock.write_text(str(20 * YEAR_S))
        (killed,) = fleet.workers_of(STRUCK)
        stage.kill_worker()
        stage.wait(lambda: fleet.workers_of(STRUCK) in ([], [killed]) and "no new worker")
        stage.until_answer()
        assert stored.stat().st_mtime_ns == written

        workers = fleet.workers_of(STRUCK)
        clock.write_text("0")
        stage.regain_uplink()
        stage.until_known()
        assert fleet.workers_of(STRUCK) == workers

        stage.cut_power()
        stage.wait(lambda: not stage.client.ask(RevokeNode(STRUCK)).barred and "the broker has not barred it")
        stage.switch_on()
        stage.wait(lambda: (stored.exists() or fleet.workers_of(STRUCK) or "worker ended" not in fleet.log(STRUCK)) and "it goes on serving")
        assert stage.ask(stage.token).kind == "closed" and f"this node stops serving {NAME}" in fleet.log(STRUCK)
