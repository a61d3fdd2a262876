"""Control messages by which the coordinator reads a worker's log, one piece per question. An agent sends no log unasked."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.ids import Id
from fog_common.wire.types import NonNegativeInt, ShortStr

MAX_LOG_CHUNK_BYTES: Final = 64 * 1024
PRIVATE_LOG_REFUSAL: Final = "it may quote private rows; read it on the node, or set policy.logs: true there"
LineCount = Annotated[int, Meta(ge=1, le=500)]


class LogCursor(Struct, frozen=True):
    """A place in a log that stays valid when the log is rotated."""

    file: NonNegativeInt = 0
    """Checksum of the file's first line; 0: before the first file."""
    offset: NonNegativeInt = 0


class LogQuery(Struct, frozen=True, tag="LogQuery"):
    """Coordinator -> agent. A lost query is sent again; a repeated one is answered again."""

    request_id: ShortStr = field(name="ticket")
    job: Id
    lines: LineCount = 100
    after: LogCursor | None = None
    """None: the last `lines` lines."""


class LogChunk(Struct, frozen=True, tag="LogPiece"):
    """Agent -> coordinator: whole lines. Ignored unless it is the first answer to an open query to that node."""

    node: Id
    request_id: ShortStr = field(name="ticket")
    text: Annotated[bytes, Meta(max_length=MAX_LOG_CHUNK_BYTES)] = b""
    end: LogCursor = LogCursor()
    gap: bool = False
    """The place that was asked for has been rotated away."""
    has_more: bool = field(default=False, name="more")
    """The log goes on behind `end`."""
    running: bool = False
    """A worker of the job runs, so that the log may grow."""
    refusal: ShortStr = ""
    """Why the node does not show the log."""
