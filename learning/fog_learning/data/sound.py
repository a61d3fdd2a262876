"""Decode one WAV file and fit it to a model's input, with numpy alone.

The audio is mixed to mono, resampled to the model's rate, and cut or padded to the model's length. A frame is one
sample of every channel.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from math import ceil, gcd
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from fog_common.system.headroom import memory_shortage
from fog_common.wire.data.media import MAX_SAMPLE_RATE, SoundInput
from fog_learning.data.errors import DataError

Array = np.ndarray[Any, Any]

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
    """A WAV file with a validated header. `data` holds its undecoded samples."""

    rate: int
    channels: int
    sample_bytes: int
    is_float: bool
    data: memoryview

    @property
    def frames(self) -> int:
        return len(self.data) // (self.channels * self.sample_bytes)

    @property
    def seconds(self) -> float:
        return self.frames / self.rate


def decode_sound(content: bytes, sound_input: SoundInput) -> Array:
    """Decode the start of a WAV file to mono at the model's sample rate.

    Returns:
        `sound_input.length` float32 samples in -1..1, padded with silence.

    Raises:
        BadSound: The file is not a usable WAV file.
    """
    recording = read_wav(content)
    if recording.rate > MAX_RATE_RATIO * sound_input.rate:
        raise BadSound(
            f"has {recording.rate} samples a second, over {MAX_RATE_RATIO} times the model's {sound_input.rate}; "
            "resample it"
        )
    frames_in_clip = ceil(sound_input.length * recording.rate / sound_input.rate)
    needed_frames = frames_in_clip + _filter_radius(recording.rate, sound_input.rate) + 1
    frames = min(needed_frames, recording.frames)
    # The samples are float32, and are copied once to pad them, before and after resampling.
    if shortage := memory_shortage(2 * 4 * (frames + sound_input.length)):
        raise BadSound(f"takes {shortage}; resample it to {sound_input.rate} samples a second")
    samples = _mix_to_mono(recording, frames)
    if recording.rate != sound_input.rate:
        samples = _resample(samples, recording.rate, sound_input.rate, sound_input.length)
    return np.pad(samples[: sound_input.length], (0, max(0, sound_input.length - len(samples))))


def read_wav(content: bytes) -> Recording:
    """Read the header, and find the samples. Raise `BadSound` if the file is not a usable WAV file."""
    # A file that ends within the word WAVE passes this test, and is reported as truncated below.
    if not content.startswith((b"RIFF", b"RF64")) or not b"WAVE".startswith(content[8:12]):
        raise BadSound(_describe_non_wav(content))
    offset = 12  # after the RIFF header
    header = None
    rf64_size = None
    for _ in range(MAX_CHUNKS):
        if offset + 8 > len(content):
            raise BadSound("is truncated or damaged before its samples; copy or send all of it")
        name, size = struct.unpack_from("<4sI", content, offset)
        rest = memoryview(content)[offset + 8 :]
        if name == b"fmt ":
            header = bytes(rest[: min(size, 40)])  # the longest header, that of EXTENSIBLE, has 40 bytes
        elif name == b"ds64":  # where RF64 keeps the size of its samples
            rf64_size = int.from_bytes(rest[8:16], "little")
        elif name == b"data" and header is not None:
            return _parse_recording(header, _sample_data(rest, rf64_size or size))
        offset += 8 + size + size % 2  # chunks are padded to an even length
    raise BadSound("is damaged; save it again")


def _describe_non_wav(content: bytes) -> str:
    if not content:
        return "is empty"
    kind: str | None
    if content[4:8] == b"ftyp":
        kind = "MP4"
    else:
        kind = next((name for magic, name in _OTHER_FORMATS.items() if content.startswith(magic)), None)
    return f"is {kind}, not WAV; {_CONVERT_HINT}" if kind else "is not a WAV file"


def _sample_data(rest: memoryview, size: int) -> memoryview:
    """Return the sample bytes. `rest` is the file after the data chunk's header, and `size` is what that declares."""
    only_metadata_follows = bytes(rest[:4]).lower() in (b"list", b"id3 ")
    if size >= UNKNOWN_SIZE or (size == 0 and not only_metadata_follows):
        return rest
    if size > len(rest):
        raise BadSound(f"is truncated: it has {len(rest)} of {size} bytes of samples; copy or send all of it")
    return rest[:size]


def _parse_recording(header: bytes, data: memoryview) -> Recording:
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
    if len(data) < frame_bytes:
        raise BadSound("has no samples")
    return Recording(rate, channels, sample_bytes, tag == FLOAT, data)


def _mix_to_mono(recording: Recording, frames: int) -> Array:
    """Return the mean over the channels for the first `frames` frames, as float32."""
    mono = np.empty(frames, np.float32)
    frame_bytes = recording.channels * recording.sample_bytes
    step = max(1, BLOCK_VALUES // recording.channels)
    for first in range(0, frames, step):
        block = recording._replace(data=recording.data[first * frame_bytes :])
        mono[first : first + step] = _mix_block(block, min(step, frames - first))
    return mono


def _mix_block(recording: Recording, frames: int) -> Array:
    width = recording.sample_bytes
    count = frames * recording.channels
    if recording.is_float:
        values = np.frombuffer(recording.data, f"<f{width}", count)
        if not np.abs(values).max() <= MAX_PEAK:  # negated, so that NaN is refused too
            raise BadSound(
                "holds floats that are not finite, or far outside -1 to 1; save it with 16 bits, or scale it"
            )
    elif width == 1:  # 8-bit samples are unsigned, with silence at 128
        values = (np.frombuffer(recording.data, np.uint8, count) - np.float32(128)) / 128
    else:  # place each sample in the upper bytes of an int32, which keeps its sign
        padded_bytes = np.zeros((count, 4), np.uint8)
        padded_bytes[:, 4 - width :] = np.frombuffer(recording.data, np.uint8, count * width).reshape(count, width)
        values = padded_bytes.view("<i4").astype(np.float32) / 2**31
    mono: Array = values.reshape(frames, recording.channels).mean(1, dtype=np.float32)
    return mono


def _resample(samples: Array, rate: int, new_rate: int, max_length: int) -> Array:
    """Resample by weighting the neighbouring samples with a windowed sinc, which also acts as the low-pass filter."""
    filters = _polyphase_filters(rate, new_rate)
    radius = _filter_radius(rate, new_rate)
    phases = len(filters)
    windows = sliding_window_view(np.pad(samples, (radius, radius + 1)), 2 * radius + 1)
    result = np.empty(min(max_length, ceil(len(samples) * new_rate / rate)), np.float32)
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
