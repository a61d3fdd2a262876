"""The threads of a worker, and the time that its ops take."""

from __future__ import annotations

import socket
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker import hosting
from fog_agent.worker.op_queue import OpSucceeded
from fog_agent.worker.threads import Worker
from fog_common.bus.base import BrokerConfig, SubscriptionDenied
from fog_common.runtime.effects import Compute

WAITS_S: Final = 0.05


@pytest.mark.parametrize("shares", [False, True])
def test_waiting_does_not_count_as_op_time_on_a_shared_machine(shares: bool, monkeypatch: pytest.MonkeyPatch):
    one, other = socket.socketpair()
    with one, other:
        worker = Worker(
            one, WorkerSetup("pi-1", "home", "edge", "main", BrokerConfig(), "", "digits", 1, shares_machine=shares)
        )

        def waits(*arguments: Any, **options: Any) -> tuple[dict[str, Any], dict[str, float]]:
            time.sleep(WAITS_S)
            return {}, {}

        monkeypatch.setattr(hosting, "run_op", waits)
        worker.core = SimpleNamespace(host=worker, is_training=bool)  # type: ignore[assignment]
        worker._prepared = SimpleNamespace(job=None, backend=None)  # type: ignore[assignment]
        worker._store = SimpleNamespace(log=None)  # type: ignore[assignment]
        done = worker._run_op(Compute(1, "trainer-0", 0, ("trained",), "train", {}, {}, {}))
    assert isinstance(done, OpSucceeded)
    assert (done.seconds < WAITS_S) == shares


def test_another_thread_wakes_the_main_one_only_for_an_earlier_timer(monkeypatch: pytest.MonkeyPatch):
    one, other = socket.socketpair()
    with one, other:
        worker = Worker(one, WorkerSetup("pi-1", "home", "edge", "main", BrokerConfig(), "", "digits", 1))
        worker._wakes_at = later = time.monotonic() + 1000
        for due, wakes in ((later + 1, 0), (later - 1, 1), (later - 1, 1)):
            monkeypatch.setattr(worker.core, "next_timer", lambda due=due: due)
            worker.handle(SubscriptionDenied(("a",)))
            assert worker._inbox.qsize() == wakes


def test_an_error_of_the_core_on_another_thread_ends_the_worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    one, other = socket.socketpair()
    with one, other:
        worker = Worker(one, WorkerSetup("pi-1", "home", "edge", "main", BrokerConfig(), str(tmp_path), "digits", 1))
        monkeypatch.setattr(worker, "_read_pipe", lambda: None)
        monkeypatch.setattr(worker.core, "on_bus", lambda *_: 1 / 0)
        threading.Thread(target=worker.handle, args=(SubscriptionDenied(("a",)),)).start()
        with pytest.raises(ZeroDivisionError):
            worker.run()
