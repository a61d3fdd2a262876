"""Logs to standard error, one line per record, with a timestamp unless systemd's journal adds its own.

A message may quote text from another node, so it is escaped and can neither forge a line nor control a terminal.
Tracebacks are indented, and a repeated one is shortened.
"""

from __future__ import annotations

import logging
import os
import re
import sys
import traceback
from pathlib import Path
from typing import Final, TextIO

from fog_common.system.log_throttle import LogThrottle
from fog_common.wire.text import printable

TIMESTAMP_FORMAT: Final = "%(asctime)s "
"""Gives the local time in the form 2026-03-01 12:00:00,123."""
TAIL_BYTES: Final = 4096
"""How much of the end of a log `last_lines` reads."""
MAX_TRACEBACK_LINES: Final = 40
"""A longer traceback is cut down to its first and last lines."""
_TIMESTAMP_PREFIX: Final = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} ")


def log_to_stderr(level: str, name: str, stream: TextIO | None = None) -> None:
    """Log records of `level` and above to `stream`, which defaults to standard error.

    `name` identifies the process in every line, as in 'agent pi-1'.
    """
    logging.basicConfig(level=level, handlers=[line_handler(name, stream or sys.stderr)], force=True)


def line_handler(name: str, stream: TextIO) -> logging.Handler:
    timestamp = "" if is_systemd_journal(stream) else TIMESTAMP_FORMAT
    handler = logging.StreamHandler(stream)
    handler.setFormatter(SafeLineFormatter(f"{timestamp}%(levelname)s {name.replace('%', '%%')}: %(message)s"))
    return handler


class SafeLineFormatter(logging.Formatter):
    """Formats each message as one printable line.

    The traceback of an error is shown at its 1st, 2nd, 4th, 8th … occurrence. Otherwise only its last line is shown.
    """

    def __init__(self, format: str) -> None:
        super().__init__(format)
        self._traceback_throttle = LogThrottle()

    def format(self, record: logging.LogRecord) -> str:
        record.message = printable(record.getMessage())
        if self.usesTime():
            record.asctime = self.formatTime(record, self.datefmt)
        text = self.formatMessage(record)
        error = record.exc_info[1] if record.exc_info else None
        if error is None:
            return text
        line_numbers = [record.lineno, *(number for _, number in traceback.walk_tb(error.__traceback__))]
        count, show_traceback = self._traceback_throttle.add(record.pathname, line_numbers[-1], type(error).__name__)
        lines = "".join(traceback.format_exception(error)).splitlines()
        if not show_traceback:
            return f"{text}: {printable(lines[-1], 300)} ({count} times so far)"
        if len(lines) > MAX_TRACEBACK_LINES:
            half = MAX_TRACEBACK_LINES // 2
            lines = [*lines[:half], f"… {len(lines) - MAX_TRACEBACK_LINES} lines left out …", *lines[-half:]]
        return "\n".join([text, *(f"  {printable(line, 300)}" for line in lines)])


def is_systemd_journal(stream: TextIO) -> bool:
    """Whether systemd has connected this stream to its journal.

    $JOURNAL_STREAM names the device and inode of that stream. They have to be compared, because a child inherits the
    variable but may write to a file of its own.
    """
    try:
        status = os.fstat(stream.fileno())
    except (OSError, ValueError):
        return False
    return os.environ.get("JOURNAL_STREAM", "") == f"{status.st_dev}:{status.st_ino}"


def with_timestamp(line: str) -> str:
    """Prefix the line with the current time, unless it already has a timestamp."""
    if _TIMESTAMP_PREFIX.match(line):
        return line
    timestamp = logging.Formatter().formatTime(logging.makeLogRecord({}))
    return f"{timestamp} {line}"


def without_timestamp(line: str) -> str:
    """Remove the timestamp from a log line."""
    return _TIMESTAMP_PREFIX.sub("", line)


def last_lines(path: Path, max_lines: int) -> str:
    """Return up to `max_lines` of a log's last non-empty lines as 'one | two', without timestamps.

    The result is empty if there are none.
    """
    try:
        with open(path, "rb") as file:
            size_bytes = file.seek(0, os.SEEK_END)
            file.seek(max(0, size_bytes - TAIL_BYTES))
            tail = file.read().decode(errors="replace")
    except OSError:
        return ""
    stripped_lines = (without_timestamp(line.strip()) for line in tail.split("\n"))
    lines = [line for line in stripped_lines if line]
    return " | ".join(printable(line, 300) for line in lines[-max_lines:])
