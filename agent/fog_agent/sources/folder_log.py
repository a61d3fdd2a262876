"""Remembers which photos of a folder need no answer, so that a restart finds those that came meanwhile (ADR 107).

The file is a list of stamps, and grows by one with each photo. It has no names and no pictures.
"""

from __future__ import annotations

import threading
from array import array
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final

from fog_agent.sources.source_file import SourceFile

MIN_COMPACTED_STAMPS: Final = 10_000


class FolderLog:
    """Any thread may call `add` and `close`, and one the rest."""

    def __init__(self, file: SourceFile) -> None:
        self._file = file
        self._lock = threading.Lock()
        self._known: array[int] | None = None
        """The stamps from before the restart, until the folder has shown photos. A share may be mounted late."""
        self._written_at_ns = 0
        self._room = 0
        self._is_closed = False
        if (content := file.read()) is not None:
            with suppress(OSError):
                self._written_at_ns = file.path.stat().st_ctime_ns
                self._known = array("q", content[: len(content) // 8 * 8])
                self._room = MIN_COMPACTED_STAMPS - len(self._known)
        self._exists = self._known is not None

    @property
    def is_full(self) -> bool:
        return self._room <= 0

    def missed(self, photos: Mapping[str, tuple[int | None, int]]) -> list[str]:
        """Take the stamp and the time in ns of each photo that a folder shows at first, and return the new ones."""
        if self._known is None or not photos:
            return []
        known, self._known = set(self._known), None
        if known.isdisjoint(stamp for stamp, _ in photos.values()):  # some file systems renumber with each mount
            return [path for path, (_, at_ns) in photos.items() if at_ns > self._written_at_ns]
        return [path for path, (stamp, _) in photos.items() if stamp not in known]

    def add(self, stamp: int) -> None:
        with self._lock:
            if not self._is_closed:
                self._file.append(array("q", [stamp]).tobytes())
                self._room -= 1
                if self._known is not None:
                    self._known.append(stamp)

    def replace(self, stamps: Callable[[], Iterable[int]], is_empty: bool) -> None:
        """Begin the file anew. An empty folder may be a share that is not mounted, so it does not make it forget."""
        with self._lock:
            if not self._is_closed and not (is_empty and self._exists):
                self._known, self._exists = None, True
                kept = array("q", stamps())
                self._file.write(kept.tobytes())
                self._room = max(MIN_COMPACTED_STAMPS, len(kept))

    def close(self) -> None:
        """Leave the file to the next reader, even if a poll is still under way."""
        with self._lock:
            self._is_closed = True
