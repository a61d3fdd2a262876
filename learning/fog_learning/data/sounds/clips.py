"""Present recordings as rows of one length, which are decoded when a batch needs them.

A row, or clip, is one example of shape (1, samples). A long recording gives several, one after the other.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

import numpy as np

from fog_common.disclosure import as_problem
from fog_common.wire.data.media import SoundInput
from fog_learning.array_type import Array
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.class_folders import broken_file_notes, format_file_count
from fog_learning.data.sound import BadSound, Recording, clip_starts, decode_clip, read_header

log = logging.getLogger(__name__)

WHOLE_SHARE: Final = 0.995
"""A clip that is filled this far counts as whole. With 1 % of silence, a clean hum is already an anomaly."""


class ClipReader:
    """A `RowReader` of the clips of all readable `files`, in their order. `folder` is the root of the files.

    Raises:
        DataError: No file can be read.
    """

    augments = False

    def __init__(self, folder: Path, files: Sequence[Path], sound: SoundInput, options: LoadOptions) -> None:
        self.row_shape: tuple[int, ...] = (1, sound.length)
        self.dtype: np.dtype[Any] = np.dtype(np.float32)
        self._folder = folder
        self._sound = sound
        # Differential privacy protects one row, so a recording must not become several.
        self._is_private = options.private
        self._broken: dict[Path, str] = {}
        self._headers: dict[Path, Recording] = {}
        for file in files:
            try:
                self._headers[file] = self._check_file(file, options.read_mode == "headers")
            except BadSound as error:
                self._broken[file] = str(error)
        if not self._headers:
            raise DataError(
                f"{folder}: none of its recordings can be read; {files[0].name} {self._broken[files[0]]}",
                "none of its recordings can be read; they must be WAV, FLAC or Ogg files",
            )
        self._files = [*self._headers]
        self.clip_counts = {file: len(self._starts(header)) for file, header in self._headers.items()}
        """The number of rows that each readable file gives."""
        self._first_rows = np.cumsum([0, *self.clip_counts.values()])

    @property
    def min_length(self) -> int:
        """The fewest samples that the model can answer. It learns to ignore silence only if a tenth of its clips have it."""
        length = self._sound.length
        shares = [header.seconds * self._sound.rate / length for header in self._headers.values()]
        short_count = 0 if self._is_private else sum(share < WHOLE_SHARE for share in shares)  # no row may decide it
        has_learned_silence = 10 * short_count >= self._first_rows[-1]
        # Whole tenths do not tell the length of a recording.
        return max(1, int(length * (int(10 * min(shares)) / 10 if has_learned_silence else WHOLE_SHARE)))

    @property
    def notes(self) -> list[str]:
        """Notes for the user on broken files, and on what the model does not hear as it was recorded."""
        rate = self._sound.rate
        seconds = self._sound.length / rate
        headers = self._headers.items()
        longer = [file for file, header in headers if len(clip_starts(header, self._sound)) > 1]
        shorter = [file for file, header in headers if header.seconds < 0.5 * seconds]
        rates = sorted({header.rate for header in self._headers.values()})
        how_to_change = f"model.input_shape: [1, {rate} x SECONDS] sets another length"
        notes = []
        if longer and self._is_private:
            notes.append(f"with privacy.dp, only the first {seconds:g} s are used of {self._names(longer)}")
        elif longer:
            notes.append(f"cut into examples of {seconds:g} s: {self._names(longer)}; {how_to_change}")
        if shorter:
            notes.append(f"filled up to {seconds:g} s, mostly with silence: {self._names(shorter)}; {how_to_change}")
        if len(rates) > 1:
            notes.append(
                f"the recordings have {len(rates)} sample rates, from {rates[0]} to {rates[-1]}; "
                "a model may learn to tell the recorders apart, so use the same for all classes"
            )
        if rates[-1] > rate:
            notes.append(f"the recordings are resampled to {rate} samples a second, without sound above {rate // 2} Hz")
        # Their numbers are settings and formats, and no values of the recordings, so they may leave the node.
        return [
            *broken_file_notes(self._folder, self._broken),
            *(as_problem(f"{self._folder}: {note}") for note in notes),
        ]

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        x = np.empty((len(rows), *self.row_shape), self.dtype)
        file_numbers = np.searchsorted(self._first_rows, rows, side="right") - 1
        clips = rows - self._first_rows[file_numbers]
        for index, (file_number, clip) in enumerate(zip(file_numbers.tolist(), clips.tolist(), strict=True)):
            samples = self._read_clip(self._files[file_number], clip)
            x[index, 0] = self._substitute_clip(file_number, clip) if samples is None else samples
        return x

    def _names(self, files: list[Path]) -> str:
        return format_file_count([file.relative_to(self._folder) for file in files])

    def _check_file(self, file: Path, headers_only: bool) -> Recording:
        """Return the file's header. Integer samples are always valid, while floats must be decoded to be checked."""
        with _open_sound(file) as content:
            header = read_header(content)
            if header.is_float and not headers_only:
                for start in self._starts(header).tolist():
                    decode_clip(content, header, self._sound, start)
        return header

    def _starts(self, header: Recording) -> Array:
        return clip_starts(header, self._sound)[: 1 if self._is_private else None]

    def _read_clip(self, file: Path, clip: int) -> Array | None:
        """Return a clip's samples, or None if its file has vanished or broken since the job began."""
        if file in self._broken:
            return None
        header = self._headers[file]
        try:
            with _open_sound(file) as content:
                # A recorder may append to a file, or replace it with one of another format.
                current = read_header(content)._replace(frames=header.frames)
                if (current.rate, current.channels) != (header.rate, header.channels):
                    raise BadSound("has changed its format since it was first read")
                return decode_clip(content, current, self._sound, int(self._starts(header)[clip]))
        except BadSound as error:
            self._broken[file] = str(error)
            log.warning("another recording of its folder stands in for %s, which %s", file, error)
            return None

    def _substitute_clip(self, file_number: int, clip: int) -> Array:
        """Replace a clip of a broken file by one of the nearest file in its folder, which has the same label."""
        file = self._files[file_number]
        numbers_in_folder = (number for number, other in enumerate(self._files) if other.parent == file.parent)
        for number in sorted(numbers_in_folder, key=lambda number: abs(number - file_number)):
            other = self._files[number]
            if (samples := self._read_clip(other, clip % self.clip_counts[other])) is not None:
                return samples
        raise DataError(
            f"{file} {self._broken[file]}, and no other recording of its folder is left; "
            "keep the files in place while a job runs",
            "all recordings of a folder have gone or are damaged; keep the files in place while a job runs",
        )


@contextmanager
def _open_sound(file: Path) -> Iterator[BinaryIO]:
    """Open a file, and raise `BadSound` if it cannot be read."""
    try:
        if file.exists() and not file.is_file():  # opening a pipe would wait for ever
            raise BadSound("is not a regular file")
        with file.open("rb") as content:
            yield content
    except OSError as error:
        raise BadSound(f"cannot be read: {error.strerror}") from None
