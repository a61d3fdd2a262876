"""The process in which the workers of a node's built-in models run as threads (ADR 102).

    python -m fog_agent.worker.shared_process --fd N

For each worker, the daemon sends one byte on the socket N, with four descriptors: the worker's socket, its log, a socket
for its exit code, and two bytes of shared memory for `Tenant`. The process ends when N closes.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import logging
import mmap
import os
import select
import socket
import sys
import threading
import time
from typing import Final, NoReturn, TextIO
from weakref import WeakKeyDictionary

from fog_agent.shared import pipe
from fog_agent.shared.pipe_frames import BUSY_FLAG_BYTES, WorkerSetup
from fog_agent.worker.process_share import Ledger, Tenant
from fog_agent.worker.threads import Worker, prepare_process
from fog_common.system.heap import return_freed_memory
from fog_common.system.logs import line_handler
from fog_common.system.memory import set_memory_limit
from fog_common.system.threads import start_thread

log = logging.getLogger(__name__)

PRELOADED_MODULES: Final = ("numpy", "onnxruntime")
"""Two threads that import one of these at once may see it half made."""
TRIM_EVERY_S: Final = 30.0
"""Frames and small lasting objects share the heap, which would otherwise keep every hole that they leave."""
THREADS_END_S: Final = 0.5
"""How long the threads of a worker that has ended get to let go of its memory. Some go on for other workers."""


class JobLogs(logging.Handler):
    """Writes a record to the log of the job that has started its thread. Any other goes to the logs of all jobs."""

    def __init__(self) -> None:
        super().__init__()
        self._common = line_handler("shared process", sys.stderr)
        self._by_thread: WeakKeyDictionary[threading.Thread, logging.Handler] = WeakKeyDictionary()
        self._open_handlers: set[logging.Handler] = set()

    def install(self) -> None:
        """Before Python 3.14, a thread inherits nothing from the one that starts it, so `start` is wrapped."""
        start = threading.Thread.start

        def start_for_same_job(thread: threading.Thread) -> None:
            self._by_thread[thread] = self._by_thread.get(threading.current_thread(), self._common)
            start(thread)

        threading.Thread.start = start_for_same_job  # type: ignore[method-assign,assignment]
        threading.excepthook = lambda failure: log.error("a thread failed", exc_info=failure.exc_value)
        logging.basicConfig(handlers=[self], force=True)

    def attach(self, handler: logging.Handler) -> None:
        self._by_thread[threading.current_thread()] = handler
        self._open_handlers.add(handler)

    def detach(self, handler: logging.Handler) -> None:
        with handler.lock or contextlib.nullcontext():
            self._open_handlers.discard(handler)

    def other_threads(self) -> list[threading.Thread]:
        """Return the threads that run for the same job as the current one."""
        current = threading.current_thread()
        handler = self._by_thread[current]
        return [
            thread
            for thread in threading.enumerate()
            if thread is not current and thread.is_alive() and self._by_thread.get(thread) is handler
        ]

    def handle(self, record: logging.LogRecord) -> bool:
        handler = self._by_thread.get(threading.current_thread(), self._common)
        with handler.lock or contextlib.nullcontext():
            return bool((handler if handler in self._open_handlers else self._common).handle(record))


def _run_tenant(logs: JobLogs, ledger: Ledger, sock_fd: int, log_fd: int, exit_fd: int, flags_fd: int) -> None:
    with open(flags_fd, "r+b") as flags_file:
        tenant = Tenant(ledger, memoryview(mmap.mmap(flags_file.fileno(), BUSY_FLAG_BYTES)))
    # An OSError means that the daemon is gone.
    with contextlib.suppress(OSError), socket.socket(fileno=exit_fd) as exit_socket, open(log_fd, "w") as stream:
        try:
            with socket.socket(fileno=sock_fd) as sock:
                exit_code = _run_worker(logs, sock, stream, tenant)
                sock.shutdown(socket.SHUT_RD)  # ends the thread that reads it
        finally:
            tenant.leave()
        deadline = time.monotonic() + THREADS_END_S
        for thread in logs.other_threads():
            thread.join(max(0.0, deadline - time.monotonic()))
        gc.unfreeze()  # the start of each worker has frozen the objects of the others
        gc.collect()
        gc.freeze()
        return_freed_memory()
        stream.flush()
        exit_socket.send(bytes([exit_code]))


def _run_worker(logs: JobLogs, sock: socket.socket, stream: TextIO, tenant: Tenant) -> int:
    setup = pipe.receive(sock)
    if not isinstance(setup, WorkerSetup):
        return 1
    handler = line_handler(f"worker {setup.node}/{setup.job}", stream)
    logs.attach(handler)
    logging.getLogger().setLevel(setup.log_level)
    set_memory_limit(setup.memory_bytes)
    try:
        return Worker(sock, setup, tenant).run()
    except Exception:
        log.exception("the worker failed")
        return 1
    finally:
        logs.detach(handler)


def _next_descriptors(control: socket.socket) -> list[int]:
    while not select.select([control], [], [], TRIM_EVERY_S)[0]:
        return_freed_memory()
    return socket.recv_fds(control, 1, 4)[1]


def main(fd: int) -> NoReturn:
    prepare_process()
    for module in PRELOADED_MODULES:
        with contextlib.suppress(ImportError):  # the worker that needs it says so
            importlib.import_module(module)
    logs, ledger = JobLogs(), Ledger()
    logs.install()
    control = socket.socket(fileno=fd)
    with contextlib.suppress(OSError):
        while fds := _next_descriptors(control):
            for each in fds:
                os.set_inheritable(each, False)
            start_thread("worker", _run_tenant, logs, ledger, *fds)
    os._exit(0)  # an inference that ends during the interpreter's shutdown would abort the process


if __name__ == "__main__":
    main(int(sys.argv[sys.argv.index("--fd") + 1]))
