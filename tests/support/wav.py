"""Builds WAV files byte by byte, in common and in broken forms, for tests of reading sound."""

from __future__ import annotations

import io
import struct

import numpy as np
import soundfile


def tone(hertz: float, rate: int, seconds: float = 0.1) -> np.ndarray:
    return 0.5 * np.sin(2 * np.pi * hertz * np.arange(round(rate * seconds)) / rate)


def wav(
    samples, rate=16_000, bits=16, *, floats=False, extensible=False, size=None, tag=None, before=b"", after=b""
) -> bytes:
    """Return a WAV file.

    Args:
        samples: Values from -1 to 1, in the shape (frames,) or (frames, channels).
        extensible: Whether to use the longer header, WAVE_FORMAT_EXTENSIBLE.
        size: A size that the headers state in place of the true ones.
        tag: A format code in place of 1 (integers) or 3 (floats).
        before: Further chunks before the samples.
        after: Further chunks after the samples.
    """
    values = np.asarray(samples, float).reshape(len(samples), *np.shape(samples)[1:] or (1,))
    channels = values.shape[1]
    width = bits // 8
    if floats:
        data = values.astype(f"<f{width}").tobytes()
    else:
        integers = np.round(values * 2 ** (bits - 1)).astype("<i8") + (128 if bits == 8 else 0)
        data = integers.reshape(-1, 1).view(np.uint8)[:, :width].tobytes()
    tag = tag or (3 if floats else 1)
    header = struct.pack(
        "<HHIIHH",
        0xFFFE if extensible else tag,
        channels,
        rate,
        rate * channels * width % 2**32,
        channels * width,
        bits,
    )
    if extensible:
        header += struct.pack("<HHIH", 22, bits, 0, tag) + bytes.fromhex("000000001000800000aa00389b71")
    body = b"WAVE" + chunk(b"fmt ", header) + before + chunk(b"data", data, size) + after
    return b"RIFF" + struct.pack("<I", len(body) if size is None else size) + body


def compressed(samples, container="FLAC", subtype="PCM_16", rate=16_000) -> bytes:
    """Return a file in another format, as libsndfile writes it."""
    soundfile.write(file := io.BytesIO(), samples, rate, subtype, format=container)
    return file.getvalue()


def chunk(name: bytes, content: bytes, size: int | None = None) -> bytes:
    """Return a RIFF chunk, padded to an even length. `size` replaces the true size in its header."""
    return name + struct.pack("<I", len(content) if size is None else size) + content + bytes(len(content) % 2)
