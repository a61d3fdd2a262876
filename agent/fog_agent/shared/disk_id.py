"""A random id of the state folder, by which the coordinator notices a new disk under a node's old name."""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final

from fog_agent.shared.state_files import encode_state, read_state
from fog_common.ids import Id
from fog_common.system.durable_files import write_durably

DISK_ID_FILE: Final = "disk.json"


def read_disk_id(state_dir: Path) -> str:
    """Return '' if the folder has none."""
    return read_state(state_dir / DISK_ID_FILE, Id) or ""


def ensure_disk_id(state_dir: Path) -> str:
    """Give the folder an id unless it has one, and return the id to announce.

    That is '' if the disk is full, and once after the file was damaged, because neither makes it another disk.
    """
    if disk_id := read_disk_id(state_dir):
        return disk_id
    path = state_dir / DISK_ID_FILE
    with suppress(OSError):
        write_durably(path, encode_state(f"d{secrets.token_hex(8)}"))
        if not (set_aside := path.with_suffix(".damaged")).exists():
            return read_disk_id(state_dir)
        set_aside.unlink()
    return ""
