"""Decode one image and fit it to a model's input, with Pillow alone. Training and serving both use this, so they see the same pixels."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, get_args

import numpy as np

from fog_common.disclosure import public
from fog_common.wire.data.media import DeclaredImage, ImageInput, Resample
from fog_learning.data.errors import DataError

if TYPE_CHECKING:
    from PIL.Image import Image

Array = np.ndarray[Any, Any]

MOST_PIXELS: Final = 64_000_000
"""Of an image as it is decoded, which for a large JPEG is a fraction of its size."""
LONGEST_SIDE: Final = 65_535
MOST_SCANS: Final = 500
"""Of a JPEG in a request. Each costs a pass over the image, and usual files have ten."""
OVERSAMPLING: Final = 2
"""A JPEG is decoded at no less than so many times the wanted size, which keeps the result close to that of a full decoding."""
MAX_EXACT_PIXELS: Final = 4_000_000
"""A model with a declared image was trained on JPEGs that were decoded in full. Up to this size it gets the same."""
GREY: Final = ("1", "L", "I", "F", "I;16", "I;16B", "I;16L", "I;16N")
"""Pillow's modes of images with one channel."""
_HEIF_BRANDS: Final = (b"heic", b"heix", b"hevc", b"heim", b"heis", b"mif1", b"msf1")


class BadImage(DataError):
    """The text goes on after the image's name, and quotes nothing of its content."""


def decoded(source: Path | bytes, wanted: ImageInput, formats: Sequence[str] | None = None, most_pixels: int = MOST_PIXELS) -> Array:
    """Return an image as uint8 of `wanted.shape`. formats: Pillow's names of those that are accepted. Raises BadImage."""
    with opened(source, formats) as image:
        if isinstance(source, bytes) and image.info.get("progressive") and source.count(b"\xff\xda") > MOST_SCANS:
            raise BadImage(f"has more than {MOST_SCANS} progressive scans; save it again")
        return fitted(upright(reduced(image, wanted, most_pixels))[0], wanted)


def reduced(image: Image, wanted: ImageInput, most_pixels: int = MOST_PIXELS) -> Image:
    """Let a large JPEG that is not decoded yet be decoded at a half, a quarter or an eighth. BadImage if the image is still too large."""
    width, height = image.size
    side = OVERSAMPLING * max(wanted.resize or wanted.size)
    if not isinstance(wanted, DeclaredImage) or width * height > MAX_EXACT_PIXELS:
        image.draft(None, (side, side))
    held = width * height if image.info.get("progressive") else image.width * image.height  # such a JPEG keeps all its coefficients
    if held > most_pixels or max(width, height) > LONGEST_SIDE:
        raise BadImage(f"has {width} x {height} pixels, and the limit is {most_pixels // 10**6} million, and {LONGEST_SIDE} a side; scale it down")
    return image


@contextmanager
def opened(source: Path | bytes, formats: Sequence[str] | None = None) -> Iterator[Image]:
    """Open an image, of which only the header is read so far. Raises BadImage, also for what is done with it."""
    pillow = _pillow()
    try:
        with source.open("rb") if isinstance(source, Path) else BytesIO(source) as file:
            try:
                image = pillow.open(file, formats=formats)
            except pillow.UnidentifiedImageError:
                raise BadImage(_unknown(file, formats)) from None
            yield image
    except (DataError, MemoryError):
        raise
    except pillow.DecompressionBombError:
        raise BadImage(f"has more than {2 * pillow.MAX_IMAGE_PIXELS // 10**6} million pixels; scale it down") from None
    except Exception as error:  # Pillow raises many kinds for a broken file
        if isinstance(error, OSError) and error.strerror:
            raise BadImage(f"cannot be read: {error.strerror}") from None
        raise BadImage("is truncated; copy or send all of it" if "truncated" in str(error).lower() else "is damaged; save it again") from None


