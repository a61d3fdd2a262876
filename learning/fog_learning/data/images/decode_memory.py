"""Estimates from an image's header how much memory it takes to decode and resize it."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any, Final

from fog_learning.data.images.bit_depth import is_deep_colour

if TYPE_CHECKING:
    from PIL.Image import Image

PIXEL_BYTES: Final = 4
"""What Pillow takes for a pixel, unless the image has one channel of 8 or 16 bits."""
CODEC_COPIES: Final = 3
"""The copies of an image that the libraries for WebP, HEIC and TIFF may hold. JPEG and PNG are decoded row by row."""
TEXT_CHUNK_BYTES: Final = 5 << 20
MAX_TEXT_CHUNKS: Final = 64
"""Pillow unpacks about this many compressed texts of a PNG. Each has up to a million characters of four bytes."""
_START_OF_SCAN: Final = 0xDA


def opening_bytes(content: bytes) -> int:
    """Return the memory that Pillow may take for a file's metadata and animation, before it has decoded a pixel."""
    if not content.startswith(b"\x89PNG") or len(content) < 24:
        return 0
    text_chunks = content.count(b"zTXt") + content.count(b"iTXt")
    size_bytes = min(text_chunks, MAX_TEXT_CHUNKS) * TEXT_CHUNK_BYTES
    if b"\0\0\0\x08acTL" in content:  # the background of an animation is drawn and copied at once
        width, height = struct.unpack_from(">II", content, max(0, content.find(b"IHDR", 0, -12)) + 4)
        size_bytes += 2 * PIXEL_BYTES * width * height
    return size_bytes


def decoding_bytes(image: Image, full_size: tuple[int, int], target_side: int, is_rotated: bool) -> int:
    """Return the peak memory from an opened image to the model's input.

    `full_size` is the size in the file, which is larger than the image's if a JPEG is decoded at a fraction of it.
    """
    pixels = image.width * image.height
    stored_bytes = pixels * (1 if image.mode in ("1", "L", "P") else PIXEL_BYTES)
    # Turning and converting each make a copy, but the turned image replaces the decoded one.
    is_converted = image.mode not in ("RGB", "L") or image.has_transparency_data or is_deep_colour(image)
    copy_bytes = pixels * PIXEL_BYTES if is_converted else 0
    if is_rotated:
        copy_bytes = max(copy_bytes, stored_bytes)
    grey_bytes = pixels
    # Pillow resizes the width first, which leaves an image of the full height.
    resizing_bytes = max(image.size) * target_side * PIXEL_BYTES
    if image.format in ("JPEG", "MPO"):
        codec_bytes = _coefficient_bytes(image, full_size)
    else:
        codec_bytes = 0 if image.format in ("PNG", "BMP", "PPM") else CODEC_COPIES * stored_bytes
    return stored_bytes + max(codec_bytes, copy_bytes + grey_bytes + resizing_bytes)


def _coefficient_bytes(image: Any, full_size: tuple[int, int]) -> int:
    """Return what a JPEG of several scans keeps in memory, at whatever size it is decoded."""
    if not image.info.get("progressive") and _channels_of_first_scan(image.fp) == image.layers:
        return 0
    # Colour channels are often stored with fewer samples than the brightness.
    samples = [max(1, horizontal * vertical) for _, horizontal, vertical, _ in image.layer]
    return 2 * full_size[0] * full_size[1] * sum(samples) // max(samples)


def _channels_of_first_scan(file: Any) -> int:
    """Return how many channels the first scan of a JPEG holds, or 0 if its segments are irregular."""
    file.seek(2)
    while len(segment := file.read(5)) == 5 and segment[0] == 0xFF:
        if segment[1] == _START_OF_SCAN:
            return int(segment[4])
        file.seek(int.from_bytes(segment[2:4], "big") - 3, 1)
    return 0
