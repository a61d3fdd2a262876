"""The child process that carries out one recording: `python -m fog_agent.daemon.recording.recorder`.

It reads a `RecorderSetup` from standard input, because the source's address may hold a password. It exits when the
recording has ended, and on SIGTERM, after which another recorder can go on with it.
"""

from __future__ import annotations

import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_agent.daemon.recording.store import Recording, RecordingStore
from fog_agent.daemon.recording.writers import MAX_NAME_CHARS, NoRoom, PhotoWriter, TableWriter
from fog_agent.shared.record_policy import DISK_RESERVE_BYTES
from fog_agent.shared.source_config import SiteBroker, SourceConfig
from fog_agent.sources.base import Photo, Reading, Source
from fog_common.errors import ConfigError
from fog_common.wire.data.recordings import ENDS_EARLY
from fog_common.wire.serving.sources import MAX_MACHINES
from fog_common.wire.text import duration_words
from fog_common.wire.types import MAX_ITEMS

SAVE_INTERVAL_S: Final = 5.0
"""A power cut loses at most this much of a recording."""
READ_TIMEOUT_S: Final = 0.25
NO_NUMBERS: Final = "the sensor has sent no numbers; `fog-agent check` on the node shows a reading"
_LOSSES: Final = (
    *("broken_json", "unreadable", "too_large", "too_many_names", "name_collision", "missing_field", "bad_time"),
    *("bad_quality", "damaged_file", "unreadable_file"),
)
"""The faults with which something is missing from a recording."""


class RecorderSetup(Struct, frozen=True):
    """What the daemon tells a recorder."""

    state_dir: str
    recording: Recording
    source: SourceConfig
    brokers: dict[str, SiteBroker]
    max_mb: float


def room_for_recordings(store: RecordingStore, max_mb: float) -> tuple[int, str]:
    """Return how many more bytes the node's recordings may take, and what to say when those are used up."""
    left_of_limit = int(max_mb * 1e6) - sum(recording.size_bytes for recording in store.recordings())
    left_of_disk = shutil.disk_usage(store.folder.parent).free - DISK_RESERVE_BYTES
    if left_of_disk < left_of_limit:
        return left_of_disk, f"only {DISK_RESERVE_BYTES / 1e6:g} MB of the node's disk are free; free some space there"
    return left_of_limit, f"the node's recordings fill {max_mb:g} MB; delete one, or raise policy.record.max_mb"