@cache
def _pillow() -> Any:
    try:
        from PIL import Image
    except ImportError:
        raise DataError(public("images need the package pillow; pip install pillow")) from None
    warnings.filterwarnings("ignore", category=Image.DecompressionBombWarning)  # MOST_PIXELS takes its place
    warnings.filterwarnings("ignore", category=UserWarning, module="PIL.TiffImagePlugin")  # of odd EXIF tags, without the file's name
    with suppress(ImportError):
        __import__("pillow_heif").register_heif_opener()
    return Image


def _unknown(file: BinaryIO, formats: Sequence[str] | None) -> str:
    file.seek(0)
    start = file.read(12)
    if start[4:8] == b"ftyp" and start[8:] in _HEIF_BRANDS:
        if formats:
            return f"is HEIC; convert it to {' or '.join(formats)}"
        if "HEIF" not in _pillow().OPEN:
            return "is HEIC, which needs another package; pip install pillow-heif, or convert it to JPEG"
    if start.startswith((b"\xff\xd8\xff", b"\x89PNG")):
        return "is truncated or damaged in its header; copy or send all of it"
    return "is empty" if not start else f"is not a {' or '.join(formats)} image" if formats else "is not an image"


@contextmanager
def odd_exif_ignored() -> Iterator[None]:
    """Cameras and editors write tags that Pillow cannot read or write, beside pixels that are fine."""
    try:
        yield
    except MemoryError:
        raise
    except Exception:
        return


def upright(image: Image) -> tuple[Image, bool]:
    """Decode an image, turn it as its EXIF data say and make it opaque. Also returns whether a part was transparent."""
    from PIL import Image, ImageOps

    image.load()
    with odd_exif_ignored():  # Pillow turns the image before it rewrites the other tags
        ImageOps.exif_transpose(image, in_place=True)
    if image.mode in GREY or not image.has_transparency_data:
        return image, False
    image = image.convert("RGBA")
    if (alpha := image.getchannel("A")).getextrema()[0] == 255:
        return image, False
    on_white = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
    vanished = on_white.getextrema() == ((255, 255),) * 4 and alpha.getbbox()
    return Image.alpha_composite(Image.new("RGBA", image.size, "black"), image) if vanished else on_white, True


def fitted(image: Image, wanted: ImageInput, deep: bool = False) -> Array:
    """Resize an upright image, and return it as uint8 of `wanted.shape`. deep: keep the values of a grey image, as float32. BadImage."""
    from PIL import Image

    if deep:
        image = Image.fromarray(np.asarray(image).astype(np.float32))
    elif image.mode == "F":
        raise BadImage("holds floats, whose range is unknown; save it with 8 or 16 bits")
    elif image.mode.startswith("I"):  # Pillow would clip 16 bits at 255
        image = Image.fromarray((np.asarray(image).clip(0, 65_535) >> 8).astype(np.uint8))
    if image.mode != (mode := "F" if deep else "RGB" if wanted.channels == 3 else "L"):
        image = image.convert(mode)
    (height, width), (high, wide) = wanted.size, wanted.resize or wanted.size
    resample = get_args(Resample).index(wanted.resample)
    if wanted.fit != "stretch":
        by_height = (image.width * high > image.height * wide) == (wanted.fit == "crop")
        high, wide = (high, max(1, high * image.width // image.height)) if by_height else (max(1, wide * image.height // image.width), wide)
    if wanted.fit == "pad":
        inner, image = image.resize((wide, high), resample), Image.new(mode, (width, height))
        image.paste(inner, ((width - wide) // 2, (height - high) // 2))
    else:
        half = round if isinstance(wanted, DeclaredImage) else int  # torchvision's CenterCrop rounds, and transformers' does not
        left, top = half((wide - width) / 2), half((high - height) / 2)
        box = (left * image.width / wide, top * image.height / high, (left + width) * image.width / wide, (top + height) * image.height / high)
        image = image.resize((width, height), resample, box)
    return np.asarray(image).reshape(height, width, -1).transpose(2, 0, 1)
