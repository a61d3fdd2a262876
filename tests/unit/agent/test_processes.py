"""Starting a worker process on a machine that has run out of resources."""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path
from typing import NoReturn

import pytest

from fog_agent.daemon.supervisor import EXIT_CANNOT_START
from fog_agent.daemon.worker_processes import WorkerEvent, WorkerExited, WorkerProcesses
from fog_agent.shared.config import AgentConfig


def test_running_out_of_file_descriptors_is_a_failed_worker_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def full() -> NoReturn:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    events: list[WorkerEvent] = []
    workers = WorkerProcesses(AgentConfig("pi-1"), tmp_path, {}, events.append)
    monkeypatch.setattr(socket, "socketpair", full)
    workers.start("digits", 3)
    assert events == [WorkerExited("digits", 3, EXIT_CANNOT_START, "cannot start: [Errno 24] Too many open files")]
