"""The pipe between a node's daemon and a worker. A worker exits when the daemon's end is closed."""

from __future__ import annotations

import socket
from typing import Final

import msgspec

from fog_agent.shared.pipe_frames import Frame
from fog_common.errors import WireError
from fog_common.system.framing import receive_frame, send_frame

MAX_FRAME_BYTES: Final = 64 * 1024 * 1024

_decoder = msgspec.msgpack.Decoder(Frame)


def send(sock: socket.socket, frame: Frame) -> None:
    send_frame(sock, msgspec.msgpack.encode(frame))


def receive(sock: socket.socket) -> Frame | None:
    """Wait for the next frame and return it, or None at the end of the stream. Raises WireError for an invalid one."""
    try:
        frame: Frame = _decoder.decode(receive_frame(sock, MAX_FRAME_BYTES))
    except (EOFError, OSError):
        return None
    except msgspec.MsgspecError as error:
        raise WireError(f"frame: {error}") from None
    return frame
