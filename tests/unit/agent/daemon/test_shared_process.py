"""The daemon and the real shared process, with workers that do what their job's name says."""

from __future__ import annotations

import queue
import signal
import sys

import pytest

from fog_agent.daemon import shared_process, worker_processes
from fog_agent.daemon.shared_process import MAX_STRIKES, STRIKE_LASTS_S, Strikes
from fog_agent.daemon.worker_processes import WorkerExited, WorkerProcesses, WorkerReported
from fog_agent.shared.config import AgentConfig
from fog_agent.worker import process_share
from fog_agent.worker.process_share import Ledger, Tenant
from fog_common.system import child_process

PROGRAM = """
import logging, os, resource, sys, threading
from fog_agent.shared import pipe
from fog_agent.shared.pipe_frames import StateReport, Stop
from fog_agent.worker import shared_process
from fog_common.wire.control.messages import WorkerState

class Worker:
    def __init__(self, sock, setup, share):
        self.sock, self.job, self.share = sock, setup.job, share

    def run(self):
        thread = threading.Thread(target=logging.warning, args=(f"a thread of {self.job}",))
        thread.start()
        thread.join()
        if self.job == "raises":
            raise ValueError("broken")
        if self.job == "aborts":
            self.share.on_op_started(True)
            os.write(2, b"free(): invalid pointer\\n")
            os.abort()
        pipe.send(self.sock, StateReport(WorkerState(self.job, 1, "ready", gauges={"pid": os.getpid()})))
        while self.job == "hangs":
            threading.Event().wait()
        while not isinstance(pipe.receive(self.sock), Stop | None):
            pass
        return 0

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
shared_process.Worker, shared_process.PRELOADED_MODULES = Worker, ()
shared_process.main(int(sys.argv[-1]))
"""


class Node:
    def __init__(self, folder):
        self.folder, self.events = folder, queue.SimpleQueue()
        self.workers = WorkerProcesses(AgentConfig("pi-1"), folder, {}, self.events.put)

    def start(self, job):
        self.workers.start(job, 1, may_share=True)

    def pid_of_new(self, job):
        self.start(job)
        event = self.events.get(timeout=120)
        assert isinstance(event, WorkerReported) and event.job == job, event
        return event.state.gauges["pid"]

    def exits(self, count):
        events = [self.events.get(timeout=120) for _ in range(count)]
        for event in events:
            assert isinstance(event, WorkerExited), event
            self.workers.on_exited(event.job)
        return {event.job: (event.exit_code, event.hint) for event in events}

    def log(self, job):
        return (self.folder / "logs" / f"{job}.log").read_text()


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(worker_processes, "SHARED_PROCESS_COMMAND", (sys.executable, "-c", PROGRAM))
    node = Node(tmp_path)
    yield node
    node.workers.kill_all()


def test_a_worker_fails_or_is_killed_alone_and_the_process_ends_with_the_last(node):
    pid = node.pid_of_new("steady")
    node.start("raises")
    assert node.exits(1) == {"raises": (1, "ValueError: broken")}
    assert node.pid_of_new("killed") == pid
    assert sum(node.workers.resident_bytes().values()) == pytest.approx(child_process.resident_bytes(int(pid)), rel=0.2)
    node.workers.kill("killed")
    assert node.exits(1)["killed"][0] == -signal.SIGKILL
    node.workers.stop("steady")
    assert node.exits(1) == {"steady": (0, "")}
    assert child_process.resident_bytes(int(pid)) == 0
    assert "worker pi-1/steady: a thread of steady" in node.log("steady")
    assert "raises" not in node.log("steady") and "broken" not in node.log("steady")


def test_a_worker_that_hangs_takes_the_process_with_it(node, monkeypatch):
    monkeypatch.setattr(shared_process, "KILL_GRACE_S", 0.5)
    assert node.pid_of_new("steady") == node.pid_of_new("hangs")
    node.workers.kill("hangs")
    assert [exit_code for exit_code, _ in node.exits(2).values()] == [-signal.SIGKILL] * 2


def test_a_job_that_keeps_crashing_the_process_is_moved_out(node, monkeypatch):
    monkeypatch.setattr(shared_process, "MAX_STRIKES", 2)
    for _ in range(2):
        node.pid_of_new("steady")
        node.start("aborts")
        exits = node.exits(2)
        assert all(code == -signal.SIGABRT and "invalid pointer" in hint for code, hint in exits.values()), exits
    pid = node.pid_of_new("steady")
    node.start("aborts")  # the real worker, which has a process of its own and waits for its job
    node.workers.stop("aborts")
    while not isinstance(event := node.events.get(timeout=120), WorkerExited):
        pass
    assert (event.job, event.exit_code) == ("aborts", 0)
    assert "a process of its own" in node.log("aborts")
    assert node.pid_of_new("other") == pid


@pytest.mark.parametrize(
    ("busy", "exit_code", "moved"),
    [
        (["old"], -signal.SIGSEGV, ["old"]),
        (["old"], -signal.SIGKILL, ["old"]),
        ([], -signal.SIGSEGV, ["new"]),
        ([], -signal.SIGKILL, []),
    ],
)
def test_who_is_blamed_for_a_crash(busy, exit_code, moved):
    strikes, jobs = Strikes(), ["old", "new"]
    for now in range(MAX_STRIKES):
        assert not any(strikes.is_moved_out(job, now) for job in jobs)
        strikes.on_process_crashed(jobs, busy, exit_code, now)
    assert [job for job in jobs if strikes.is_moved_out(job, MAX_STRIKES)] == moved
    assert not any(strikes.is_moved_out(job, STRIKE_LASTS_S) for job in jobs)


def test_the_shares_of_the_jobs_add_up_to_the_process(monkeypatch):
    monkeypatch.setattr(process_share, "DIVIDE_EVERY_S", 0)
    ledger = Ledger()
    camera, sensor = Tenant(ledger, bytearray(2)), Tenant(ledger, bytearray(2))
    camera.expected_bytes, sensor.expected_bytes = 300_000_000, 100_000_000
    camera.on_op_ended(False, 9.0)
    sensor.on_op_ended(False, 1.0)
    monkeypatch.setattr(child_process, "process_time", lambda: 20.0)
    assert (camera.cpu_seconds(), sensor.cpu_seconds()) == pytest.approx((18, 2), rel=0.01)
    assert (camera.memory_fraction(), sensor.memory_fraction()) == pytest.approx((0.75, 0.25))
    camera.leave()
    monkeypatch.setattr(child_process, "process_time", lambda: 21.0)
    assert (sensor.cpu_seconds(), sensor.memory_fraction()) == pytest.approx((3, 1), rel=0.01)
