"""The log of a job's workers on this node: every line with a time stamp, in two files of a bounded size, read in pieces."""

from __future__ import annotations

import contextlib
import os
import zlib
from pathlib import Path
from typing import BinaryIO, Final

from fog_common.system.logs import with_timestamp
from fog_common.wire.control.logs import MAX_LOG_CHUNK_BYTES, PRIVATE_LOG_REFUSAL, LogChunk, LogCursor, LogQuery
from fog_common.wire.text import printable

MAX_LOG_BYTES: Final = 1_000_000
"""Size at which JOB.log becomes JOB.log.old, in place of the one before."""
MAX_LINE_BYTES: Final = 4096
"""A longer line of a worker is broken."""


class LogFile:
    """One thread appends while another reads."""

    def __init__(self, state_dir: Path, job: str) -> None:
        self._path = state_dir / "logs" / f"{job}.log"
        self._rotated_path = self._path.with_suffix(".log.old")
        self._private_marker_path = self._path.with_suffix(".log.private")
        self.private = False
        """The lines from now on may quote private rows. A file beside the log says so for as long as the log exists."""

    def append(self, line: str) -> None:
        """A line that the disk does not take is lost; the worker goes on."""
        with contextlib.suppress(OSError), open(self._path, "ab") as file:
            if self.private and not self._private_marker_path.exists():
                self._private_marker_path.touch()
            file.write(f"{with_timestamp(printable(line, MAX_LINE_BYTES))}\n".encode())
            file.flush()
            if file.tell() >= MAX_LOG_BYTES:
                os.replace(self._path, self._rotated_path)

    def remove(self) -> None:
        with contextlib.suppress(OSError):  # the mark stays if a log does
            for path in (self._path, self._rotated_path, self._private_marker_path):
                path.unlink(missing_ok=True)

    def read_chunk(self, node: str, query: LogQuery, running: bool, share_private: bool = False) -> LogChunk:
        """The answer to a query, of at most MAX_LOG_CHUNK_BYTES. even_private: the node's owner shares logs that may quote private rows."""
        chunk = self._read_chunk(
            node, query, running
        )  # first, because the mark is written before any line that needs it
        return (
            chunk
            if share_private or not os.path.exists(self._private_marker_path)
            else LogChunk(node, query.request_id, refusal=PRIVATE_LOG_REFUSAL)
        )

    def _read_chunk(self, node: str, query: LogQuery, running: bool) -> LogChunk:
        try:
            with contextlib.ExitStack() as stack:
                files: dict[int, BinaryIO] = {}
                for path in (
                    self._path,
                    self._rotated_path,
                ):  # in this order a rotation in between shows one file twice, and skips none
                    with contextlib.suppress(FileNotFoundError):
                        file = stack.enter_context(open(path, "rb"))
                        if first_line := _complete_lines(file.readline(MAX_LOG_CHUNK_BYTES)):
                            files = {1 + zlib.crc32(first_line): file, **files}
                if not files:
                    return LogChunk(node, query.request_id, running=running)
                if query.after is None:
                    return LogChunk(node, query.request_id, *_read_tail(files, query.lines), running=running)
                text, end, has_more = _read_after(files, query.after)
                return LogChunk(
                    node,
                    query.request_id,
                    text,
                    end,
                    gap=query.after.file not in (0, *files),
                    has_more=has_more,
                    running=running,
                )
        except OSError as error:
            return LogChunk(node, query.request_id, refusal=f"the file cannot be read: {error.strerror}")


def _read_tail(files: dict[int, BinaryIO], line_count: int) -> tuple[bytes, LogCursor]:
    """(the last lines, their end). files: by checksum, oldest first."""
    text, end = b"", LogCursor()
    for checksum, file in files.items():
        start_offset = file.seek(max(0, file.seek(0, os.SEEK_END) - 2 * MAX_LOG_CHUNK_BYTES))
        data = _complete_lines(file.read(2 * MAX_LOG_CHUNK_BYTES))
        text, end = text + data, LogCursor(checksum, start_offset + len(data))
    if len(text) > MAX_LOG_CHUNK_BYTES:
        text = text[-MAX_LOG_CHUNK_BYTES:].partition(b"\n")[2]
    return b"".join(text.splitlines(keepends=True)[-line_count:]), end


def _read_after(files: dict[int, BinaryIO], cursor: LogCursor) -> tuple[bytes, LogCursor, bool]:
    """(the next lines of one file, their end, whether more follow)."""
    oldest, newest = next(iter(files)), next(reversed(files))
    cursor = cursor if cursor.file in files else LogCursor(oldest)
    data = os.pread(files[cursor.file].fileno(), MAX_LOG_CHUNK_BYTES, cursor.offset)
    text = _complete_lines(data)
    if not text and cursor.file != newest:
        return _read_after(files, LogCursor(newest))
    return (
        text,
        LogCursor(cursor.file, cursor.offset + len(text)),
        cursor.file != newest or len(data) == MAX_LOG_CHUNK_BYTES,
    )


def _complete_lines(data: bytes) -> bytes:
    """Without a last line that is still being written; a line that fills a piece is broken."""
    return data[: data.rfind(b"\n") + 1] or (data if len(data) >= MAX_LOG_CHUNK_BYTES else b"")
