"""The control messages with which the coordinator reads a worker's log, one chunk per query.

An agent never sends a log without being asked. `field(name=…)` and `tag` give the names on the wire.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.ids import Id
from fog_common.wire.types import NonNegativeInt, ShortStr

MAX_LOG_CHUNK_BYTES: Final = 64 * 1024
PRIVATE_LOG_REFUSAL: Final = "it may quote private rows; read it on the node, or set policy.logs: true there"
"""Why an agent withholds the log of a job on private data."""
LineCount = Annotated[int, Meta(ge=1, le=500)]


class LogCursor(Struct, frozen=True):
    """A position in a log that stays valid when the log is rotated."""

    file: NonNegativeInt = 0
    """The checksum of the file's first line. 0 means a position before the first file."""
    offset: NonNegativeInt = 0


class LogQuery(Struct, frozen=True, tag="LogQuery"):
    """The coordinator's request to an agent for log lines. It is sent again if lost, and answered each time."""

    request_id: ShortStr = field(name="ticket")
    job: Id
    lines: LineCount = 100
    after: LogCursor | None = None
    """Where to continue reading. None asks for the last `lines` lines."""


class LogChunk(Struct, frozen=True, tag="LogPiece"):
    """An agent's answer to a `LogQuery`, which holds complete lines.

    The coordinator ignores it unless it is the first answer to a pending query to that node.
    """

    node: Id
    request_id: ShortStr = field(name="ticket")
    text: Annotated[bytes, Meta(max_length=MAX_LOG_CHUNK_BYTES)] = b""
    end: LogCursor = LogCursor()
    gap: bool = False
    """The requested position was lost to log rotation."""
    has_more: bool = field(default=False, name="more")
    """The log continues after `end`."""
    running: bool = False
    """A worker of the job runs, so that the log may grow."""
    refusal: ShortStr = ""
    """Why the node does not show the log."""
