"""A fork server that starts workers from one process that has already imported torch.

It starts 16 workers in 0.3 s instead of 17 s, and they need a fraction of the memory.

    python -m fog_agent.worker.spawner --socket PATH

The spawner prints `ready` once it can fork. When its standard input closes, it exits and kills its workers. It serves
one agent (`warm_spawner: true`), or several agents on one machine, as in a demo (`spawner: PATH`). It must stay
single-threaded, because a lock that another thread holds during a fork stays locked in the child for ever. The protocol
is described in fog_agent.shared.spawner_connection.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import importlib.util
import os
import selectors
import signal
import socket
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fog_agent.shared.spawner_connection import FORK_REQUEST, REPLY_FORMAT, short_socket_address
from fog_common.system.die_with_parent import die_with_parent, raise_oom_score


class Spawner:
    """Listens on a Unix socket, and forks one worker for each connection. Closing the connection kills the worker."""

    def __init__(self, path: str, work: Callable[[int], int], parent_fd: int) -> None:
        """`work` runs in each child, with the descriptor of the worker's socket, and returns its exit code."""
        self._worker_main = work
        self._path = path
        self._pid = os.getpid()
        self._selector = selectors.DefaultSelector()
        self._connection_by_pid: dict[int, socket.socket] = {}
        self._pid_by_connection: dict[socket.socket, int] = {}
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        previous_umask = os.umask(0o077)  # only this user may connect
        try:
            with short_socket_address(path) as short_path:
                self._listener.bind(short_path)
        finally:
            os.umask(previous_umask)
        self._listener.listen(256)
        self._listener.setblocking(False)
        self._signal_reader, self._signal_writer = socket.socketpair()
        self._signal_reader.setblocking(False)
        self._signal_writer.setblocking(False)
        signal.set_wakeup_fd(self._signal_writer.fileno(), warn_on_full_buffer=False)
        # The handlers do nothing. They only make Python write each signal's number to the socket that `run` watches.
        for signal_number in (signal.SIGCHLD, signal.SIGTERM):
            signal.signal(signal_number, lambda *_: None)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._selector.register(self._signal_reader, selectors.EVENT_READ)
        self._selector.register(parent_fd, selectors.EVENT_READ)
        self._parent_fd = parent_fd

    def run(self) -> None:
        """Run until the parent's pipe closes or SIGTERM comes, then kill all children."""
        try:
            while True:
                for key, _ in self._selector.select():
                    if key.fileobj is self._listener:
                        self._accept()
                    elif key.fileobj is self._signal_reader:
                        if signal.SIGTERM in self._signal_reader.recv(4096):
                            return
                        self._reap_children()
                    elif key.fileobj == self._parent_fd:
                        if not os.read(self._parent_fd, 4096):
                            return
                    # A connection that an earlier event of this batch has closed has the descriptor -1.
                    elif isinstance(key.fileobj, socket.socket) and key.fileobj.fileno() >= 0:
                        self._on_readable(key.fileobj)
        finally:
            signal.set_wakeup_fd(-1)
            for pid in self._connection_by_pid:
                _kill(pid)
            with contextlib.suppress(OSError):
                os.unlink(self._path)

    def _accept(self) -> None:
        with contextlib.suppress(BlockingIOError):
            connection, _ = self._listener.accept()
            connection.setblocking(True)
            self._selector.register(connection, selectors.EVENT_READ)

    def _on_readable(self, connection: socket.socket) -> None:
        """Handle a fork request, or the end of a connection."""
        try:
            request, fds, _, _ = socket.recv_fds(connection, 64, 2)  # the descriptors of the worker's socket and log
        except OSError:
            request, fds = b"", []
        if request == FORK_REQUEST and len(fds) == 2 and connection not in self._pid_by_connection:
            self._fork(connection, *fds)
        elif (pid := self._pid_by_connection.get(connection)) is not None:  # the agent is gone, or wants it killed
            self._selector.unregister(connection)
            _kill(pid)
        else:
            self._close_connection(connection)
        for fd in fds:
            os.close(fd)

    def _fork(self, connection: socket.socket, sock_fd: int, log_fd: int) -> None:
        try:
            pid = os.fork()
        except OSError as error:
            print(f"cannot fork: {error}", file=sys.stderr)  # noqa: T201
            self._close_connection(connection)
            return
        if pid == 0:
            self._run_child(sock_fd, log_fd)
        self._connection_by_pid[pid] = connection
        self._pid_by_connection[connection] = pid
        with contextlib.suppress(OSError):
            connection.sendall(REPLY_FORMAT.pack(b"P", pid))  # "P" announces the pid

    def _run_child(self, sock_fd: int, log_fd: int) -> None:
        """Run the worker in the forked child. This never returns."""
        code = 1
        try:
            die_with_parent(self._pid)
            raise_oom_score()
            os.setsid()
            signal.set_wakeup_fd(-1)
            for signal_number in (signal.SIGCHLD, signal.SIGTERM):
                signal.signal(signal_number, signal.SIG_DFL)
            self._selector.close()
            for sock in (self._listener, self._signal_reader, self._signal_writer, *self._pid_by_connection):
                sock.close()
            devnull_fd = os.open(os.devnull, os.O_RDONLY)
            os.dup2(devnull_fd, 0)
            os.dup2(log_fd, 1)
            os.dup2(log_fd, 2)
            for fd in {devnull_fd, log_fd} - {0, 1, 2}:
                os.close(fd)
            code = self._worker_main(sock_fd)
        except SystemExit as exit_request:
            code = exit_request.code if isinstance(exit_request.code, int) else 1
        except BaseException:
            traceback.print_exc()
        finally:
            with contextlib.suppress(Exception):
                sys.stderr.flush()
            os._exit(code)

    def _reap_children(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            connection = self._connection_by_pid.pop(pid, None)
            if connection is not None:
                del self._pid_by_connection[connection]
                with contextlib.suppress(OSError):
                    connection.sendall(REPLY_FORMAT.pack(b"X", os.waitstatus_to_exitcode(status)))  # "X" means exited
                self._close_connection(connection)

    def _close_connection(self, connection: socket.socket) -> None:
        with contextlib.suppress(KeyError, ValueError):
            self._selector.unregister(connection)
        connection.close()


def warm_up() -> None:
    """Import the modules that every worker needs, without starting a thread."""
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # otherwise numpy starts threads, which do not survive a fork
    gc.disable()  # imports create many objects and no garbage, so collecting would only waste time
    import fog_agent.worker.threads  # noqa: F401

    if importlib.util.find_spec("torch") is not None:
        import torch

        torch.set_num_threads(1)
        for module in ("backends.torch", "backends.speed", "ops"):
            importlib.import_module(f"fog_learning.training.{module}")
        importlib.import_module("fog_learning.core.registry").METHODS.load_all()
    gc.collect()
    gc.freeze()  # otherwise the collector touches, and so copies, every shared page
    gc.enable()


def _kill(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _run_worker(fd: int) -> int:
    from fog_agent.worker import threads as worker

    return worker.main(fd)


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m fog_agent.worker.spawner", description="Forks workers for the agents of one machine."
    )
    parser.add_argument("--socket", required=True, type=Path, help="Unix socket to listen on")
    arguments: Any = parser.parse_args(argv)
    # Listen before the slow imports, so that an early client waits in the socket's backlog.
    spawner = Spawner(str(arguments.socket), _run_worker, sys.stdin.fileno())
    warm_up()
    print("ready", flush=True)  # noqa: T201 - the parent waits for this line
    try:
        spawner.run()
    except OSError as error:  # for example, no file descriptor is left for another connection
        sys.exit(f"the spawner and its workers end: {error.strerror or error}")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
