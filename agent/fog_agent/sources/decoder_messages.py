"""The messages between a `SharedDecoder` and its process, which travel over a socket pair."""

from __future__ import annotations

import socket
from typing import Final, Literal

import msgspec
from msgspec import Struct

from fog_common.system.framing import receive_frame, send_frame
from fog_common.wire.data.media import DeclaredImage, ImageInput
from fog_learning.data.images.pixels import Region

VideoKind = Literal["rtsp", "http", "device", "video"]
OPEN_TIMEOUT_S: Final = 5.0
"""PyAV allows this time twice, for connecting and for the first packet."""
MAX_REPORT_GAP_S: Final = 2 * OPEN_TIMEOUT_S + 2
"""A decoder that has not reported for this long hangs."""
MAX_WAITING_PARTS: Final = 32
"""In full HD, their frames take 100 MB."""
PARTS_DROPPED: Final = "parts came faster than they were taken, so some got no answer"


class NoVideo(Exception):
    """The input gives no frames. The message quotes no address."""


class PartSettings(Struct, frozen=True):
    """Has a reader give one frame for each part."""

    region: Region
    rate: float | None
    """The frames per second to look at, or None for all."""
    counted: int = 0
    """The parts that earlier decoders have found."""


class Open(Struct, frozen=True, tag=True):
    """The first message to the decoder."""

    kind: VideoKind
    address: str
    """The path, or the camera's address with user name and password."""
    rate: float
    region: Region
    tls_ca: str = ""
    size: tuple[int, int] | None = None
    parts: PartSettings | None = None
    pin_folder: str = ""

    def __repr__(self) -> str:
        return f"Open({self.kind})"


class Take(Struct, frozen=True, tag=True):
    """Asks for a frame, fitted to whichever image input is given, or as a JPEG file if none is."""

    timeout_s: float
    image: ImageInput | None = None
    declared_image: DeclaredImage | None = None
    skips: bool = False
    """An unchanged frame may have the pixels of an earlier one."""
    converted_at: float | None = None
    """That of the pixels which the taker holds, and which need not be sent again."""
    after: int = 0
    """The number of the last frame or part that this taker has had."""
    all_after: int = 0
    """The least such number of all takers."""
    ticket: int = 0
    """The reply has the same."""


class Taken(Struct, frozen=True, tag=True):
    """The reply to `Take`. Its `number` is 0 if no frame came in time."""

    content: bytes = b""
    time: float = 0.0
    arrived_at: float = 0.0
    """By `time.monotonic`, which all processes of a machine share."""
    size: tuple[int, int] = (0, 0)
    """The width and height of a JPEG, or for fitted pixels those of the whole upright frame."""
    seen: Region | None = None
    """The part of the whole frame that fitted pixels show."""
    problem: str = ""
    """Why the frame shows nothing, if so."""
    number: int = 0
    """It counts the parts, or else the frames that have been due."""
    converted_at: float = 0.0
    """When the frame arrived of which the pixels were made."""
    ticket: int = 0


class TakeWhole(Struct, frozen=True, tag=True):
    """Asks for a `WholePicture`."""

    max_side: int
    ticket: int = 0


class WholePicture(Struct, frozen=True, tag=True):
    jpeg: bytes | None
    ticket: int


class Report(Struct, tag=True):
    """What the reading thread has seen. The counts are those since its previous report."""

    problem: str = ""
    """Why the input cannot be read at present."""
    live_until: float = 0.0
    """When the input counts as silent unless another frame comes, by `time.monotonic`. It is 0 before the first."""
    received: int = 0
    faults: dict[str, int] = {}
    last_fault: str = ""
    parts: int = 0
    blindness: str = ""
    """Why the camera sees nothing at present, if its picture is frozen or it waits for parts."""


class Crashed(Struct, frozen=True, tag=True):
    """The last message of a decoder that an exception ends. The exception's text may quote the address."""

    exception_type: str


Message = Open | Take | Taken | TakeWhole | WholePicture | Report | Crashed
_DECODER: Final = msgspec.msgpack.Decoder(Message)


def send_message(connection: socket.socket, message: Message) -> None:
    send_frame(connection, msgspec.msgpack.encode(message))


def receive_message(connection: socket.socket) -> Message:
    """Return the next message. Raises EOFError if the other side has gone."""
    message: Message = _DECODER.decode(receive_frame(connection))
    return message
