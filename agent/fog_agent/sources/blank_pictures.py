"""Recognises a photo or frame without a picture, as from a covered lens, a dead light, a blue screen or a broken file.

The whole image is judged, because a source's region may well be plain, such as that of a lamp which is off.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from fog_agent.sources.scene_changes import grown

if TYPE_CHECKING:
    from PIL.Image import Image

SAMPLE_SIDE: Final = 128
"""Single pixels are picked, since averaging would make a fine texture look plain."""
BLOCK_SIDE: Final = 8
MAX_DARK_LEVEL: Final = 32
MAX_DARK_NOISE: Final = 12.0
"""In the dark, a camera turns its gain up. All of these are in levels of 255."""
MAX_NOISE: Final = 4.0
MAX_SHADING: Final = 3.0
MAX_TINT: Final = 16.0
MAX_TINTED_NOISE: Final = 6.5
MIN_VIVID_TINT: Final = 112.0
"""No lens shows so strong a colour evenly, so thin marks on it are a caption. On black or grey they may be a scratch."""
MIN_CAPTION_CONTRAST: Final = 32.0
MAX_CAPTION_SHARE: Final = 0.25
MAX_STROKE_PIXELS: Final = 4
MIN_BLIND_S: Final = 2.0
"""A video may go dark for a moment, as when its camera switches to night mode."""
CAPTION_ROWS: Final = 2 * BLOCK_SIDE
"""At the top and the bottom, cameras write their name and the time even over a black frame."""
_GREY: Final = np.full(3, 1 / 3, np.float32)
_LUMA: Final = np.array((0.299, 0.587, 0.114), np.float32)
_ROW_BYTES: Final = 2048

HALF_COPIED: Final = "the file ends in zeros, as if it were copied only in part; check the camera's upload and the disk"


def blank_problem(sample: NDArray[Any]) -> str:
    """Return why an RGB sample of `SAMPLE_SIDE` pixels square shows nothing, or '' if it shows something."""
    pixels = sample[CAPTION_ROWS:-CAPTION_ROWS].astype(np.float32)
    colour = _usual_colour(pixels)
    tint = np.ptp(colour)
    if tint >= MIN_VIVID_TINT:
        _erase_caption(pixels, colour)
    grey = pixels @ _GREY
    level, noise = grey.mean(), grey.std()
    if noise > (MAX_DARK_NOISE if level < MAX_DARK_LEVEL else MAX_TINTED_NOISE if tint > MAX_TINT else MAX_NOISE):
        return ""
    blocks = pixels.reshape(-1, BLOCK_SIDE, SAMPLE_SIDE // BLOCK_SIDE, BLOCK_SIDE, 3).mean((1, 3))
    if tint > MAX_TINT:  # compression keeps the brightness better than the colour
        is_even = np.ptp(blocks @ _LUMA) <= MAX_SHADING + noise and np.ptp(blocks, (0, 1)).max() <= MAX_TINT
        return "the picture is all one colour; check the camera, its lens and its cable" if is_even else ""
    if (np.ptp(blocks, (0, 1)) > MAX_SHADING + pixels.std((0, 1))).any():
        return ""
    shade = "black" if level < MAX_DARK_LEVEL else "white" if level > 255 - MAX_DARK_LEVEL else "grey"
    return f"the picture is all {shade}; check the camera, its lens and the light"


def _usual_colour(pixels: NDArray[Any]) -> NDArray[Any]:
    """Return the median of each channel, which is the last axis."""
    picked = pixels[::BLOCK_SIDE, ::BLOCK_SIDE].reshape(-1, pixels.shape[-1])
    colour: NDArray[Any] = np.sort(picked, axis=0)[len(picked) // 2]
    return colour


def _erase_caption(pixels: NDArray[Any], colour: NDArray[Any]) -> None:
    """Paint over a few thin strokes, such as "no signal", and what compression has smeared around them."""
    contrast = np.abs(pixels - colour) @ _GREY
    marks = contrast > max(MIN_CAPTION_CONTRAST, contrast.max() / 2)
    blocks = marks.reshape(-1, BLOCK_SIDE, SAMPLE_SIDE // BLOCK_SIDE, BLOCK_SIDE).any((1, 3))
    if not 0 < blocks.mean() <= MAX_CAPTION_SHARE:
        return
    if not sliding_window_view(marks, (MAX_STROKE_PIXELS + 1, MAX_STROKE_PIXELS + 1)).all((2, 3)).any():
        pixels[grown(blocks).repeat(BLOCK_SIDE, 0).repeat(BLOCK_SIDE, 1)] = colour


def photo_problem(image: Image) -> str:
    """Do the same for an opened photo. One of 16 bits may use only a narrow part of its range, so it passes."""
    from PIL.Image import Resampling

    if image.mode.startswith(("I", "F")) or (image.mode.endswith("A") and image.getextrema()[-1] != (255, 255)):
        return ""
    image.draft(None, (4 * SAMPLE_SIDE, 4 * SAMPLE_SIDE))
    return blank_problem(np.asarray(image.resize((SAMPLE_SIDE, SAMPLE_SIDE), Resampling.NEAREST).convert("RGB")))


def may_be_blank(pixels: NDArray[Any]) -> bool:
    """Look at the middle of a model's input, so that most photos need not be decoded a second time."""
    _, height, width = pixels.shape
    middle = pixels[0, 3 * height // 8 : 5 * height // 8 + 1, 3 * width // 8 : 5 * width // 8 + 1]
    return bool(middle.std() <= 2 * MAX_DARK_NOISE or np.ptp(_usual_colour(pixels.T)) >= MIN_VIVID_TINT)


def is_half_copied(content: bytes) -> bool:
    """Whether an uncompressed picture breaks off into zeros. A black background would also show in the rows before."""
    if not content.startswith((b"BM", b"II", b"MM", b"P5", b"P6")) or not content.endswith(bytes(_ROW_BYTES)):
        return False
    written = content.rstrip(b"\0")
    return len(written) < 0.9 * len(content) and written[-_ROW_BYTES:].count(0) < 0.3 * _ROW_BYTES
