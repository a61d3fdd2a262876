"""The recordings in the node's state folder.

    recordings/NAME/1.json    what recording 1 of the data set NAME is, and how far it has come
    recordings/NAME/1/        its table or its photos, while it records
    recordings/NAME/data/     the data set: 1.csv, 2.csv and so on, or CLASS/1-000001.jpg and so on
    recordings/budgets.json   the privacy budget that each recorded source last had

A recording's files move into the data set when it has ended, so no job ever reads a file that is being written. Only
what its JSON file counts is moved. Whatever a power cut has left beyond that, such as a torn line, is dropped.
"""

from __future__ import annotations

import logging
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_agent.shared.state_files import encode_state, read_state
from fog_common.compat.formats import check_format
from fog_common.ids import Id, is_id
from fog_common.privacy.budget import PrivacyBudget
from fog_common.system.durable_files import sync_folder, write_durably
from fog_common.wire.data.recorded_tables import aliases_file
from fog_common.wire.data.recordings import RecordingKind

log = logging.getLogger(__name__)

RECORDING_FORMAT: Final = 2
"""Format 1 names quantities by their position in a message, and has no `steps`. A data set keeps its format as it grows,
so that its recordings have the same quantities.
"""
MIN_JUDGED_S: Final = 600.0
"""A recording that still runs may have waited this long for a slow sensor."""
TABLE_FILE: Final = "table.csv"
UNLABELLED_FOLDER: Final = "unlabelled"
"""The one class of photos that have none, because the reader of images wants a folder for each class."""


class Steps(NamedTuple):
    """How often a quantity has moved from one reading of a machine to its next."""

    rises: int = 0
    falls: int = 0
    resets: int = 0
    """The falls to near zero, which `falls` leaves out."""


class Recording(Struct, frozen=True, kw_only=True):
    """The content of a recording's JSON file. While its recorder runs, only that process writes it."""

    format: int = RECORDING_FORMAT
    name: Id
    number: int
    source: Id
    kind: RecordingKind
    class_name: str = ""
    user: str = ""
    token: str = ""
    """That of the order which started it."""
    duration_s: float
    elapsed_s: float = 0.0
    """The time for which its recorders have run. No wall clock is involved, so the time without power does not count."""
    count: int = 0
    """The photos, or the rows of the table, that are safely on disk."""
    size_bytes: int = 0
    series: int = 0
    """The number of unbroken series in the table. Each machine begins one after a restart, and when time goes back."""
    ranges: dict[str, tuple[float, float] | None] = {}
    """The lowest and the highest value of each quantity, or None if it has had no number."""
    ended: bool = False
    reason: str = ""
    """Why it has ended early or, before its end, what is wrong with the source."""
    published: bool = False
    """Whether it has ended and its files, if it has any, are in the data set."""
    steps: dict[str, Steps] = {}
    machines: dict[str, tuple[int, ...]] = {}
    """The quantities of each machine, by their index in `ranges`. Readings without a machine are under ''."""
    aliases: dict[str, str] = {}
    """See `Reading.aliases`. Each means the quantity that was first seen at its place."""
    outage_s: float = 0.0
    """The part of `elapsed_s` in which the source gave nothing usable."""
    outage_reason: str = ""
    dropped: int = 0
    """The messages or photos that were lost, or could not be used in whole."""
    drop_reason: str = ""
    rows: int = 0
    period_s: float = 0.0
    """See `SensorOutline` for these two."""

    @property
    def key(self) -> tuple[str, int]:
        return self.name, self.number

    @property
    def is_mostly_outage(self) -> bool:
        return self.outage_s > self.elapsed_s / 2 and (self.ended or self.elapsed_s > MIN_JUDGED_S)

    @property
    def has_failed(self) -> bool:
        return self.ended and not self.count

    @property
    def is_in_dataset(self) -> bool:
        return self.published and self.count > 0


class _Header(Struct):
    format: object = None


