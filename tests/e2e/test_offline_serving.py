"""A node of a fleet with TLS and sealed jobs serves without broker and coordinator, until it is revoked.

It also serves from a read-only disk.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from bench.chaos.serving.model import NAME
from bench.chaos.serving.restart import serving_node
from bench.chaos.serving.verdict import FAULTY_NODE

from fog_common.wire.api.requests import ListNodes, RevokeNode
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.paths import ROOT

YEAR_S = 365 * 86_400


@pytest.mark.slow
def test_a_node_serves_offline_after_a_power_cut_with_a_wrong_clock_until_it_is_revoked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    require_program("mosquitto", find_mosquitto())
    with serving_node(tmp_path) as stage:
        fleet, stored = stage.fleet, tmp_path / FAULTY_NODE / "assignments" / NAME
        stage.lose_uplink()
        written = stored.stat().st_mtime_ns
        with monkeypatch.context() as patch:
            (clock := tmp_path / "clock").write_text(str(-50 * YEAR_S))
            patch.setenv("FOG_CLOCK", str(clock))
            patch.setenv("PYTHONPATH", str(ROOT / "bench" / "chaos" / "clock"), prepend=os.pathsep)
            stage.restart()
        assert "\n19" in fleet.log(FAULTY_NODE) and "401" in stage.infer("not the token").reason
        clock.write_text(str(20 * YEAR_S))
        (killed,) = fleet.workers_of(FAULTY_NODE)
        stage.kill_worker()
        stage.wait(lambda: fleet.workers_of(FAULTY_NODE) in ([], [killed]) and "no new worker")
        stage.wait_for_answer()
        assert stored.stat().st_mtime_ns == written

        workers = fleet.workers_of(FAULTY_NODE)
        clock.write_text("0")
        stage.regain_uplink()
        stage.wait_until_listed()
        assert fleet.workers_of(FAULTY_NODE) == workers

        stage.cut_power()
        stage.wait(lambda: not stage.client.ask(RevokeNode(FAULTY_NODE)).barred and "the broker has not barred it")
        stage.switch_on()
        stage.wait(
            lambda: (
                (stored.exists() or fleet.workers_of(FAULTY_NODE) or "worker ended" not in fleet.log(FAULTY_NODE))
                and "it goes on serving"
            )
        )
        assert stage.infer(stage.token).kind == "closed" and f"this node stops serving {NAME}" in fleet.log(FAULTY_NODE)


@pytest.mark.slow
def test_a_node_starts_and_serves_with_a_read_only_state_folder_and_no_temporary_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    require_program("mosquitto", find_mosquitto())
    unshare = ["unshare", "--mount", *([] if os.geteuid() == 0 else ["--map-root-user"])]
    if subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user may not make a mount namespace")
    script = 'for each in /tmp /var/tmp "$0"; do mount --rbind "$each" "$each"; mount -o remount,bind,ro "$each"; done'
    prefix = [*unshare, "sh", "-ec", f'{script}; cd "$0"; exec "$@"', str(tmp_path / FAULTY_NODE)]
    with serving_node(tmp_path) as stage:
        spawn = stage.fleet.spawn
        monkeypatch.setattr(stage.fleet, "spawn", lambda name, command: spawn(name, [*prefix, *command]))
        stage.restart()
        stage.wait(lambda: "is read-only" not in str(stage.client.ask(ListNodes())) and "it has not warned")
        stage.wait_until_listed()
        stage.wait_for_answer()
        assert "Traceback" not in stage.fleet.log(FAULTY_NODE)
