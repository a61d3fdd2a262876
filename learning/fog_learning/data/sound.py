"""Decode one WAV file and fit it to a model's input, with numpy alone.

The audio is mixed to mono, resampled to the model's rate, and divided into clips of the model's length. A frame is
one sample of every channel.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from io import SEEK_END, BytesIO
from math import ceil, gcd
from typing import Any, BinaryIO, Final, NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from fog_common.system.headroom import memory_shortage
from fog_common.wire.data.media import MAX_SAMPLE_COUNT, MAX_SAMPLE_RATE, SoundInput
from fog_learning.data.errors import DataError

Array = np.ndarray[Any, Any]

SOUND_SUFFIXES: Final = (
    ".wav",
    ".wave",
    ".flac",
    ".mp3",
    ".ogg",
    ".oga",
    ".opus",
    ".m4a",
    ".aac",
    ".webm",
    ".aif",
    ".aiff",
)
"""Only WAV can be read. The other formats are listed so that they get an error that says so."""
PCM, FLOAT, EXTENSIBLE = 1, 3, 0xFFFE
"""The format tags in a WAV header."""
MAX_CHUNKS: Final = 1000
"""The number of RIFF chunks that are searched for the samples."""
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

_OTHER_FORMATS: Final = {
    b"fLaC": "FLAC",
    b"OggS": "Ogg",
    b"ID3": "MP3",
    b"\xff\xfb": "MP3",
    b"\xff\xf3": "MP3",
    b"\x1aE\xdf\xa3": "WebM",
    b"FORM": "AIFF",
    b"RIFX": "big-endian RIFX",
}
_CONVERT_HINT: Final = "convert it, as with `ffmpeg -i FILE out.wav`"


class BadSound(DataError):
    """A recording cannot be used. The message is meant to follow the recording's name, and quotes no samples."""


class Recording(NamedTuple):
    """The validated header of a WAV file. Its samples begin at the byte `data_offset`."""

    rate: int
    channels: int
    sample_bytes: int
    is_float: bool
    data_offset: int
    frames: int

    @property
    def seconds(self) -> float:
        return self.frames / self.rate


def decode_sound(content: bytes, sound_input: SoundInput) -> Array:
    """Decode a whole WAV file to mono at the model's sample rate.

    Returns:
        Float32 samples in -1..1, of shape (clips, `sound_input.length`). A short recording is padded with silence.

    Raises:
        BadSound: The file is not a usable WAV file, or is too long or too short.
    """
    file = BytesIO(content)
    recording = read_recording(file, sound_input)
    starts = clip_starts(recording, sound_input)
    if len(starts) * sound_input.length > MAX_SAMPLE_COUNT:
        raise BadSound(
            f"is too long for one answer; divide it into parts of {MAX_SAMPLE_COUNT // 2 // sound_input.rate} s"
        )
    return np.stack([decode_clip(file, recording, sound_input, start) for start in starts.tolist()])


def read_recording(file: BinaryIO, sound_input: SoundInput) -> Recording:
    """Return the header of a WAV file that a model is to answer. Raise BadSound if it is unusable or too short."""
    recording = read_wav(file)
    if sound_input.min_length and recording.seconds < sound_input.min_length / sound_input.rate:
        needed_s = sound_input.length / sound_input.rate
        raise BadSound(f"is too short: the model takes {needed_s:g} s; record that long, or train on shorter examples")
    return recording


