"""Describes and saves the picture of a camera for `fog-agent check`, so that the node's owner can aim its region."""

from __future__ import annotations

import contextlib
import os
from io import BytesIO
from pathlib import Path
from typing import Final

from PIL import Image, ImageDraw, ImageFont, ImageOps

from fog_agent.sources.image_rows import region_box
from fog_common.errors import explain_os_error
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fog_learning.data.images.pixels import Region

_FORMATS: Final = ("JPEG", "PNG", "BMP", "GIF", "TIFF", "WEBP", "PPM")
"""Pillow goes by a file's content, and would pass PostScript on to another program."""


def newest_photo(folder: str) -> Path | None:
    """Return the photo that was written last in the folder or its subfolders, or None if there is none."""
    times = {}
    for parent, subfolders, names in os.walk(folder):
        subfolders[:] = [name for name in subfolders if not name.startswith((".", "@"))]
        for name in names:
            if name.lower().endswith(IMAGE_SUFFIXES) and not name.startswith("."):
                path = Path(parent, name)
                with contextlib.suppress(OSError):
                    if path.is_file() and not path.is_symlink():
                        times[path] = path.stat().st_mtime
    return max(times, key=times.__getitem__, default=None)


def describe_picture(file: Path | BytesIO, region: Region | None, save_as: Path | None) -> str:
    """Return the sizes of the picture and its region in words. With `save_as`, also save it with the region drawn in.

    Raises:
        OSError: The picture cannot be read.
        ConfigError: It cannot be saved.
    """
    try:
        with Image.open(file, formats=_FORMATS) as image:
            picture = ImageOps.exif_transpose(image).convert("RGB")
    except (ValueError, SyntaxError, Image.DecompressionBombError) as error:  # Pillow's other errors for a bad file
        raise OSError(str(error)) from None
    text = f"{picture.width} x {picture.height} pixels"
    if region is not None:
        left, top, right, bottom = region_box(region, *picture.size)
        text += f", of which the region has {right - left} x {bottom - top}"
    if save_as is None:
        return text
    _draw_scale_and_region(picture, region)
    with explain_os_error(f"cannot write {save_as}", "choose another folder"):
        save_as.parent.mkdir(parents=True, exist_ok=True)
        picture.save(save_as, quality=90)
    return f"{text}; saved as {save_as}"


def _draw_scale_and_region(picture: Image.Image, region: Region | None) -> None:
    """Draw a line at each tenth of the width and height, with its number, and a red frame around the region."""
    draw = ImageDraw.Draw(picture, "RGBA")
    width, height = picture.size
    font = ImageFont.load_default(max(10, min(width, height) // 36))
    for tenth in range(1, 10):
        x, y = width * tenth // 10, height * tenth // 10
        draw.line((x, 0, x, height), fill=(255, 255, 255, 110))
        draw.line((0, y, width, y), fill=(255, 255, 255, 110))
        for position in ((x + 2, 2), (2, y + 2)):
            draw.text(position, f"0.{tenth}", font=font, fill="white", stroke_width=1, stroke_fill="black")
    if region is not None:
        left, top, right, bottom = region_box(region, width, height)
        draw.rectangle((left, top, right - 1, bottom - 1), outline="red", width=max(2, width // 300))
