"""`make arm`: a blank arm64 machine, emulated, gets the agent's package without torch and averages a job's rounds."""

from __future__ import annotations

import json
import os
import sys
import time

import pytest

from packages.conftest import SERVER, asked, online
from support.debian_machines import NATIVE_ARCH, USER, Lan, base_chroot, debs, require_emulation, wait_until

pytestmark = pytest.mark.slow
CORE = """\
processor\t: {}
Features\t: fp asimd evtstrm crc32 cpuid
CPU implementer\t: 0x41
CPU architecture: 8
CPU variant\t: 0x0
CPU part\t: 0xd08
CPU revision\t: 3

"""
"""A core of a Raspberry Pi 4 in /proc/cpuinfo, without AES. qemu shows the host's file, on which ONNX Runtime crashes."""
JOB = {
    "name": "arm",
    "method": {"name": "fedavg", "local_steps": 20},
    "model": {"name": "mlp", "hidden": [64]},
    "data": {"name": "digits"},
    "train": {"rounds": 3, "batch_size": 32, "lr": 0.1},
    "evaluation": {"by": "data_node"},
    "nodes": {"select": {"names": ["cloud-1"]}},
    "placement": {"roles": {"server": {"names": ["arm-1"]}}},
}


def test_an_arm64_node_without_torch_aggregates_a_job(lan: Lan) -> None:
    require_emulation()
    python = os.environ.get("BOARD_PYTHON", "3.11")
    (package,) = [file for file in debs("arm64", python) if file.name.startswith("foglearn-agent_")]
    blank, server = base_chroot("arm64", python), lan.boot("server", SERVER, base_chroot(NATIVE_ARCH, "3.11"))
    server.copy_to_home(debs())
    server.run_as_user(f"sudo apt install ./foglearn-*.deb && sudo fogctl broker init --listen {SERVER} --install")
    (server.root / "home" / USER / "job.yaml").write_text(json.dumps(JOB))
    line = server.run_as_user("fogctl enroll arm-1 --tier cloud --site cloud").strip()

    began = time.monotonic()
    board = lan.boot("arm-1", "10.0.0.11", blank)
    (board.root / "srv/cpuinfo").write_text("".join(map(CORE.format, range(os.cpu_count() or 1))))
    board.run("mount --bind /srv/cpuinfo /proc/cpuinfo")
    board.copy_to_home([package])
    board.run(f"apt-get install /home/{USER}/foglearn-agent_*.deb")
    installed_s = time.monotonic() - began
    board.run(line.removeprefix("sudo ").removesuffix(" --install"))
    # Under qemu systemd cannot set up a unit's credentials, so that the agent runs without its unit.
    board.run("systemd-run --property Type=notify fog-agent run --config /etc/foglearn/agent.yaml")
    wait_until(lambda: "arm-1" in online(server), "arm-1")
    server.run_as_user("fogctl submit job.yaml --wait")
    total_s = time.monotonic() - began
    sys.stdout.write(
        f"\nemulated arm64, Python {python}: {total_s:.0f} s from the boot to the end of its first job; "
        f"{installed_s:.0f} s were boot and apt\n"
    )

    status = asked(server, "job status arm")
    assert status["state"] == "finished" and status["sealed"] and len(status["history"]) == 3
    assert [task["node"] for task in status["tasks"] if task["role"] == "server"] == ["arm-1"]
    assert (
        board.run("uname -m").strip() == "aarch64"
        and board.call("/usr/lib/foglearn/bin/python -c 'import torch'").returncode != 0
    )
    board.run("/usr/lib/foglearn/bin/python -c 'import onnxruntime, onnx, httptools, PIL.Image'")
