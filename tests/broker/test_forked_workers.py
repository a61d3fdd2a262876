"""Workers that a spawner forks for an agent, in the place of processes of its own."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from fog_common.bus.base import BrokerConfig
from fog_common.wire.control.messages import Announce
from support.agents import FAKE_WORKER, AgentProcess, desired_job, wait_for_exit

SPAWNER = """
import sys
sys.path.insert(0, {support!r})
import fake_worker
from fog_agent.worker.spawner import Spawner
spawner = Spawner(sys.argv[1], fake_worker.main, sys.stdin.fileno())
print("ready", flush=True)
spawner.run()
"""


def spawner_socket(folder: Path) -> str:
    """In a folder whose name alone is longer than a socket's address may be."""
    (folder / ("deep" * 30)).mkdir(exist_ok=True)
    return str(folder / ("deep" * 30) / "spawner.sock")


@pytest.fixture
def spawner(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    program = SPAWNER.format(support=str(Path(FAKE_WORKER[1]).parent))
    path = spawner_socket(tmp_path)
    with subprocess.Popen(
        [sys.executable, "-c", program, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        yield process
        process.kill()


@pytest.fixture
def forking(tmp_path: Path, address: BrokerConfig, spawner: subprocess.Popen[str]) -> Iterator[AgentProcess]:
    with AgentProcess(tmp_path / "forking", address, spawner=spawner_socket(tmp_path), worker_command=None) as agent:
        yield agent


def test_a_spawner_forks_workers_and_reports_their_exit_status(coordinator, forking, spawner):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits"))
    first = coordinator.wait_for_worker("digits", lambda state: state.phase == "ready")
    assert Path(f"/proc/{int(first.gauges['pid'])}/stat").read_text().rpartition(")")[2].split()[1] == str(spawner.pid)
    os.kill(int(first.gauges["pid"]), signal.SIGKILL)
    assert (
        "killed by SIGKILL" in coordinator.wait_for_worker("digits", lambda state: state.phase == "exited").problems[0]
    )
    assert coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").incarnation == 2
    coordinator.send_desired("pi-1", desired_job("other", do="crash"))
    assert (
        "exit code 3: out of cheese"
        in coordinator.wait_for_worker("other", lambda state: state.phase == "exited").problems[0]
    )


def test_a_killed_daemon_takes_its_forked_worker_along(coordinator, forking, spawner):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits", do="deaf"))
    pid = int(coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"])
    forking.kill()
    assert wait_for_exit(pid, timeout_s=5) and spawner.poll() is None


def test_a_spawner_ends_with_its_parent_and_takes_the_workers_along(coordinator, forking, spawner):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits", do="deaf"))
    pid = int(coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"])
    spawner.stdin.close()
    assert spawner.wait(5) == 0 and wait_for_exit(pid, timeout_s=5)
    assert (
        "cannot start"
        in coordinator.wait_for_worker(
            "digits", lambda state: state.phase == "exited" and "spawner" in state.problems[0]
        ).problems[0]
    )


def test_a_killed_spawner_takes_the_workers_along(coordinator, forking, spawner):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits", do="deaf"))
    pid = int(coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"])
    spawner.kill()
    assert wait_for_exit(pid, timeout_s=5)
