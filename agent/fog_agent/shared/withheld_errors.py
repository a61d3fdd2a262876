"""Keeps the full text of errors that were redacted before they left the node, because they may quote private data.

They are stored in the state folder, and `fog-agent check` shows them. Withheld notes on the data are kept with them.
"""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.wire.clocks import format_utc
from fog_common.wire.data.notes import NOTE_PREFIX
from fog_common.wire.text import printable

FOLDER: Final = "errors"
MAX_JOBS: Final = 10
MAX_PER_JOB: Final = 3
MAX_NOTES_PER_JOB: Final = 100


class WithheldError(Struct, frozen=True):
    job: str
    at: float
    """When the error occurred, in Unix time."""
    error: str

    @property
    def is_note(self) -> bool:
        return self.error.startswith(NOTE_PREFIX)

    @property
    def text(self) -> str:
        return f"job {self.job}, {format_utc(self.at)}: {self.error}"


def record(state_dir: Path, job: str, error: str) -> None:
    """Store an error, keeping only the newest errors of the newest jobs.

    On a full disk the error is lost. Only one process at a time may write for a job.
    """
    folder = state_dir / FOLDER
    new_error = WithheldError(job, time.time(), printable(error))
    with contextlib.suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)
        file = folder / f"{job}.json"
        texts = [*(stored for stored in _read(file) if stored.error != new_error.error), new_error]
        notes = [stored for stored in texts if stored.is_note]
        errors = [stored for stored in texts if not stored.is_note]
        file.write_bytes(msgspec.json.encode([*notes[-MAX_NOTES_PER_JOB:], *errors[-MAX_PER_JOB:]]))
        for old_file in sorted(folder.iterdir(), key=lambda path: path.stat().st_mtime_ns)[:-MAX_JOBS]:
            old_file.unlink()


def read_withheld_errors(state_dir: Path) -> list[WithheldError]:
    """Return the stored errors, newest first. Raises ConfigError if this user may not read them."""
    try:
        found = [stored for file in (state_dir / FOLDER).iterdir() for stored in _read(file)]
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        raise ConfigError(
            f"{state_dir / FOLDER} cannot be read: {error.strerror}; run this as root, or as the agent's user"
        ) from None
    return sorted(found, key=lambda stored: -stored.at)


def _read(file: Path) -> list[WithheldError]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=list[WithheldError])
    except (FileNotFoundError, msgspec.MsgspecError):  # a power cut may have torn it
        return []
