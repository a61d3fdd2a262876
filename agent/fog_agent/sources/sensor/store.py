"""Decides when a sensor's windows are written to disk, and whether the clock can tell their age (ADR 107)."""

from __future__ import annotations

import threading
import zlib
from collections.abc import Collection
from math import ceil, inf
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

import msgspec
from msgspec import Struct

from fog_agent.shared.hardware_probes import machine_id
from fog_agent.sources.sensor.snapshot import SensorSnapshot
from fog_agent.sources.sensor.state import SensorState
from fog_agent.sources.sensor.times import NODE_JUMP_S
from fog_agent.sources.source_file import SourceFile

BYTES_PER_S: Final = 1000
"""What all sensors of a process may write together. The more they have to save, the less often they do."""
BLOCK_BYTES: Final = 4096
JOURNAL_BYTES: Final = 16_000
"""About what the file system adds. Sensors save at the same instants, and so share it."""
SAVES_PER_WINDOW: Final = 8
CLOCK_WAIT_S: Final = 120.0
"""How long after a reboot the stored windows wait for the clock to be set."""
MAX_CLOCK_ERROR_S: Final = 5.0

_sizes_lock = threading.Lock()
_sizes: WeakKeyDictionary[SensorStore, int] = WeakKeyDictionary()


class _Stored(Struct, frozen=True):
    boot_id: str
    booted_at: float
    """The wall time at which the monotonic clock was 0."""
    sensor: SensorSnapshot


class SensorStore:
    """`now` is monotonic, and `wall_time` the same moment. `root` has /proc, /run and /sys."""

    def __init__(self, file: SourceFile, has_timestamps: bool, root: Path = Path("/")) -> None:
        self._file = file
        self._has_timestamps = has_timestamps
        self._root = root
        self._boot_id = machine_id(root)
        self._stored = _decode(file.read())
        self._began_at: float | None = None
        self._saved_messages = 0
        self._save_at = inf
        self._expires_at = inf

    def step(self, state: SensorState, now: float, wall_time: float) -> None:
        """Do what is due. Call it once the state has its model, and before each batch of messages."""
        if self._began_at is None:
            self._began_at = now
            self._set_size(BLOCK_BYTES)
            self._save_at = _next_save(now, 0.0)
            self._expires_at = now + CLOCK_WAIT_S
        if self._stored is not None:
            self._resume(self._stored, state, now, wall_time)
        elif now >= self._expires_at or (now >= self._save_at and state.messages != self._saved_messages):
            self._save(state, now, wall_time)

    def forget(self, machines: Collection[str]) -> None:
        on_disk = _decode(self._file.read())
        for stored in filter(None, (self._stored, on_disk)):
            for name in machines:
                stored.sensor.machines.pop(name, None)
        if on_disk is not None:
            self._write(on_disk)

    def close(self, state: SensorState, now: float, wall_time: float) -> None:
        if self._began_at is not None and state.messages:
            self._save(state, now, wall_time)
        self._set_size(0)

    def _resume(self, stored: _Stored, state: SensorState, now: float, wall_time: float) -> None:
        """A board without a battery boots with the time at which it went down, so that any gap looks short."""
        assert self._began_at is not None
        if self._has_timestamps:
            is_timed = True
        elif self._boot_id and stored.boot_id == self._boot_id:
            is_timed = abs(wall_time - now - stored.booted_at) <= NODE_JUMP_S
        else:
            is_timed = _is_clock_set(wall_time, self._root)
            if not is_timed and now < self._began_at + CLOCK_WAIT_S:
                return
        self._stored = None
        if is_timed:
            state.resume(stored.sensor, now, wall_time)

    def _save(self, state: SensorState, now: float, wall_time: float) -> None:
        snapshot = state.snapshot(now, wall_time)
        self._saved_messages = state.messages
        if snapshot is None or not snapshot.machines:
            self._file.remove()
            self._set_size(0)
            self._save_at, self._expires_at = _next_save(now, 0.0), inf
            return
        self._write(_Stored(self._boot_id, wall_time - now, snapshot))
        self._save_at = _next_save(now, min(each.window_s for each in snapshot.machines.values()))
        self._expires_at = max(self._save_at, now + max(each.lifetime_s for each in snapshot.machines.values()))

    def _write(self, stored: _Stored) -> None:
        content = msgspec.msgpack.encode(stored)
        self._file.write(_checksum(content) + content)
        self._set_size(BLOCK_BYTES * ceil(len(content) / BLOCK_BYTES))

    def _set_size(self, size: int) -> None:
        with _sizes_lock:
            _sizes[self] = size


def _next_save(now: float, window_s: float) -> float:
    with _sizes_lock:
        total = JOURNAL_BYTES + max(BLOCK_BYTES, sum(_sizes.values()))
    pause_s = max(total / BYTES_PER_S, window_s / SAVES_PER_WINDOW)
    return (round(now / pause_s) + 1) * pause_s


def _checksum(content: bytes) -> bytes:
    return zlib.crc32(content).to_bytes(4, "little")


def _decode(stored: bytes | None) -> _Stored | None:
    if stored is None or stored[:4] != _checksum(stored[4:]):
        return None
    try:
        return msgspec.msgpack.decode(stored[4:], type=_Stored)
    except msgspec.MsgspecError:
        return None


def _is_clock_set(wall_time: float, root: Path) -> bool:
    """Whether systemd has had the time from a server since the boot, or a hardware clock agrees."""
    try:
        if (root / "run/systemd/timesync/synchronized").exists():
            return True
        return abs(int((root / "sys/class/rtc/rtc0/since_epoch").read_text()) - wall_time) <= MAX_CLOCK_ERROR_S
    except (OSError, ValueError):
        return False
