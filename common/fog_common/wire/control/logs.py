"""The control messages with which the coordinator reads a worker's or an agent's log, one chunk per query.

An agent never sends a log without being asked.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.ids import Id
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.types import CertificateBytes, IdOrNone, NonNegativeInt, ShortBytes, ShortStr

MAX_LOG_CHUNK_BYTES: Final = 64 * 1024
MAX_SEALED_TEXT_BYTES: Final = 2 * MAX_LOG_CHUNK_BYTES
MAX_REFUSAL_CHARS: Final = 128
PRIVATE_LOG_REFUSAL: Final = "it may quote private rows; read it on the node, or set policy.logs: true there"
"""Why an agent withholds the log of a job on private data."""
LineCount = Annotated[int, Meta(ge=1, le=500)]


class LogCursor(Struct, frozen=True):
    """A position in a log that stays valid when the log is rotated."""

    file: NonNegativeInt = 0
    """The checksum of the file's first line. 0 means a position before the first file."""
    offset: NonNegativeInt = 0


class LogReader(Struct, frozen=True):
    """For whom a log is encrypted: an operator for the agent's own log, and the coordinator for a worker's."""

    user: ShortStr
    certificate: CertificateBytes = b""
    one_time_key: ShortBytes = b""
    """A public key that the reader has made for this command. It is used if either side has no certificate."""


class LogQuery(Struct, frozen=True, tag="LogQuery"):
    """The coordinator's request to an agent for log lines. It is sent again if lost, and answered each time."""

    request_id: ShortStr
    job: IdOrNone
    """The job whose worker's log is wanted, or '' for the agent's own log."""
    lines: LineCount = 100
    after: LogCursor | None = None
    """Where to continue reading. None asks for the last `lines` lines."""
    reader: LogReader | UnsetType = UNSET
    """Asks for `sealed_text` in place of `text`. It is unset for a worker's log in a fleet without certificates."""


class LogChunk(Struct, frozen=True, tag="LogPiece"):
    """An agent's answer to a `LogQuery`, which holds complete lines.

    The coordinator ignores it unless it is the first answer to a pending query to that node.
    """

    node: Id
    request_id: ShortStr
    text: Annotated[bytes, Meta(max_length=MAX_LOG_CHUNK_BYTES)] = b""
    end: LogCursor = LogCursor()
    gap: bool = False
    """The requested position was lost to log rotation."""
    has_more: bool = False
    """The log continues after `end`."""
    running: bool = False
    """A worker of the job runs, so that the log may grow."""
    refusal: ShortStr = ""
    """Why the node does not show the log."""
    sealed_text: Annotated[bytes, Meta(max_length=MAX_SEALED_TEXT_BYTES)] | SealedEnvelope | UnsetType = UNSET
    """The text, compressed and encrypted (see `fog_common.identity.log_encryption`). It is absent if there is no text."""

    def __post_init__(self) -> None:
        encrypted = self.sealed_text.wrapped if isinstance(self.sealed_text, SealedEnvelope) else self.sealed_text
        if len(encrypted or b"") > MAX_SEALED_TEXT_BYTES:
            raise ValueError("the sealed text is too long")