class Recorder:
    """Copies what a started source delivers to disk, and keeps the recording's JSON file up to date."""

    def __init__(self, setup: RecorderSetup, source: Source, clock: Callable[[], float] = time.monotonic) -> None:
        self._store = RecordingStore(Path(setup.state_dir))
        self._recording = setup.recording
        self._max_mb = setup.max_mb
        self._spreads_photos = setup.source.traits.is_video and not setup.source.parts
        self._awaits_parts = setup.source.parts
        self._source = source
        self._clock = clock
        self._ends_at = clock() + setup.recording.duration_s - setup.recording.elapsed_s
        self._outage_s = setup.recording.outage_s
        self._outage_reason = setup.recording.outage_reason
        self._photo_problem = ""
        self._first_save: Recording | None = None
        self._dropped_before = setup.recording.dropped

    def run(self, should_exit: Callable[[], bool]) -> None:
        """Record until the time is up, the room is used up, the disk fails, or `should_exit` says so."""
        try:
            with closing(self._open_writer()) as writer:
                while not (self._recording.ended or should_exit()):
                    self._record_until_next_save(writer, should_exit)
        except OSError as error:
            reason = f"the node cannot write to its disk: {error.strerror}"
            self._store.save(replace(self._recording, ended=True, reason=reason))

    def _open_writer(self) -> TableWriter | PhotoWriter:
        folder = self._store.work_folder(self._recording)
        folder.mkdir(exist_ok=True)
        if self._recording.kind == "sensor":
            return TableWriter(folder, self._recording)
        return PhotoWriter(folder, self._recording, self._spreads_photos)

    def _record_until_next_save(self, writer: TableWriter | PhotoWriter, should_exit: Callable[[], bool]) -> None:
        room_bytes, full_reason = room_for_recordings(self._store, self._max_mb)
        max_size = writer.size_bytes + room_bytes
        # Other recorders share the limit, and see only what is saved.
        save_at_size = writer.size_bytes + self._max_mb * 1e6 / 100
        save_at = min(self._clock() + SAVE_INTERVAL_S, self._ends_at)
        is_full = False
        try:
            while self._clock() < save_at and writer.size_bytes < save_at_size and not should_exit():
                for item in self._read():
                    writer.add(item, max_size - writer.size_bytes, self._ends_at - self._clock())
        except NoRoom:
            is_full = True
        left_s = max(0.0, self._ends_at - self._clock())
        recording = replace(writer.sync(self._recording), elapsed_s=self._recording.duration_s - left_s)
        recording = self._with_losses(recording, writer.surplus_readings if isinstance(writer, TableWriter) else 0)
        if is_full:
            recording = replace(recording, ended=True, reason=full_reason)
        elif left_s:
            shortage = self._shortage(recording, max_size, is_disk="max_mb" not in full_reason)
            recording = replace(recording, reason=self._source.health().problem or shortage)
        else:
            recording = replace(recording, ended=True, reason="" if recording.count else self._why_empty(recording))
        self._store.save(recording)
        self._recording = recording

    def _shortage(self, recording: Recording, max_size: int, is_disk: bool) -> str:
        """Say so if the room will end the recording early at its rate so far. A video's frames are spread to fit."""
        # Counted from the first saved data, since a slow sensor's one message in the first seconds is no rate.
        if self._first_save is None and recording.count:
            self._first_save = recording
        if self._spreads_photos or (first := self._first_save) is None or recording.elapsed_s <= first.elapsed_s:
            return ""
        rate = (recording.size_bytes - first.size_bytes) / (recording.elapsed_s - first.elapsed_s)
        needed = recording.size_bytes + rate * (recording.duration_s - recording.elapsed_s)
        if not rate or needed <= max_size:
            return ""
        lasts_s = recording.elapsed_s + (max_size - recording.size_bytes) / rate
        remedy = (
            "free that on the node's disk" if is_disk else "raise policy.record.max_mb by that, or delete a recording"
        )
        lacking_mb = float(f"{1.1 * (needed - max_size) / 1e6:.2g}")
        return f"{ENDS_EARLY}, after about {duration_words(lasts_s)}, because it lacks {lacking_mb:g} MB; {remedy}"

    def _read(self) -> Sequence[Reading | Photo]:
        """Read the source, and count the time as an outage unless it is live and sees something."""
        started_at = self._clock()
        items = self._source.read(READ_TIMEOUT_S)
        if items and isinstance(items[-1], Photo):
            self._photo_problem = items[-1].problem
        health = self._source.health()
        if health.state != "live" or self._photo_problem:
            self._outage_s += self._clock() - started_at
            self._outage_reason = health.problem or self._photo_problem
        return items

    def _with_losses(self, recording: Recording, surplus_readings: int) -> Recording:
        health = self._source.health()
        dropped = self._dropped_before + surplus_readings + sum(health.faults.get(kind, 0) for kind in _LOSSES)
        dropped += 0 if self._spreads_photos else health.dropped  # of a video, few frames are kept anyway
        if dropped > recording.dropped:
            reason = health.last_fault or "they came faster than they were read"
            if surplus_readings:
                reason = (
                    f"a recording holds up to {MAX_MACHINES} machines, and {MAX_ITEMS} quantities with names of up to "
                    f"{MAX_NAME_CHARS} characters; narrow the filter"
                )
            recording = replace(recording, dropped=dropped, drop_reason=reason)
        return replace(recording, outage_s=min(self._outage_s, recording.elapsed_s), outage_reason=self._outage_reason)

    def _why_empty(self, recording: Recording) -> str:
        if recording.ranges:
            return NO_NUMBERS
        health = self._source.health()
        if self._awaits_parts and health.state == "live":
            return "no part has passed the camera; check the source's `region`"
        return health.problem or health.last_fault or "nothing has arrived; try `fog-agent check` on the node"


def main() -> None:
    from fog_agent.sources.opening import open_source

    exit_requested = threading.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: exit_requested.set())
    setup = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=RecorderSetup)
    try:
        source = open_source(
            setup.recording.source, setup.source, setup.brokers, setup.recording.format == 1, pin_folder=setup.state_dir
        )
    except ConfigError as error:
        RecordingStore(Path(setup.state_dir)).save(replace(setup.recording, ended=True, reason=str(error)))
        return
    with closing(source):
        source.start()
        Recorder(setup, source).run(exit_requested.is_set)


if __name__ == "__main__":
    main()
