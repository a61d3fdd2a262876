"""What a Learner prints: passed on to the worker's log, within a limit for each call."""

from __future__ import annotations

import os
import sys
import threading
import time
from typing import Final

from fog_common.wire.text import printable

MOST_LINES: Final = 200
LONGEST_LINE: Final = 500
"""Characters."""
FLOOD_BYTES: Final = 1_000_000
"""Of one call. Beyond them the pipe is read slowly, so that printing without end does not keep the worker busy."""


class Output:
    """Reads a pipe to its end, on a thread of its own."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._lines = self._bytes = 0
        self.last = ""
        """The newest line."""
        self._thread = threading.Thread(target=self._read, name="learner-output", daemon=True)
        self._thread.start()

    def begin_call(self) -> None:
        self._lines = self._bytes = 0

    def finish(self) -> None:
        """Wait briefly for the last lines of a process that has ended."""
        self._thread.join(1.0)

    def _read(self) -> None:
        rest = b""
        while chunk := os.read(self._fd, 1 << 16):
            *lines, rest = (rest + chunk).split(b"\n")
            rest = rest[-4 * LONGEST_LINE :]
            for line in lines if self._lines <= MOST_LINES else lines[-1:]:
                self._pass_on(line)
            self._bytes += len(chunk)
            if self._bytes > FLOOD_BYTES:
                time.sleep(0.01)
        self._pass_on(rest)
        os.close(self._fd)

    def _pass_on(self, line: bytes) -> None:
        shown = line.rstrip(b"\r").rpartition(b"\r")[2]  # of a progress bar, its last state
        if not (text := printable(shown[: 4 * LONGEST_LINE].decode(errors="replace"), LONGEST_LINE)).strip():
            return
        self.last, self._lines = text, self._lines + 1
        if self._lines <= MOST_LINES:
            sys.stderr.write(f"learner: {text}\n")
        elif self._lines == MOST_LINES + 1:
            sys.stderr.write(f"learner: more than {MOST_LINES} lines in one call; the rest is left out\n")