def clip_starts(recording: Recording, sound_input: SoundInput) -> Array:
    """Return the first frame of each clip. The last may overlap the one before, so that it needs no added silence."""
    clip_frames = max(1, sound_input.length * recording.rate // sound_input.rate)
    # A recorder that stops a moment late makes no further clip.
    starts = np.arange(0, max(1, recording.frames - 1 - clip_frames // 20), clip_frames)
    return starts.clip(0, max(0, recording.frames - clip_frames))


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


def read_wav(file: BinaryIO) -> Recording:
    """Read the header, and find the samples. Raise `BadSound` if the file is not a usable WAV file."""
    file_size = file.seek(0, SEEK_END)
    start = _read_at(file, 0, 12)  # the RIFF header
    # A file that ends within the word WAVE passes this test, and is reported as truncated below.
    if not start.startswith((b"RIFF", b"RF64")) or not b"WAVE".startswith(start[8:]):
        raise BadSound(_describe_non_wav(start))
    offset = 12
    header = None
    rf64_size = None
    for _ in range(MAX_CHUNKS):
        chunk = _read_at(file, offset, 8 + 40)  # the longest header, that of EXTENSIBLE, has 40 bytes
        if len(chunk) < 8:
            raise BadSound("is truncated or damaged before its samples; copy or send all of it")
        name, size = struct.unpack_from("<4sI", chunk)
        content = chunk[8:]
        offset += 8
        if name == b"fmt ":
            header = content[:size]
        elif name == b"ds64":  # where RF64 keeps the size of its samples
            rf64_size = int.from_bytes(content[8:16], "little")
        elif name == b"data" and header is not None:
            return _parse_recording(header, offset, _data_size(content, rf64_size or size, file_size - offset))
        offset += size + size % 2  # chunks are padded to an even length
    raise BadSound("is damaged; save it again")


def _read_at(file: BinaryIO, offset: int, size: int) -> bytes:
    file.seek(offset)
    return file.read(size)


def _describe_non_wav(content: bytes) -> str:
    if not content:
        return "is empty"
    kind: str | None
    if content[4:8] == b"ftyp":
        kind = "MP4"
    else:
        kind = next((name for magic, name in _OTHER_FORMATS.items() if content.startswith(magic)), None)
    return f"is {kind}, not WAV; {_CONVERT_HINT}" if kind else "is not a WAV file"


def _data_size(first_bytes: bytes, size: int, available: int) -> int:
    """Return the number of sample bytes. The data chunk declares `size`, and `available` bytes follow its header."""
    only_metadata_follows = first_bytes[:4].lower() in (b"list", b"id3 ")
    if size >= UNKNOWN_SIZE or (size == 0 and not only_metadata_follows):
        return available
    if size > available:
        raise BadSound(f"is truncated: it has {available} of {size} bytes of samples; copy or send all of it")
    return size


def _parse_recording(header: bytes, data_offset: int, data_size: int) -> Recording:
    if len(header) < 16:
        raise BadSound("is damaged in its header; save it again")
    tag, channels, rate, _, frame_bytes, bits = struct.unpack_from("<HHIIHH", header)
    if tag == EXTENSIBLE and len(header) >= 26:  # the real format is at the start of the subformat GUID
        (tag,) = struct.unpack_from("<H", header, 24)
    if tag not in (PCM, FLOAT):
        raise BadSound(f"is compressed (WAV format {tag}), and only PCM and floats are read; {_CONVERT_HINT}")
    sample_bytes = frame_bytes // channels if channels and frame_bytes % channels == 0 else 0
    supported_sizes = (1, 2, 3, 4) if tag == PCM else (4, 8)
    if sample_bytes not in supported_sizes or not 0 < bits <= 8 * sample_bytes or not 0 < rate <= MAX_SAMPLE_RATE:
        raise BadSound(
            f"has an unusable header (channels: {channels}, bits: {bits}, rate: {rate}); save it again with 16 bits"
        )
    if data_size < frame_bytes:
        raise BadSound("has no samples")
    return Recording(rate, channels, sample_bytes, tag == FLOAT, data_offset, data_size // frame_bytes)


def _mix_to_mono(file: BinaryIO, recording: Recording, first_frame: int, frames: int) -> Array:
    """Return the mean over the channels for `frames` frames, as float32."""
    mono = np.empty(frames, np.float32)
    frame_bytes = recording.channels * recording.sample_bytes
    step = max(1, BLOCK_VALUES // recording.channels)
    for first in range(0, frames, step):
        count = min(step, frames - first)
        data = _read_at(file, recording.data_offset + (first_frame + first) * frame_bytes, count * frame_bytes)
        if len(data) < count * frame_bytes:
            raise BadSound("has become shorter since it was first read")
        mono[first : first + step] = _mix_block(recording, data, count)
    return mono


def _mix_block(recording: Recording, data: bytes, frames: int) -> Array:
    width = recording.sample_bytes
    count = frames * recording.channels
    if recording.is_float:
        values = np.frombuffer(data, f"<f{width}", count)
        if not np.abs(values).max() <= MAX_PEAK:  # negated, so that NaN is refused too
            raise BadSound(
                "holds floats that are not finite, or far outside -1 to 1; save it with 16 bits, or scale it"
            )
    elif width == 1:  # 8-bit samples are unsigned, with silence at 128
        values = (np.frombuffer(data, np.uint8, count) - np.float32(128)) / 128
    else:  # place each sample in the upper bytes of an int32, which keeps its sign
        padded_bytes = np.zeros((count, 4), np.uint8)
        padded_bytes[:, 4 - width :] = np.frombuffer(data, np.uint8, count * width).reshape(count, width)
        values = padded_bytes.view("<i4").ravel().astype(np.float32) / 2**31
    mono: Array = values.reshape(frames, recording.channels).mean(1, dtype=np.float32)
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
