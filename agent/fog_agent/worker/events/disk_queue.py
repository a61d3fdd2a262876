"""Keeps the events of one source on disk until the broker has acknowledged them.

The queue is a folder of numbered segment files, to which events are only appended. Each line is a CRC-32 in hex, a
space and JSON, so damage costs only the lines that it touches. The first line has a fixed length, and holds the
`format` and the offset of the first event that is not acknowledged. A segment is deleted once all of it is.

An event is written at once, which is enough to survive the end of the process. To spare SD cards, files are synced
only while events stay unacknowledged. What cannot be written waits in memory, and the write is tried again.
The number of those events is kept in the name of an empty file, for which a full disk still has room. The next run
counts them as dropped.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import re
import secrets
import zlib
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from fog_common.compat.formats import FormatError, check_format
from fog_common.system.durable_files import sync_folder

log = logging.getLogger(__name__)

QUEUE_FORMAT: Final = 1
MAX_QUEUE_BYTES: Final = 50_000_000
SEGMENTS_PER_QUEUE: Final = 200
"""A full queue drops its oldest segment, which is this part of it."""
_HEADER_BYTES: Final = 64
_CHECKSUM_BYTES: Final = 9
_PASSING_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
"""Errors that say nothing about a file, so that reading it is tried again."""
_SEGMENT_NAME: Final = re.compile(r"(\d{12})-[0-9a-f]{8}\.events")
_UNSAVED_NAME: Final = re.compile(r"(\d{1,12})\.unsaved")


class _Header(msgspec.Struct):
    format: Any
    offset: Any = None


@dataclass(slots=True, eq=False)
class _Segment:
    path: Path
    content: bytearray | None
    """It is None while the segment only waits on disk."""
    size: int
    count: int = 0
    """The events that are not acknowledged."""
    offset: int = _HEADER_BYTES
    """Where the first of them begins."""
    stored_offset: int = _HEADER_BYTES
    """The offset that the file's header names."""
    stored_bytes: int = 0
    is_synced: bool = False


class QueuedEvent(NamedTuple):
    """An event, and its place in the queue."""

    payload: bytes
    segment: _Segment
    offset: int


