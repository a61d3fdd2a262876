"""The log of a job's workers on this node: every line with a time stamp, in two files of a bounded size, read in pieces."""

from __future__ import annotations

import contextlib
import os
import zlib
from pathlib import Path
from typing import BinaryIO, Final

from fog_common.system.logs import with_stamp
from fog_common.wire.control.logs import PIECE_BYTES, PRIVATE_LOG, LogCursor, LogPiece, LogQuery
from fog_common.wire.text import printable

LOG_BYTES: Final = 1_000_000
"""Size at which JOB.log becomes JOB.log.old, in place of the one before."""
LINE_BYTES: Final = 4096
"""A longer line of a worker is broken."""


class LogFile:
    """One thread appends while another reads."""

    def __init__(self, state_dir: Path, job: str) -> None:
        self._path = state_dir / "logs" / f"{job}.log"
        self._old = self._path.with_suffix(".log.old")
        self._private_mark = self._path.with_suffix(".log.private")
        self.private = False
        """The lines from now on may quote private rows. A file beside the log says so for as long as the log exists."""

    def append(self, line: str) -> None:
        """A line that the disk does not take is lost; the worker goes on."""
        with contextlib.suppress(OSError), open(self._path, "ab") as file:
            if self.private and not self._private_mark.exists():
                self._private_mark.touch()
            file.write(f"{with_stamp(printable(line, LINE_BYTES))}\n".encode())
            file.flush()
            if file.tell() >= LOG_BYTES:
                os.replace(self._path, self._old)

    def remove(self) -> None:
        with contextlib.suppress(OSError):  # the mark stays if a log does
            for path in (self._path, self._old, self._private_mark):
                path.unlink(missing_ok=True)

    def piece(self, node: str, query: LogQuery, running: bool, even_private: bool = False) -> LogPiece:
        """The answer to a query, of at most PIECE_BYTES. even_private: the node's owner shares logs that may quote private rows."""
        piece = self._piece(node, query, running)  # first, because the mark is written before any line that needs it
        return piece if even_private or not os.path.exists(self._private_mark) else LogPiece(node, query.ticket, refusal=PRIVATE_LOG)

    def _piece(self, node: str, query: LogQuery, running: bool) -> LogPiece:
        try:
            with contextlib.ExitStack() as stack:
                files: dict[int, BinaryIO] = {}
                for path in (self._path, self._old):  # in this order a rotation in between shows one file twice, and skips none
                    with contextlib.suppress(FileNotFoundError):
                        file = stack.enter_context(open(path, "rb"))
                        if first := _whole_lines(file.readline(PIECE_BYTES)):
                            files = {1 + zlib.crc32(first): file, **files}
                if not files:
                    return LogPiece(node, query.ticket, running=running)
                if query.after is None:
                    return LogPiece(node, query.ticket, *_tail(files, query.lines), running=running)
                text, end, more = _after(files, query.after)
                return LogPiece(node, query.ticket, text, end, gap=query.after.file not in (0, *files), more=more, running=running)
        except OSError as error:
            return LogPiece(node, query.ticket, refusal=f"the file cannot be read: {error.strerror}")


def _tail(files: dict[int, BinaryIO], count: int) -> tuple[bytes, LogCursor]:
    """(the last lines, their end). files: by checksum, oldest first."""
    text, end = b"", LogCursor()
    for checksum, file in files.items():
        begin = file.seek(max(0, file.seek(0, os.SEEK_END) - 2 * PIECE_BYTES))
        read = _whole_lines(file.read(2 * PIECE_BYTES))
        text, end = text + read, LogCursor(checksum, begin + len(read))
    if len(text) > PIECE_BYTES:
        text = text[-PIECE_BYTES:].partition(b"\n")[2]
    return b"".join(text.splitlines(keepends=True)[-count:]), end


def _after(files: dict[int, BinaryIO], cursor: LogCursor) -> tuple[bytes, LogCursor, bool]:
    """(the next lines of one file, their end, whether more follow)."""
    oldest, newest = next(iter(files)), next(reversed(files))
    cursor = cursor if cursor.file in files else LogCursor(oldest)
    read = os.pread(files[cursor.file].fileno(), PIECE_BYTES, cursor.offset)
    text = _whole_lines(read)
    if not text and cursor.file != newest:
        return _after(files, LogCursor(newest))
    return text, LogCursor(cursor.file, cursor.offset + len(text)), cursor.file != newest or len(read) == PIECE_BYTES


def _whole_lines(read: bytes) -> bytes:
    """Without a last line that is still being written; a line that fills a piece is broken."""
    return read[: read.rfind(b"\n") + 1] or (read if len(read) >= PIECE_BYTES else b"")
