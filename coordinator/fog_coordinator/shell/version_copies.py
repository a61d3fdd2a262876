"""Keeps a copy of each model version's record outside the journal, as `NAME.N.json`.

NAME is the model and N the version's number, which together are the key of the record's row in the journal. The copies
lie inside the folder of stored model files, so that no backup has the files without their records.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from fog_common.system.durable_files import write_durably
from fog_coordinator.registry.version_records import VERSION_ROWS
from fog_coordinator.state.effects import JournalRow

log = logging.getLogger(__name__)

_FILENAME_PATTERN: Final = re.compile(r"([a-z0-9][a-z0-9-]{0,31})\.([1-9][0-9]{0,8})\.json")


class VersionCopies:
    """The folder of copies, which follows the journal's writes and deletions."""

    def __init__(self, state_dir: Path) -> None:
        self.folder = state_dir / "files" / "versions"
        self._pending_writes: dict[str, bytes | None] = {}
        """The content still to be written to each file. None means that the file is to be deleted."""
        self._failing = False

    def load(self) -> list[tuple[tuple[str | int, ...], bytes]]:
        """Return the copies as journal rows, ((model, number), body), with an empty body for an unreadable file.

        Raises:
            OSError: The folder cannot be listed.
        """
        paths = sorted(self.folder.iterdir()) if self.folder.is_dir() else []
        return [
            ((match[1], int(match[2])), _read_or_empty(path))
            for path in paths
            if (match := _FILENAME_PATTERN.fullmatch(path.name))
        ]

    def write(self, rows: Iterable[JournalRow]) -> None:
        """Copy the version records among rows that the journal has committed.

        A copy that cannot be written is tried again with the next rows, and after a restart.
        """
        self._pending_writes |= {
            f"{row.key[0]}.{row.key[1]}.json": row.body for row in rows if row.table == VERSION_ROWS
        }
        try:
            for name, body in list(self._pending_writes.items()):
                self.folder.mkdir(parents=True, exist_ok=True)
                if body is None:
                    (self.folder / name).unlink(missing_ok=True)
                else:
                    write_durably(self.folder / name, body)
                del self._pending_writes[name]
        except OSError as error:
            if not self._failing:
                log.error("the copy of a version's record cannot be written, trying again error=%s", error)
        self._failing = bool(self._pending_writes)


def _read_or_empty(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""
