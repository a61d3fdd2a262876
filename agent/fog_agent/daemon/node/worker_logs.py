"""Writes and reads the log of a job's worker processes on this node.

Every line has a timestamp. The log is rotated between two files of bounded size, and is read in chunks when an operator
asks for it through the coordinator. A cursor is a position in the log: a file, identified by a checksum of its first
line, and an offset in it.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from fog_common.system.logs import with_timestamp
from fog_common.wire.control.logs import MAX_LOG_CHUNK_BYTES, PRIVATE_LOG_REFUSAL, LogChunk, LogCursor, LogQuery
from fog_common.wire.text import printable

AGENT_LOG_FILE: Final = "agent.log"
"""The agent's own log. It is not in `logs/`, because a job may be named `agent`."""
MAX_LOG_BYTES: Final = 1_000_000
"""The size at which JOB.log is renamed to JOB.log.old, replacing the previous one."""
MAX_LINE_BYTES: Final = 4096


class LogFile:
    """The log of one job. One thread may append while another reads.

    With an empty `job`, it reads the agent's own log, which `agent_log.py` writes.
    """

    def __init__(self, state_dir: Path, job: str) -> None:
        self._path = state_dir / "logs" / f"{job}.log" if job else state_dir / AGENT_LOG_FILE
        self._rotated_path = self._path.with_suffix(".log.old")
        self._private_marker_path = self._path.with_suffix(".log.private")
        self.private = False
        """Whether new lines may quote private data. A marker file records this for as long as the log exists."""

    def append(self, line: str) -> None:
        """Append a line. If the write fails, the line is lost and the worker carries on."""
        with contextlib.suppress(OSError), open(self._path, "ab") as file:
            if self.private and not self._private_marker_path.exists():
                self._private_marker_path.touch()
            file.write(f"{with_timestamp(printable(line, MAX_LINE_BYTES))}\n".encode())
            file.flush()
            if file.tell() >= MAX_LOG_BYTES:
                os.replace(self._path, self._rotated_path)

    def remove(self) -> None:
        with contextlib.suppress(OSError):  # the marker goes last, so it stays if a log cannot be deleted
            for path in (self._path, self._rotated_path, self._private_marker_path):
                path.unlink(missing_ok=True)

    def read_chunk(self, node: str, query: LogQuery, running: bool, share_private: bool = False) -> LogChunk:
        """Answer a query with at most `MAX_LOG_CHUNK_BYTES` of the log. `running` says whether the job has a worker.

        A log that may quote private data is refused, unless the node's owner allows it with `share_private`.
        """
        # Read before looking for the marker, which is written before any line that needs it.
        chunk = self._read_chunk(node, query, running)
        if share_private or not os.path.exists(self._private_marker_path):
            return chunk
        return LogChunk(node, query.request_id, refusal=PRIVATE_LOG_REFUSAL)

    def _read_chunk(self, node: str, query: LogQuery, running: bool) -> LogChunk:
        chunk = partial(LogChunk, node, query.request_id, running=running)
        try:
            with contextlib.ExitStack() as stack:
                files: dict[int, BinaryIO] = {}
                # In this order, a rotation between the two opens shows one file twice instead of skipping one.
                for path in (self._path, self._rotated_path):
                    with contextlib.suppress(FileNotFoundError):
                        file = stack.enter_context(open(path, "rb"))
                        if first_line := _complete_lines(file.readline(MAX_LOG_CHUNK_BYTES)):
                            checksum = 1 + zlib.crc32(first_line)  # 0 is the position before the first file
                            files = {checksum: file, **files}
                if not files:
                    return chunk()
                if query.after is None:
                    return chunk(*_read_tail(files, query.lines))
                text, end, has_more = _read_after(files, query.after)
                was_rotated_away = query.after.file not in (0, *files)
                return chunk(text, end, gap=was_rotated_away, has_more=has_more)
        except OSError as error:
            return LogChunk(node, query.request_id, refusal=f"the file cannot be read: {error.strerror}")


def _read_tail(files: dict[int, BinaryIO], line_count: int) -> tuple[bytes, LogCursor]:
    """Return the last lines and a cursor at their end.

    `files` holds the open files, oldest first, keyed by a checksum of their first line, which survives rotation.
    """
    text = b""
    end = LogCursor()
    for checksum, file in files.items():
        file_size = file.seek(0, os.SEEK_END)
        start_offset = file.seek(max(0, file_size - 2 * MAX_LOG_CHUNK_BYTES))
        data = _complete_lines(file.read(2 * MAX_LOG_CHUNK_BYTES))
        text += data
        end = LogCursor(checksum, start_offset + len(data))
    if len(text) > MAX_LOG_CHUNK_BYTES:
        text = text[-MAX_LOG_CHUNK_BYTES:].partition(b"\n")[2]  # drop the first line, which may be cut off
    return b"".join(text.splitlines(keepends=True)[-line_count:]), end


def _read_after(files: dict[int, BinaryIO], cursor: LogCursor) -> tuple[bytes, LogCursor, bool]:
    """Return the lines of one file that follow the cursor, a cursor at their end, and whether more follow."""
    oldest, newest = next(iter(files)), next(reversed(files))
    cursor = cursor if cursor.file in files else LogCursor(oldest)
    data = os.pread(files[cursor.file].fileno(), MAX_LOG_CHUNK_BYTES, cursor.offset)
    text = _complete_lines(data)
    if not text and cursor.file != newest:
        return _read_after(files, LogCursor(newest))
    has_more = cursor.file != newest or len(data) == MAX_LOG_CHUNK_BYTES
    return text, LogCursor(cursor.file, cursor.offset + len(text)), has_more


def _complete_lines(data: bytes) -> bytes:
    """Drop a last line that is still being written. A single line that fills a whole chunk is returned in part."""
    if lines := data[: data.rfind(b"\n") + 1]:
        return lines
    return data if len(data) >= MAX_LOG_CHUNK_BYTES else b""
