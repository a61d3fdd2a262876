"""Stores a node's byte counts and daily usage, so that its limits hold across restarts of its agent.

The file also holds the kernel's boot id, from which the agent can tell a reboot from a restart of its own.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import Struct

from fog_agent.shared.state_files import encode_state, read_state
from fog_agent.shared.traffic_budget import DayUsage, Traffic
from fog_common.system.durable_files import write_durably

FILE_NAME: Final = "traffic.json"
MAX_UNSAVED_BYTES: Final = 256 * 1024
"""How much traffic may accumulate before the count is written, and so be lost in a power cut. An idle node reaches it
about once an hour, which does not wear out an SD card.
"""
MIN_SAVE_INTERVAL_S: Final = 60.0
BOOT_ID_PATH: Final = Path("/proc/sys/kernel/random/boot_id")


class _StoredTraffic(Struct, frozen=True):
    traffic: Traffic = Traffic()
    boot_id: str = ""
    stopped: bool = False
    """Whether the agent shut down cleanly."""
    usage: DayUsage = DayUsage()


class TrafficFile:
    """The stored traffic counts.

    The constructor reads the file, and raises FormatError if a newer version wrote it. A failed write is retried later.
    """

    def __init__(self, folder: Path, boot_id_path: Path = BOOT_ID_PATH) -> None:
        self._path = folder / FILE_NAME
        self._boot_id = ""
        with suppress(OSError):
            self._boot_id = boot_id_path.read_text().strip()
        stored = read_state(self._path, _StoredTraffic)
        self.traffic = stored.traffic if stored else Traffic()
        """The counts that are currently in the file."""
        self.usage = stored.usage if stored else DayUsage()
        """The usage of `policy.day`, which is written along with the counts."""
        self.absence_reason = _absence_reason(stored, self._boot_id) if stored else ""
        """Why the node was offline before this process started. It is empty at the very first start."""
        self._last_save_attempt_at: float | None = None

    def save_if_due(self, now: float, traffic: Traffic) -> None:
        """Write at the first call, and then only if enough has changed."""
        unsaved_bytes = abs(traffic.month_bytes - self.traffic.month_bytes)  # the count drops in a new month
        changed = unsaved_bytes >= MAX_UNSAVED_BYTES or traffic.day != self.traffic.day
        if self._last_save_attempt_at is None or (changed and now - self._last_save_attempt_at >= MIN_SAVE_INTERVAL_S):
            self._last_save_attempt_at = now
            self.save(traffic)

    def save(self, traffic: Traffic, clean_shutdown: bool = False) -> None:
        with suppress(OSError):  # the agent warns of a full disk
            write_durably(self._path, encode_state(_StoredTraffic(traffic, self._boot_id, clean_shutdown, self.usage)))
            self.traffic = traffic


def _absence_reason(stored: _StoredTraffic, boot_id: str) -> str:
    if stored.boot_id != boot_id:
        return "the machine rebooted" if stored.stopped else "the machine rebooted after a power cut or a crash"
    return "its agent restarted" if stored.stopped else "its agent restarted after it was killed or had crashed"
