"""The pipe between a node's daemon and a worker, the process that it starts for one job.

It carries length-prefixed msgpack frames over a Unix socket. A worker exits when the daemon's end is closed.
"""

from __future__ import annotations

import socket
import struct
from typing import Any, Final

import msgspec

from fog_agent.shared.pipe_frames import Frame
from fog_common.errors import TooLarge, WireError

MAX_FRAME_BYTES: Final = 64 * 1024 * 1024
"""The largest valid frame. A greater length means that the stream is out of step."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Frame)
_LENGTH_PREFIX = struct.Struct("<I")


def send(sock: socket.socket, frame: Frame) -> None:
    payload: Any = _encoder.encode(frame)
    sock.sendall(_LENGTH_PREFIX.pack(len(payload)) + payload)


def receive(sock: socket.socket) -> Frame | None:
    """Wait for the next frame and return it, or None at the end of the stream. Raises WireError for an invalid one."""
    header = _receive_exactly(sock, _LENGTH_PREFIX.size)
    if header is None:
        return None
    (size,) = _LENGTH_PREFIX.unpack(header)
    if size > MAX_FRAME_BYTES:
        raise TooLarge(size, MAX_FRAME_BYTES, "frame")
    body = _receive_exactly(sock, size)
    try:
        return None if body is None else _decoder.decode(body)
    except msgspec.MsgspecError as error:
        raise WireError(f"frame: {error}") from None


def _receive_exactly(sock: socket.socket, size: int) -> bytes | None:
    received = bytearray()
    while len(received) < size:
        try:
            chunk = sock.recv(size - len(received))
        except OSError:
            return None
        if not chunk:
            return None
        received += chunk
    return bytes(received)
