"""The daemon's connection to a spawner: a process that has already imported torch, and forks workers on request.

The daemon opens a separate connection for each worker, and sends a request with two file descriptors, for the worker's
socket and its log. The spawner replies with the pid, and later with the exit code. Closing the connection kills the worker.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import struct
import time
from collections.abc import Iterator
from typing import Final

from fog_common.system.framing import receive_exactly

REPLY_FORMAT: Final = struct.Struct("<cq")
"""A reply is a kind and a number: b'P' with the pid, or b'X' with the exit status or negated signal number."""
FORK_REQUEST: Final = b"fork"
START_TIMEOUT_S: Final = 60.0
"""The longest wait for the first reply. A spawner on a small board may still be importing torch."""
SOCKET_WAIT_S: Final = 2.0
"""The longest wait for the spawner's socket, because the spawner may start at the same moment as the agent."""


class ForkedProcess:
    """A worker that a spawner has forked, with the interface of `worker_processes.Process`.

    The constructor raises OSError if the spawner is missing or does not reply.
    """

    def __init__(self, path: str, sock: socket.socket, log_fd: int) -> None:
        self._connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._connection.settimeout(START_TIMEOUT_S)
        try:
            _connect(self._connection, path)
            socket.send_fds(self._connection, [FORK_REQUEST], [sock.fileno(), log_fd])
            kind, self.pid = self._read_reply()
        except OSError as error:
            self._connection.close()
            raise OSError(f"spawner at {path}: {error.strerror or error}") from None
        if kind != b"P":
            self._connection.close()
            raise OSError(f"spawner at {path} could not fork")
        self._connection.settimeout(None)

    def wait(self) -> int:
        """Wait for the worker, and return its exit status or the negated signal number.

        If the spawner has died, the result is -SIGKILL, because its workers die with it.
        """
        try:
            _, exit_code = self._read_reply()
            return exit_code
        except OSError:
            return -signal.SIGKILL
        finally:
            self._connection.close()

    def kill(self) -> None:
        """Kill the worker by closing the connection. A signal is unsafe, as its pid may have been reused.

        Only the sending side is closed, so that `wait` still gets the exit code.
        """
        self._connection.shutdown(socket.SHUT_WR)

    def _read_reply(self) -> tuple[bytes, int]:
        try:
            kind, value = REPLY_FORMAT.unpack(receive_exactly(self._connection, REPLY_FORMAT.size))
        except EOFError as error:
            raise ConnectionError(error) from None
        return kind, value


@contextlib.contextmanager
def short_socket_address(path: str) -> Iterator[str]:
    """Yield an alias of `path` that fits into a socket address (108 bytes on Linux), however long the folder's name."""
    folder, name = os.path.split(path)
    if not os.path.isdir("/proc/self/fd"):
        yield path
        return
    fd = os.open(folder or ".", os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{fd}/{name}"
    finally:
        os.close(fd)


def _connect(connection: socket.socket, path: str) -> None:
    deadline = time.monotonic() + SOCKET_WAIT_S
    while True:
        try:
            with short_socket_address(path) as short_address:
                connection.connect(short_address)
            return
        except (FileNotFoundError, ConnectionRefusedError):
            if time.monotonic() >= deadline:
                raise
            time.sleep(0.05)
