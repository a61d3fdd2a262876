"""The threads of a live worker that serves, without a broker."""

from __future__ import annotations

import socket
import threading
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.shared import pipe
from fog_agent.shared.pipe_frames import Assign, Stop, WorkerSetup
from fog_agent.worker import threads
from fog_agent.worker.op_threads import InlineRunner, OpExecutor
from fog_common.bus.base import BrokerConfig, LinkStats, Received
from fog_common.files.folder import FolderFileStore
from fog_common.wire.serving.deployment import Deployment, Export, Release
from fog_common.wire.serving.devices import DeviceTable
from fog_learning.serving.inference.session import ModelSession
from fog_testkit.host_invariants import violated_invariants
from fog_testkit.standins.sessions import StandinSessions
from support.entry import SIGNATURE, ManualWorker, desired_job, request

LIMIT_S = 60.0


class QueueingBus:
    """A connection that sends nothing."""

    queued_bytes = 0
    stats = LinkStats()

    def enqueue(self, topic: str, payload: bytes, copy: bool) -> None:
        self.queued_bytes += len(payload)

    def subscribe(self, *filters: str) -> None: ...

    def flush(self, inline: bool) -> None: ...

    close = subscribe


def test_replies_to_devices_do_not_pile_up_behind_a_slow_broker(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(threads, "CONGESTED_BYTES", 1000)
    served, (daemon, worker_end) = ManualWorker(), socket.socketpair()
    served.deploy(served.release(1))
    served.core.on_assign(0.0, replace(served.core.desired, devices=DeviceTable.of({"cam-1": "home"})))
    served.perform_effects()
    with daemon, worker_end:
        worker = threads.Worker(worker_end, served.core.setup)
        worker.core, worker._bus = served.core, QueueingBus()
        for _ in range(100):
            worker.handle(Received("fog/v1/main/d2d/home/pi-1/cam-1/infer~digits", b"?"))
    assert 1000 < worker._bus.queued_bytes < 1300


@pytest.fixture
def running(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A worker on its threads, a function that deploys a version, and the event of its trimming of memory."""
    daemon, worker_end = socket.socketpair()
    daemon.settimeout(LIMIT_S)
    worker = threads.Worker(
        worker_end, WorkerSetup("pi-1", "home", "edge", "main", BrokerConfig(), str(tmp_path), "digits", 1)
    )
    trimmed, thread = threading.Event(), threading.Thread(target=worker.run, daemon=True)
    monkeypatch.setattr(worker, "_connect", lambda filters: setattr(worker, "_bus", QueueingBus()))
    monkeypatch.setattr(worker, "_read_pipe", lambda: None)  # it would end this process
    monkeypatch.setattr(threads, "open_initial_backend", lambda setup, job, wanted: StandinSessions(job, {}, 1))
    monkeypatch.setattr(threads, "return_freed_memory", trimmed.set)

    def deploy(version: int, until: str) -> None:
        export = Export("float32", FolderFileStore.in_state_dir(tmp_path).put(b"v%d" % version), SIGNATURE)
        worker.handle(
            Assign(desired_job(Deployment("digits", Release(version, export, is_stored=True)), deadline_s=LIMIT_S))
        )
        while not any(getattr(task.serving, until) == version for task in pipe.receive(daemon).state.tasks):
            pass

    def ask(runner: InlineRunner | None = None, **fields: Any) -> Future[Any]:
        reply: Future[Any] = Future()
        worker.submit_request(request(**fields), reply.set_result, runner)
        return reply

    def stop() -> None:
        worker._inbox.put(Stop())
        thread.join()

    with daemon, worker_end:
        thread.start()
        pipe.receive(daemon)
        yield SimpleNamespace(worker=worker, deploy=deploy, ask=ask, stop=stop, trimmed=trimmed)
        stop()


def test_a_load_that_hangs_stalls_no_answer_and_a_run_that_hangs_loses_no_request(running, monkeypatch):
    over, ask = threading.Event(), running.ask
    assert ask().result(0).reason == "not_ready"
    running.deploy(1, "active_version")
    assert running.trimmed.wait(LIMIT_S)
    monkeypatch.setattr(StandinSessions, "open", lambda *arguments: over.wait())
    running.deploy(2, "loading_version")
    assert ask().result(LIMIT_S).version == 1
    monkeypatch.setattr(ModelSession, "run", lambda *arguments: over.wait())
    waiting = ask()
    assert ask(deadline_s=0.01).result(LIMIT_S).reason == "deadline"
    running.stop()
    over.set()
    assert waiting.result(0).reason == ask().result(0).reason == "not_ready"


def test_a_request_that_runs_at_once_is_answered_counted_and_sampled_like_any_other(running, monkeypatch):
    running.deploy(1, "active_version")
    host, later = running.worker.core.host, []
    at_once = InlineRunner(later.append, at_once=True)
    with running.worker._core_lock:
        host.take_request_sample(10)
    usual = running.ask().result(LIMIT_S)
    monkeypatch.setattr(OpExecutor, "is_quick", lambda *arguments: True)
    answer = running.ask(at_once).result(0)
    assert (answer.outputs, answer.version, later) == (usual.outputs, 1, []) and answer.compute_s > 0
    assert running.ask(at_once, version=7).result(0).reason == "not_found"
    with running.worker._core_lock:
        assert host.counters["requests"] == 3 and len(host.take_request_sample(0).requests(1)) == 2
        assert not violated_invariants(host)

    monkeypatch.setattr(StandinSessions, "run", lambda *arguments: 1 / 0)
    failing = running.ask(at_once)
    later.pop()()
    assert failing.result(0).reason == "failed"