class DiskQueue:
    """A bounded queue of events, which begins with those that the folder holds. It is not thread-safe.

    No method raises if the disk fails. `problem` names the failure instead.
    """

    def __init__(self, folder: Path, max_bytes: int = MAX_QUEUE_BYTES) -> None:
        self._folder = folder
        self._max_bytes = max_bytes
        self._segments: deque[_Segment] = deque()
        self._growing: _Segment | None = None
        """The segment that takes new events. It is never one of an earlier run, whose last line may be torn."""
        self._last_number = 0
        self._size = 0
        self._take_offset = 0
        """Where `take` goes on in the oldest segment."""
        self._write_error: OSError | None = None
        self._read_problem: str | None = None
        self._noted_unsaved = 0
        self.added = 0
        """How many events have entered the queue, including those found on disk."""
        self.acknowledged = 0
        self.dropped = 0
        self._open_segments()

    def __len__(self) -> int:
        return self.added - self.acknowledged - self.dropped

    @property
    def problem(self) -> str | None:
        """A read-only disk is left out, since events still arrive, and the agent warns of it with the remedy."""
        if self._write_error is None or self._write_error.errno == errno.EROFS:
            return self._read_problem
        reason = self._write_error.strerror
        return f"cannot write to {self._folder}: {reason}; events wait in memory, and a restart loses them"

    def append(self, payloads: Sequence[bytes]) -> None:
        """Store events, which must have no line breaks. If the queue is then too large, drop the oldest."""
        for payload in payloads:
            segment = self._growing or self._begin_segment()
            assert segment.content is not None
            line = _checked_line(payload)
            segment.content += line
            segment.size += len(line)
            segment.count += 1
            self._size += len(line)
            self.added += 1
            if segment.size >= self._max_bytes // SEGMENTS_PER_QUEUE:
                self._growing = None
                self._store(segment)
        if self._growing is not None:
            self._store(self._growing)
        while self._size > self._max_bytes and len(self._segments) > 1:
            self._remove_oldest_segment()
        if self._write_error is not None:
            self._note_unsaved()

    def take(self, limit: int) -> list[QueuedEvent]:
        """Return up to `limit` of the oldest events that were not taken yet. They stay until they are acknowledged.

        The events of a segment are given out only after all earlier segments are acknowledged.
        """
        events: list[QueuedEvent] = []
        while self._segments and len(events) < limit:
            segment = self._segments[0]
            if not segment.count and segment is not self._growing:
                self._remove_oldest_segment()
                continue
            if segment.content is None:
                if not self._load(segment):
                    break
                continue
            start = max(self._take_offset, segment.offset)
            end = segment.content.find(b"\n", start) + 1
            if not end:
                break
            payload = _checked_payload(bytes(segment.content[start:end]))
            if payload is not None:
                events.append(QueuedEvent(payload, segment, start))
                self._take_offset = end
            elif start == segment.offset:
                log.warning("dropped a damaged event in %s", segment.path)
                segment.offset = end
                segment.count -= 1
                self.dropped += 1
            else:
                break  # the damaged line is dropped when it has become the oldest
        return events

    def rewind(self) -> None:
        """Let `take` begin again with the oldest event."""
        self._take_offset = 0

    def remove(self, event: QueuedEvent, *, is_acknowledged: bool = True) -> None:
        """Remove an event and count it as acknowledged or dropped. Nothing happens unless it is the oldest."""
        segment = event.segment
        if not self._segments or segment is not self._segments[0] or event.offset != segment.offset:
            return
        segment.offset += _CHECKSUM_BYTES + len(event.payload) + 1
        segment.count -= 1
        if is_acknowledged:
            self.acknowledged += 1
        else:
            self.dropped += 1

    def save(self, *, sync: bool) -> None:
        """Store what is acknowledged, and repeat failed writes. With `sync`, make the events survive a power cut."""
        self._write_error = None
        for segment in self._segments:
            self._store(segment, sync=sync and segment.count > 0)
            if self._write_error is not None:
                break
        self._note_unsaved()

    def close(self) -> None:
        """Sync the events that wait. An empty queue leaves no file."""
        while self._segments and not self._segments[0].count:
            self._remove_oldest_segment()
        self.save(sync=True)

    def _note_unsaved(self) -> None:
        count = sum(map(_unsaved_count, self._segments))
        if count == self._noted_unsaved:
            return
        note = self._folder / f"{self._noted_unsaved}.unsaved"
        with contextlib.suppress(OSError):
            if count:
                note.touch(0o600)
                note.rename(note.with_stem(str(count)))
            else:
                note.unlink(missing_ok=True)
            self._noted_unsaved = count

    def _open_segments(self) -> None:
        with contextlib.suppress(OSError):  # once the disk is full, it has no room for a folder
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            paths = sorted(self._folder.iterdir())
        except (FileNotFoundError, NotADirectoryError):
            return
        except OSError as error:
            self._read_problem = f"cannot read the events in {self._folder}: {error.strerror}"
            return
        for path in paths:
            if lost := _UNSAVED_NAME.fullmatch(path.name):
                log.warning("a restart has lost %s events that could not be written to %s", lost[1], self._folder)
                self.added += int(lost[1])
                self.dropped += int(lost[1])
                with contextlib.suppress(OSError):
                    path.unlink()
            if (name := _SEGMENT_NAME.fullmatch(path.name)) is None:
                continue
            self._last_number = int(name[1])
            try:
                content = _read_lines(path)
                offset = _first_offset(path, content)
            except OSError as error:
                self._read_problem = f"cannot read the events in {path}: {error.strerror}"
                continue
            except FormatError as error:
                self._read_problem = str(error)
                continue
            size = len(content)
            count = content.count(b"\n", offset)
            self._segments.append(_Segment(path, None, size, count, offset, stored_offset=offset, stored_bytes=size))
            self._size += size
            self.added += count

    def _begin_segment(self) -> _Segment:
        self._last_number += 1
        # The random part keeps the files of a worker that is just ending apart from those of its successor.
        path = self._folder / f"{self._last_number:012}-{secrets.token_hex(4)}.events"
        self._growing = _Segment(path, bytearray(_header_line(_HEADER_BYTES)), _HEADER_BYTES)
        self._segments.append(self._growing)
        self._size += _HEADER_BYTES
        return self._growing

    def _load(self, segment: _Segment) -> bool:
        """Read a segment back, or return False to try again later. Events that its file has lost count as dropped."""
        try:
            segment.content = _read_lines(segment.path)
        except OSError as error:
            if error.errno in _PASSING_ERRORS:
                return False
            log.warning("dropped the events in %s: %s", segment.path, error.strerror)
            segment.content = bytearray()
        count = segment.content.count(b"\n", segment.offset)
        self.dropped += max(0, segment.count - count)
        self.added += max(0, count - segment.count)
        segment.count = count
        self._size += len(segment.content) - segment.size
        segment.size = segment.stored_bytes = len(segment.content)
        return True

    def _store(self, segment: _Segment, *, sync: bool = False) -> None:
        """Bring a segment's file up to date, and free its memory unless it is being filled or sent."""
        is_current = segment.stored_bytes == segment.size and segment.stored_offset == segment.offset
        if is_current and (segment.is_synced or not sync):
            return
        try:
            self._write(segment, sync)
        except OSError as error:
            self._write_error = error
            return
        if segment is not self._growing and segment is not self._segments[0]:
            segment.content = None

    def _write(self, segment: _Segment, sync: bool) -> None:
        if not segment.stored_bytes:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            descriptor = os.open(segment.path, os.O_WRONLY | (0 if segment.stored_bytes else os.O_CREAT), 0o600)
        except FileNotFoundError:
            if not segment.stored_bytes:
                raise
            if segment.content is not None:  # somebody has deleted the file, so it is written anew
                segment.stored_bytes = 0
                segment.stored_offset = 0
                self._write(segment, sync)
            return
        try:
            while segment.content is not None and segment.stored_bytes < segment.size:
                segment.is_synced = False
                unwritten = segment.content[segment.stored_bytes :]
                segment.stored_bytes += os.pwrite(descriptor, unwritten, segment.stored_bytes)
            if segment.stored_offset != segment.offset:
                os.pwrite(descriptor, _header_line(segment.offset), 0)
                segment.stored_offset = segment.offset
            if sync and not segment.is_synced:
                os.fsync(descriptor)
                sync_folder(self._folder)
                segment.is_synced = True
        finally:
            os.close(descriptor)

    def _remove_oldest_segment(self) -> None:
        segment = self._segments.popleft()
        if segment is self._growing:
            self._growing = None
        self._size -= segment.size
        self.dropped += segment.count
        self._take_offset = 0
        with contextlib.suppress(OSError):  # its events are then repeated after a restart
            segment.path.unlink()


