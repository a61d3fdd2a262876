"""Length-prefixed frames on the socket between a process and its child. It needs only the standard library."""

from __future__ import annotations

import select
import socket
import struct
from math import inf
from typing import Final

from fog_common.errors import TooLarge

_LENGTH: Final = struct.Struct("<I")


def is_readable(fd: int, wait_s: float | None) -> bool:
    """Wait until reading would not block. Unlike `select.select`, it takes descriptors of any number."""
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(None if wait_s is None else 1000 * max(0.0, wait_s)))


def send_frame(sock: socket.socket, content: bytes) -> None:
    sock.sendall(_LENGTH.pack(len(content)) + content)


def receive_frame(sock: socket.socket, max_bytes: float = inf) -> bytearray:
    """Wait for a frame. Raises EOFError if the other side has gone, and TooLarge if the stream is out of step."""
    (size,) = _LENGTH.unpack(receive_exactly(sock, _LENGTH.size))
    if size > max_bytes:
        raise TooLarge(size, int(max_bytes), "frame")
    return receive_exactly(sock, size)


def receive_exactly(sock: socket.socket, size: int) -> bytearray:
    content = bytearray(size)
    receive_into(sock, memoryview(content))
    return content


def receive_into(sock: socket.socket, buffer: memoryview) -> None:
    """Fill a buffer of bytes without a copy. Raises EOFError if the other side has gone."""
    while buffer:
        if not (count := sock.recv_into(buffer)):
            raise EOFError("closed the connection")
        buffer = buffer[count:]
