"""Reduces images of 16 bits to 8, given how many of the 16 the camera uses.

Cameras with 10, 12 or 14 bits write them into the lower end of a 16-bit file, whose upper byte is then almost black.
All images of a model are reduced by the same factor, so that their brightness stays comparable.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import numpy as np

if TYPE_CHECKING:
    from PIL.Image import Image

CAMERA_BITS: Final = (10, 12, 14, 16)
MEASURE_BITS: Final = 0
"""As the `bits` of an `ImageInput` that is given to a reader, this says that no model has fixed them yet."""
STRIP_PIXELS: Final = 250_000
_DEEP_COLOUR_LAYOUT: Final = re.compile(r"RGB[AX]?;16[BLN]")
"""Pillow's names for pixels with 16 bits a colour, in big-endian, little-endian or the machine's byte order."""


def is_deep(image: Image) -> bool:
    """Whether an image that is not loaded yet has whole numbers of more than 8 bits."""
    return image.mode.startswith("I") or is_deep_colour(image)


def is_deep_colour(image: Any) -> bool:
    """Whether an image that is not loaded yet has 16 bits a colour, of which Pillow decodes only the upper 8."""
    tiles = getattr(image, "tile", None)
    return bool(tiles) and _DEEP_COLOUR_LAYOUT.fullmatch(str(_decoder_arguments(image.tile[0])[0])) is not None


def used_bits(image: Image) -> int:
    """Decode an image for which `is_deep` holds, and return the fewest of CAMERA_BITS that hold its values."""
    brightest = 0
    for box in strips(image):
        values = np.asarray(image.crop(box))
        brightest = max(brightest, int(values.max()) if values.ndim == 2 else int(values[..., :3].max()) << 8)
    return next((bits for bits in CAMERA_BITS if brightest < 1 << bits), 16)


def reduce_to_bytes(image: Any, bits: int) -> tuple[Image, float]:
    """Decode an image for which `is_deep` holds to 8 bits.

    Also return the fraction of its values that exceed `bits`, and have become white.
    """
    from PIL import Image

    is_grey = image.mode.startswith("I")
    if bits == 16 and not is_grey:
        return image, 0.0
    lower_bytes = None if is_grey else _decode_lower_bytes(image)
    image.load()
    reduced = Image.new("L", image.size) if is_grey else image
    clipped = 0.0
    for box in strips(image):
        strip = np.array(image.crop(box))
        if lower_bytes is None:
            values = strip.clip(0, 65_535) >> (bits - 8)
            strip = values.clip(0, 255).astype(np.uint8)
        else:  # a fourth channel is the opacity, which always uses the full range
            values = (strip[..., :3].astype(np.uint16) << 8 | np.asarray(lower_bytes.crop(box))[..., :3]) >> (bits - 8)
            strip[..., :3] = values.clip(0, 255)
        clipped += float((values > 255).mean()) * len(strip) / image.height
        reduced.paste(Image.fromarray(strip), box)
    return reduced, clipped


def strips(image: Image) -> Iterator[tuple[int, int, int, int]]:
    """Yield boxes that cover an image from top to bottom, so that work on its pixels takes little memory."""
    image.load()  # which may turn a TIFF
    rows = max(1, STRIP_PIXELS // image.width)
    for top in range(0, image.height, rows):
        yield 0, top, image.width, min(top + rows, image.height)


def _decode_lower_bytes(image: Any) -> Image:
    """Decode the file a second time in the opposite byte order, which makes Pillow keep the lower 8 bits."""
    from PIL import Image

    twin: Any = Image.open(image.fp, formats=[image.format])
    tiles = []
    for tile in twin.tile:
        layout, *others = _decoder_arguments(tile)
        is_big_endian = layout.endswith("B") or (layout.endswith("N") and not np.little_endian)
        swapped = layout[:-1] + ("L" if is_big_endian else "B")
        make_tile = getattr(tile, "_make", tuple)  # newer releases of Pillow use a named tuple
        tiles.append(make_tile((*tile[:3], (swapped, *others) if others else swapped)))
    twin.tile = tiles
    twin.load()
    return twin


def _decoder_arguments(tile: Any) -> tuple[Any, ...]:
    return tile[3] if isinstance(tile[3], tuple) and tile[3] else (tile[3],)