def _unsaved_count(segment: _Segment) -> int:
    """Return how many waiting events have not begun in the file. A torn one is counted when it is read."""
    if segment.content is None or segment.stored_bytes == segment.size:
        return 0
    if segment.stored_bytes <= segment.offset:
        return segment.count
    return segment.content.count(b"\n", segment.stored_bytes - 1) - 1


def _checked_line(payload: bytes) -> bytes:
    return b"%08x %b\n" % (zlib.crc32(payload), payload)


def _checked_payload(line: bytes) -> bytes | None:
    """Return the JSON of a line, or None if the line is damaged."""
    payload = line[_CHECKSUM_BYTES:-1]
    return payload if payload and line == _checked_line(payload) else None


def _header_line(offset: int) -> bytes:
    header = msgspec.json.encode(_Header(QUEUE_FORMAT, offset))
    return _checked_line(header.ljust(_HEADER_BYTES - _CHECKSUM_BYTES - 1))


def _read_lines(path: Path) -> bytearray:
    """Return a file's content, in which a torn last line is ended, so that it counts as a damaged event."""
    content = bytearray(path.read_bytes())
    if not content.endswith(b"\n"):
        content += b"\n"
    return content


def _first_offset(path: Path, content: bytearray) -> int:
    """Return where a segment's unacknowledged events begin. If its header is damaged, all of them are sent again.

    Raises:
        FormatError: A later release wrote the file.
    """
    payload = _checked_payload(bytes(content[: content.find(b"\n") + 1]))
    try:
        header = msgspec.json.decode(payload or b"", type=_Header)
    except msgspec.MsgspecError:
        return _HEADER_BYTES
    check_format(f"the file of events {path}", header.format, QUEUE_FORMAT)
    return header.offset if isinstance(header.offset, int) else _HEADER_BYTES
