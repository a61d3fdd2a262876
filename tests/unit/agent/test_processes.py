"""Worker processes on a machine that is short of resources."""

from __future__ import annotations

import errno
import os
import socket
import sys
from pathlib import Path
from queue import Queue
from typing import NoReturn

import pytest
from msgspec.structs import replace

from fog_agent.daemon import worker_processes
from fog_agent.daemon.supervisor import EXIT_CANNOT_START
from fog_agent.daemon.worker_processes import WorkerEvent, WorkerExited, WorkerProcesses
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.source_config import SourceConfig
from support.agent_core import desired_job
from support.debian_machines import wait_until


def test_running_out_of_file_descriptors_is_a_failed_worker_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def full() -> NoReturn:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    events: list[WorkerEvent] = []
    workers = WorkerProcesses(AgentConfig("pi-1"), tmp_path, {}, events.append)
    monkeypatch.setattr(socket, "socketpair", full)
    workers.start("digits", 3)
    assert events == [WorkerExited("digits", 3, EXIT_CANNOT_START, "cannot start: [Errno 24] Too many open files")]


REPORTING_WORKER = """
import os, socket, sys
from fog_agent.shared import pipe
from fog_agent.shared.pipe_frames import OtherWorkers

sock = socket.socket(fileno=int(sys.argv[-1]))
while not isinstance(frame := pipe.receive(sock), OtherWorkers):
    pass
print(os.getpid(), *frame.pids, file=open(os.path.join(sys.argv[1], f"{os.getpid()}.pids"), "w"), flush=True)
"""


def test_each_worker_learns_the_processes_with_which_it_shares_the_memory(tmp_path: Path):
    events = Queue()
    config = AgentConfig("pi-1", worker_command=(sys.executable, "-c", REPORTING_WORKER, str(tmp_path)))
    workers = WorkerProcesses(config, tmp_path, {}, events.put)
    try:
        workers.start("a", 1)
        workers.start("b", 1)
        wait_until(lambda: len(workers.resident_bytes()) == 2, "both workers run", 60)
        workers.share_memory_limit()
        assert [events.get(timeout=60).exit_code for _ in "ab"] == [0, 0]
    finally:
        workers.kill_all()
    one, other = (file.read_text().split() for file in tmp_path.glob("*.pids"))
    assert len(one) == 2
    assert one == other[::-1]


@pytest.mark.parametrize(("method", "processes"), [({}, 1), ({"sources": ["belt"]}, 2)])
def test_the_memory_of_a_worker_includes_that_of_its_decoders(tmp_path: Path, monkeypatch, method, processes):
    monkeypatch.setattr(worker_processes, "child_pids", lambda worker: [-1])
    monkeypatch.setattr(worker_processes, "resident_bytes", lambda pid: 100)
    command = (sys.executable, "-c", REPORTING_WORKER, str(tmp_path))
    config = AgentConfig("pi-1", worker_command=command, sources={"belt": SourceConfig(video="belt.mp4")})
    workers = WorkerProcesses(config, tmp_path, {}, lambda event: None)
    try:
        workers.start("serve", 1)
        workers.assign("serve", replace(desired_job("serve"), spec={"method": {"name": "serve", **method}}))
        wait_until(workers.resident_bytes, "the worker runs", 60)
        assert workers.resident_bytes() == {"serve": 100 * processes}
    finally:
        workers.kill_all()