class RecordingStore:
    """Reads and writes the files. A method that writes raises OSError if the disk refuses."""

    def __init__(self, state_dir: Path) -> None:
        self.folder = state_dir / "recordings"

    def dataset_folder(self, name: str) -> Path:
        return self.folder / name / "data"

    def work_folder(self, recording: Recording) -> Path:
        return self.folder / recording.name / str(recording.number)

    def recordings(self, name: str = "") -> list[Recording]:
        """Return the recordings of one data set or of all, in order.

        Raises:
            FormatError: A newer release has written one of them.
        """
        files = [file for file in self.folder.glob(f"{name or '*'}/*.json") if is_id(file.parent.name)]
        recordings = filter(None, map(_read_recording, files))
        return sorted(recordings, key=lambda recording: recording.key)

    def read(self, name: str, number: int) -> Recording | None:
        return _read_recording(self._file(name, number))

    def next_number(self, name: str) -> int:
        """Return a number that no recording of the data set has, not even one whose JSON file is damaged."""
        stems = [entry.stem for entry in self.folder.glob(f"{name}/*")]
        return 1 + max((int(stem) for stem in stems if stem.isdecimal()), default=0)

    def save(self, recording: Recording) -> None:
        file = self._file(*recording.key)
        if not file.parent.exists():
            file.parent.mkdir(parents=True)
            sync_folder(self.folder)
            sync_folder(self.folder.parent)
        write_durably(file, msgspec.json.encode(recording))

    def publish(self, recording: Recording) -> None:
        """Move the files of an ended recording into its data set. After a crash, a second call does the rest."""
        work_folder = self.work_folder(recording)
        if recording.count:
            target = self._target_folder(recording)
            target.mkdir(parents=True, exist_ok=True)
            if recording.kind == "camera":
                for photo in work_folder.glob("[0-9]*"):
                    if int(photo.stem) <= recording.count:
                        photo.rename(target / f"{recording.number}-{photo.name}")
            elif (table := work_folder / TABLE_FILE).exists():
                with table.open("r+b") as file:
                    file.truncate(min(recording.size_bytes, table.stat().st_size))
                    os.fsync(file.fileno())
                published = target / f"{recording.number}.csv"
                if recording.aliases:
                    write_durably(aliases_file(published), msgspec.json.encode(recording.aliases))
                table.rename(published)
            for folder in (target, target.parent):
                sync_folder(folder)
        shutil.rmtree(work_folder, ignore_errors=True)
        self.save(replace(recording, published=True))

    def delete(self, recording: Recording) -> None:
        """Delete one recording. Its JSON file goes last, so that a crash leaves no data that nothing accounts for."""
        target = self._target_folder(recording)
        for file in (*target.glob(f"{recording.number}-*"), *target.glob(f"{recording.number}.csv")):
            file.unlink()
        aliases_file(target / f"{recording.number}.csv").unlink(missing_ok=True)
        shutil.rmtree(self.work_folder(recording), ignore_errors=True)
        for folder in (target, self.dataset_folder(recording.name)):
            with suppress(OSError):  # it holds other recordings
                folder.rmdir()
        self._file(*recording.key).unlink()
        with suppress(OSError):
            (self.folder / recording.name).rmdir()

    def delete_dataset(self, name: str) -> None:
        for recording in self.recordings(name):
            self.delete(recording)
        shutil.rmtree(self.folder / name, ignore_errors=True)

    def budgets(self) -> dict[str, PrivacyBudget]:
        """Return the privacy budget that each recorded source last had in the configuration."""
        return read_state(self.folder / "budgets.json", dict[str, PrivacyBudget]) or {}

    def keep_budgets(self, budgets: dict[str, PrivacyBudget]) -> None:
        """Store these budgets, so that they outlive their lines in the configuration."""
        stored = self.budgets()
        if stored | budgets != stored:
            self.folder.mkdir(exist_ok=True)
            write_durably(self.folder / "budgets.json", encode_state(stored | budgets))

    def _file(self, name: str, number: int) -> Path:
        return self.folder / name / f"{number}.json"

    def _target_folder(self, recording: Recording) -> Path:
        folder = self.dataset_folder(recording.name)
        return folder / (recording.class_name or UNLABELLED_FOLDER) if recording.kind == "camera" else folder


def _read_recording(file: Path) -> Recording | None:
    try:
        content = file.read_bytes()
        check_format(str(file), msgspec.json.decode(content, type=_Header).format, RECORDING_FORMAT)
        recording = msgspec.json.decode(content, type=Recording)
    except OSError:  # such as a lack of file descriptors, which says nothing about the file
        return None
    except (msgspec.MsgspecError, UnicodeError) as error:
        log.warning("recording unreadable, set aside path=%s error=%s", file, error)
        with suppress(OSError):
            file.rename(file.with_suffix(".damaged"))
        return None
    # A copy of the file or of its folder must not pass for the original.
    return recording if (recording.name, str(recording.number)) == (file.parent.name, file.stem) else None
