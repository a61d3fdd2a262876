"""Decode one WAV, FLAC or Ogg file with libsndfile, and fit it to a model's input.

The audio is mixed to mono, resampled to the model's rate, and divided into clips of the model's length. A frame is
one sample of every channel.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from io import SEEK_END, BytesIO
from math import ceil, gcd
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from fog_common.system.headroom import memory_shortage
from fog_common.wire.data.media import MAX_SAMPLE_COUNT, MAX_SAMPLE_RATE, SoundInput
from fog_learning.array_type import Array
from fog_learning.data.errors import DataError

if TYPE_CHECKING:
    from soundfile import SoundFile


SOUND_SUFFIXES: Final = (
    ".wav",
    ".wave",
    ".flac",
    ".ogg",
    ".oga",
    ".opus",
    ".mp3",
    ".m4a",
    ".aac",
    ".webm",
    ".aif",
    ".aiff",
)
"""Those from MP3 on cannot be read, and are listed so that they get an error that says so."""
MAX_DECOMPRESSED_VALUES: Final = 8 * MAX_SAMPLE_COUNT
"""The most samples of all channels in a FLAC or Ogg file for one answer. A small file can hold hours of silence."""
MAX_RATE_RATIO: Final = 64
"""The maximum ratio of a file's sample rate to the model's. The low-pass filter grows with it."""
UNKNOWN_SIZE: Final = 0x7FFF0000
"""A recorder that writes to a pipe cannot fill in the size afterwards, and leaves either 0 or at least this value."""
MAX_PEAK: Final = 16.0
"""The largest accepted float sample. Samples normally lie in -1..1, but may overshoot where they would clip."""
ZERO_CROSSINGS, ROLLOFF, KAISER_BETA = 32, 0.94, 9.0
"""The parameters of the resampling filter, a Kaiser-windowed sinc. It is flat up to 85 % of the lower Nyquist
frequency, and damps by 80 dB from 103 %.
"""
MAX_PHASES: Final = 1024
"""The maximum number of positions between two samples for which the filter is computed. Common pairs of rates need
fewer, and others use the nearest position.
"""
BLOCK_VALUES: Final = 1 << 18
"""The number of samples that are mixed, or of filter weights that are applied, at a time. It bounds the memory."""

_READABLE: Final = re.compile(rb"(RIFF|RF64)....WAVE|fLaC|OggS", re.DOTALL)
"""libsndfile has parsers for many more formats, which a request to a node shall not reach."""
_SUBTYPES: Final = ("PCM", "FLOAT", "DOUBLE", "VORBIS", "OPUS")
_CONVERT_HINT: Final = "convert it, as with `ffmpeg -i FILE out.wav`"


class BadSound(DataError):
    """A recording cannot be used. The message is meant to follow the recording's name, and quotes no samples."""


class Recording(NamedTuple):
    """The validated header of a file."""

    rate: int
    channels: int
    frames: int
    is_float: bool
    is_compressed: bool
    mended_header: bytes
    """What libsndfile is shown in place of the file's first bytes, or nothing."""

    @property
    def seconds(self) -> float:
        return self.frames / self.rate


def decode_sound(content: bytes, sound_input: SoundInput) -> Array:
    """Decode a whole file to mono at the model's sample rate.

    Returns:
        Float32 samples in -1..1, of shape (clips, `sound_input.length`). A short recording is padded with silence.

    Raises:
        BadSound: The file is unusable, too long or too short.
    """
    file = BytesIO(content)
    recording = read_recording(file, sound_input)
    max_s = MAX_SAMPLE_COUNT / sound_input.rate
    if recording.is_compressed:
        max_s = min(max_s, MAX_DECOMPRESSED_VALUES / (recording.rate * recording.channels))
    if len(_clip_range(recording, sound_input)) > max(1, max_s * sound_input.rate / sound_input.length):
        raise BadSound(f"is too long for one answer; divide it into parts of {max(1, int(max_s / 2))} s")
    starts = clip_starts(recording, sound_input).tolist()
    return np.stack([decode_clip(file, recording, sound_input, start) for start in starts])


def read_recording(file: BinaryIO, sound_input: SoundInput) -> Recording:
    """Return the header of a file that a model is to answer. Raise BadSound if it is unusable or too short."""
    recording = read_header(file)
    if sound_input.min_length and recording.seconds < sound_input.min_length / sound_input.rate:
        needed_s = sound_input.length / sound_input.rate
        raise BadSound(f"is too short: the model takes {needed_s:g} s; record that long, or train on shorter examples")
    return recording


def clip_starts(recording: Recording, sound_input: SoundInput) -> Array:
    """Return the first frame of each clip. The last may overlap the one before, so that it needs no added silence."""
    starts = _clip_range(recording, sound_input)
    return np.array(starts).clip(0, max(0, recording.frames - starts.step))


def _clip_range(recording: Recording, sound_input: SoundInput) -> range:
    clip_frames = max(1, sound_input.length * recording.rate // sound_input.rate)
    # A recorder that stops a moment late makes no further clip.
    return range(0, max(1, recording.frames - 1 - clip_frames // 20), clip_frames)


def decode_clip(file: BinaryIO, recording: Recording, sound_input: SoundInput, first_frame: int) -> Array:
    """Return the clip that begins at this frame. Only the clip's own bytes are read."""
    if recording.rate > MAX_RATE_RATIO * sound_input.rate:
        raise BadSound(
            f"has {recording.rate} samples a second, over {MAX_RATE_RATIO} times the model's {sound_input.rate}; "
            "resample it"
        )
    frames_in_clip = ceil(sound_input.length * recording.rate / sound_input.rate)
    needed_frames = frames_in_clip + _filter_radius(recording.rate, sound_input.rate) + 1
    frames = min(needed_frames, recording.frames - first_frame)
    # The samples are float32, and are copied once to pad them, before and after resampling.
    if shortage := memory_shortage(2 * 4 * (frames + sound_input.length)):
        raise BadSound(f"takes {shortage}; resample it to {sound_input.rate} samples a second")
    samples = _mix_to_mono(file, recording, first_frame, frames)
    if recording.rate != sound_input.rate:
        samples = _resample(samples, recording.rate, sound_input.rate, sound_input.length)
    return np.pad(samples[: sound_input.length], (0, max(0, sound_input.length - len(samples))))


def read_header(file: BinaryIO) -> Recording:
    """Return the header of a file. Raise `BadSound` if the file is unusable."""
    file_size = file.seek(0, SEEK_END)
    if not file_size:
        raise BadSound("is empty")
    file.seek(0)
    if not _READABLE.match(file.read(12)):
        raise BadSound(f"is not a WAV, FLAC or Ogg file; {_CONVERT_HINT}")
    with _open(file, b"") as sound:
        if not sound.subtype.startswith(_SUBTYPES):
            raise BadSound(f"is compressed as {sound.subtype}; {_CONVERT_HINT}")
        is_compressed = sound.format in ("FLAC", "OGG")
        header = b"" if is_compressed else _mended_wav_header(file, file_size)
    with _open(file, header) as sound:
        if sound.samplerate > MAX_SAMPLE_RATE:
            raise BadSound(f"has over {MAX_SAMPLE_RATE} samples a second; resample it")
        if not sound.frames:
            raise BadSound("has no samples")
        if sound.format == "FLAC":  # only its end shows whether it is as long as it says
            sound.seek(sound.frames - 1)
        is_float = sound.subtype in ("FLOAT", "DOUBLE")
        return Recording(sound.samplerate, sound.channels, sound.frames, is_float, is_compressed, header)


def _mended_wav_header(file: BinaryIO, file_size: int) -> bytes:
    """Return the header as libsndfile needs it, or nothing if it is fine. `file` stands at the first sample.

    libsndfile takes a truncated file for a short one, finds no samples in one that was recorded into a pipe, and
    misreads 24 bits that are stored in 32.
    """
    header_size = file.tell()
    file.seek(0)
    original = file.read(header_size)
    header = bytearray(original)
    size_at = header.find(b"ds64") + 16 if header.startswith(b"RF64") else header_size - 4
    size = int.from_bytes(header[size_at : size_at + 4], "little")
    if file_size - header_size < size < UNKNOWN_SIZE:
        raise BadSound(
            f"is truncated: it has {file_size - header_size} of {size} bytes of samples; copy or send all of it"
        )
    if size == 0 and file.read(4).lower() not in (b"list", b"id3 "):
        header[-4:] = b"\xff" * 4
    format_at = header.find(b"fmt ") + 8
    channels, frame_bytes, bits = struct.unpack_from("<2xH8xHH", header.ljust(format_at + 16), format_at)
    if (bits, frame_bytes) == (24, 4 * channels):
        header[format_at + 14] = 32
    return b"" if header == original else bytes(header)


class _MendedFile:
    """A file with other bytes at its start."""

    def __init__(self, file: BinaryIO, header: bytes) -> None:
        self._file = file
        self._header = header
        self.seek, self.tell = file.seek, file.tell

    def read(self, size: int) -> bytes:
        start = self._header[self.tell() : self.tell() + size]
        return start + self._file.read(size)[len(start) :]


@contextmanager
def _open(file: BinaryIO, header: bytes) -> Iterator[SoundFile]:
    import soundfile  # imported late: a worker without sound saves 3 MB

    file.seek(0)
    try:
        with soundfile.SoundFile(_MendedFile(file, header)) as sound:
            yield sound
    except soundfile.SoundFileError:
        raise BadSound(
            "is truncated or damaged, or does not state its length; copy all of it, or save it again"
        ) from None


def _mix_to_mono(file: BinaryIO, recording: Recording, first_frame: int, frames: int) -> Array:
    """Return the mean over the channels for `frames` frames, as float32."""
    mono = np.empty(frames, np.float32)
    step = max(1, BLOCK_VALUES // recording.channels)
    with _open(file, recording.mended_header) as sound:
        sound.seek(first_frame)
        for first in range(0, frames, step):
            count = min(step, frames - first)
            values = sound.read(count, "float32", always_2d=True)
            if len(values) < count:
                raise BadSound("is damaged, or has become shorter since it was first read")
            if not np.abs(values).max() <= MAX_PEAK:  # negated, so that NaN is refused too
                raise BadSound(
                    "holds floats that are not finite, or far outside -1 to 1; save it with 16 bits, or scale it"
                )
            mono[first : first + step] = values.mean(1, dtype=np.float32)
    return mono


def _resample(samples: Array, rate: int, new_rate: int, max_length: int) -> Array:
    """Resample by weighting the neighbouring samples with a windowed sinc, which also acts as the low-pass filter."""
    filters = _polyphase_filters(rate, new_rate)
    radius = _filter_radius(rate, new_rate)
    phases = len(filters)
    windows = sliding_window_view(np.pad(samples, (radius, radius + 1)), 2 * radius + 1)
    result = np.empty(min(max_length, ceil(len(samples) * new_rate / rate)), np.float32)
    if rate * phases % new_rate == 0:
        # With the common rates, the outputs of one phase are evenly spaced in the input, so nothing has to be copied.
        stride = rate * phases // new_rate
        for first in range(min(phases, len(result))):
            first_input, first_phase = divmod(first * stride, phases)
            outputs = result[first::phases]
            outputs[:] = np.einsum("ij,j->i", windows[first_input::stride][: len(outputs)], filters[first_phase])
        return result
    step = max(1, BLOCK_VALUES // filters.shape[1])
    for first in range(0, len(result), step):
        output_indices = np.arange(first, min(first + step, len(result)), dtype=np.int64)
        # Where each output sample lies in the input, rounded to a multiple of 1 / phases of a sample.
        fine_positions = (output_indices * (rate * phases) + new_rate // 2) // new_rate
        input_indices, phase = np.divmod(fine_positions, phases)
        result[output_indices] = np.einsum("ij,ij->i", windows[input_indices], filters[phase])
    return result


def _filter_radius(rate: int, new_rate: int) -> int:
    """Return how many input samples on each side contribute to one output sample."""
    return ceil(ZERO_CROSSINGS * max(1.0, rate / new_rate) / ROLLOFF)


@lru_cache(maxsize=4)
def _polyphase_filters(rate: int, new_rate: int) -> Array:
    """Return the filter weights for each position between two input samples, with shape (phases, taps).

    The lower the cutoff is, the fewer positions are needed.
    """
    radius = _filter_radius(rate, new_rate)
    cutoff = ROLLOFF * min(1.0, new_rate / rate)
    phases = min(new_rate // gcd(rate, new_rate), MAX_PHASES // max(1, rate // new_rate))
    distances = np.arange(-radius, radius + 1) - np.arange(phases)[:, None] / phases
    window = np.i0(KAISER_BETA * np.sqrt(np.maximum(0, 1 - (distances / radius) ** 2)))
    weights = np.sinc(cutoff * distances) * window
    return np.asarray(weights / weights.sum(1, keepdims=True), np.float32)
