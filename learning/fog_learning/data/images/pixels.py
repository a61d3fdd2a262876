"""Decode one image and fit it to a model's input, using only Pillow.

Training and serving both use this module, so they see the same pixels.
"""

from __future__ import annotations

import struct
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple, get_args

import numpy as np

from fog_common.disclosure import public
from fog_common.system.headroom import memory_shortage
from fog_common.wire.data.media import DeclaredImage, ImageInput, Resample
from fog_learning.array_type import Array
from fog_learning.data.errors import DataError
from fog_learning.data.images.bit_depth import is_deep, is_deep_colour, reduce_to_bytes, strips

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


Region = tuple[float, float, float, float]
"""The left, top, right and bottom edge, in fractions of the upright image."""

MAX_PIXELS: Final = 64_000_000
"""The limit on an image's decoded size. A large JPEG is decoded at a fraction of its full size."""
MAX_SIDE_PIXELS: Final = 65_535
MAX_JPEG_SCANS: Final = 500
"""The limit on the scans of a progressive JPEG in a request. Each costs a pass, and typical files have ten."""
OVERSAMPLING: Final = 2
"""A JPEG is decoded at no less than this multiple of the target size, which stays close to a full decode."""
MAX_EXACT_PIXELS: Final = 4_000_000
"""Up to this size, JPEGs are fully decoded for a model with a `DeclaredImage`, as they were in its training."""
GREY_MODES: Final = ("1", "L", "I", "F", "I;16", "I;16B", "I;16L", "I;16N")
"""Pillow's modes of images with one channel."""
EXIF_ORIENTATION_TAG: Final = 0x0112
TURNED_ORIENTATIONS: Final = (5, 6, 7, 8)
"""For these orientations, width and height are swapped."""
MAX_CLIPPED_FRACTION: Final = 0.5
"""An image with more of its values above the model's bits is not overexposed, but comes from another camera."""
_JPEG_SCAN_MARKER: Final = b"\xff\xda"
_HEIF_BRANDS: Final = (b"heic", b"heix", b"hevc", b"heim", b"heis", b"mif1", b"msf1")


class BadImage(DataError):
    """An image cannot be used. The message is meant to follow the image's name, and quotes none of its content."""


class Framing(NamedTuple):
    """How a photo was fitted to a model's input."""

    seen: Region
    """The part of the photo that the input covers."""
    size: tuple[int, int]
    """The width and height of the upright photo, even if it was decoded at a fraction of that."""


def decode_image(
    source: Path | bytes, image_input: ImageInput, formats: Sequence[str] | None = None, max_pixels: int = MAX_PIXELS
) -> Array:
    """Decode an image to a uint8 array of `image_input.shape`.

    `formats` lists Pillow's names of the accepted formats. Raise `BadImage` if the image cannot be used.
    """
    return decode_photo(source, image_input, formats, max_pixels)[0]


def decode_photo(
    source: Path | bytes, image_input: ImageInput, formats: Sequence[str] | None = None, max_pixels: int = MAX_PIXELS
) -> tuple[Array, Framing]:
    """Do the same as `decode_image`, and also return how the photo was fitted."""
    if isinstance(source, bytes) and (shortage := memory_shortage(opening_bytes(source))):
        raise BadImage(f"has metadata or an animation that may take {shortage}; save it without them")
    with open_image(source, formats) as image:
        is_progressive = image.info.get("progressive")
        if isinstance(source, bytes) and is_progressive and source.count(_JPEG_SCAN_MARKER) > MAX_JPEG_SCANS:
            raise BadImage(f"has more than {MAX_JPEG_SCANS} progressive scans; save it again")
        upright, size = load_upright_and_size(image, image_input, max_pixels)
        return fit_image(upright, image_input), Framing(fitted_region(upright.size, image_input), size)


def load_upright_and_size(
    image: Image, image_input: ImageInput, max_pixels: int = MAX_PIXELS
) -> tuple[Image, tuple[int, int]]:
    """Return the image of `load_upright`, which may be reduced, and the full width and height of the upright photo."""
    width, height = image.size
    is_turned = exif_orientation(image) in TURNED_ORIENTATIONS
    upright, _ = load_upright(image, image_input, max_pixels)
    if image.format not in ("JPEG", "MPO"):  # only these are reduced, and others may state their orientation late
        return upright, upright.size
    return upright, (height, width) if is_turned else (width, height)


def load_upright(
    image: Image, image_input: ImageInput, max_pixels: int = MAX_PIXELS, high_bit_depth: bool = False
) -> tuple[Image, bool]:
    """Decode an opened image, apply its EXIF orientation and make it opaque. Also return whether it had transparency.

    An image of 16 bits is reduced to 8, unless `high_bit_depth` is set. Raise `BadImage` if it is too large.
    """
    from PIL import ImageOps

    prepare_decode(image, image_input, max_pixels)
    if is_deep(image) and not high_bit_depth:
        bits = image_input.bits or 16
        reduced, clipped_fraction = reduce_to_bytes(image, bits)
        if clipped_fraction > MAX_CLIPPED_FRACTION:
            raise BadImage(
                f"uses more than the {bits} bits that the model takes from 16-bit files; "
                "save it with 8 bits, or train with a higher data.image.bits"
            )
        reduced.info = image.info  # with the orientation
        image = reduced
    image.load()
    with ignore_exif_errors():  # Pillow turns the image before it rewrites the other tags
        ImageOps.exif_transpose(image, in_place=True)
    return _flatten(image)


def prepare_decode(image: Image, image_input: ImageInput, max_pixels: int = MAX_PIXELS) -> None:
    """Choose the size at which an opened image is decoded. Raise `BadImage` if the memory does not suffice for it."""
    width, height = image.size
    request_reduced_decode(image, image_input, max_pixels)
    # A PNG may state its orientation after its pixels.
    may_be_rotated = image.format == "PNG" or exif_orientation(image) != 1
    needed_bytes = decoding_bytes(image, (width, height), max(image_input.size), may_be_rotated)
    if shortage := memory_shortage(needed_bytes):
        raise BadImage(
            f"has {width} x {height} pixels, which take {shortage}; scale it down, or save it as a plain JPEG"
        )


def exif_orientation(image: Image) -> object:
    """Return the orientation in the header of an image, where 1 is upright."""
    from PIL.Image import Image

    with ignore_exif_errors():
        # Call the base class's getexif, since the PNG override would decode the image.
        return Image.getexif(image).get(EXIF_ORIENTATION_TAG, 1)
    return 1


def request_reduced_decode(image: Image, image_input: ImageInput, max_pixels: int = MAX_PIXELS) -> Image:
    """Ask Pillow to decode a large JPEG at a half, a quarter or an eighth of its size.

    Call this before the image is loaded. Raise `BadImage` if it is still too large.
    """
    width, height = image.size
    side = OVERSAMPLING * max(image_input.resize or image_input.size)
    if not isinstance(image_input, DeclaredImage) or width * height > MAX_EXACT_PIXELS:
        image.draft(None, (side, side))
    # A progressive JPEG keeps all its coefficients in memory, even when it is decoded at a smaller size.
    decoded_pixels = width * height if image.info.get("progressive") else image.width * image.height
    if decoded_pixels > max_pixels or max(width, height) > MAX_SIDE_PIXELS:
        raise BadImage(
            f"has {width} x {height} pixels, and the limit is {max_pixels // 10**6} million, "
            f"and {MAX_SIDE_PIXELS} a side; scale it down"
        )
    return image


@contextmanager
def open_image(source: Path | bytes, formats: Sequence[str] | None = None) -> Iterator[Image]:
    """Open an image, reading only its header. Errors, including those in the `with` block, become `BadImage`."""
    pillow = _import_pillow()
    try:
        with source.open("rb") if isinstance(source, Path) else BytesIO(source) as file:
            try:
                image = pillow.open(file, formats=formats)
            except pillow.UnidentifiedImageError:
                raise BadImage(_describe_unknown_format(file, formats)) from None
            if _has_further_frames(image):
                raise BadImage("has several frames, and a model takes one; save each as a file of its own")
            yield image
    except (DataError, MemoryError):
        raise
    except pillow.DecompressionBombError:  # Pillow raises it at twice its limit, and only warns below that
        raise BadImage(f"has more than {2 * pillow.MAX_IMAGE_PIXELS // 10**6} million pixels; scale it down") from None
    except Exception as error:  # Pillow raises many kinds for a broken file
        if isinstance(error, OSError) and error.strerror:
            raise BadImage(f"cannot be read: {error.strerror}") from None
        raise BadImage(
            "is truncated; copy or send all of it" if "truncated" in str(error).lower() else "is damaged; save it again"
        ) from None


def _has_further_frames(image: Image) -> bool:
    """Whether a second picture of the same size follows. Previews are smaller, and those in a JPEG are no frames."""
    if image.format == "MPO" or not getattr(image, "is_animated", False):
        return False
    image.seek(1)
    second_size = image.size
    image.seek(0)
    return second_size == image.size


@cache
def _import_pillow() -> Any:
    try:
        from PIL import Image
    except ImportError:
        # `public` marks a message as free of private data, so that it may leave the node.
        raise DataError(public("images need the package pillow; pip install pillow")) from None
    warnings.filterwarnings("ignore", category=Image.DecompressionBombWarning)  # MAX_PIXELS takes its place
    # Warnings about odd EXIF tags do not name the file, so they are of no use.
    warnings.filterwarnings("ignore", category=UserWarning, module="PIL.TiffImagePlugin")
    with suppress(ImportError):
        __import__("pillow_heif").register_heif_opener()
    return Image


def _describe_unknown_format(file: BinaryIO, formats: Sequence[str] | None) -> str:
    file.seek(0)
    header = file.read(12)
    if header[4:8] == b"ftyp" and header[8:] in _HEIF_BRANDS:
        if formats:
            return f"is HEIC; convert it to {' or '.join(formats)}"
        if "HEIF" not in _import_pillow().OPEN:
            return "is HEIC, which needs another package; pip install pillow-heif, or convert it to JPEG"
    if header.startswith((b"\xff\xd8\xff", b"\x89PNG")):
        return "is truncated or damaged in its header; copy or send all of it"
    if not header:
        return "is empty"
    return f"is not a {' or '.join(formats)} image" if formats else "is not an image"


@contextmanager
def ignore_exif_errors() -> Iterator[None]:
    """Ignore errors from EXIF tags. Cameras and editors write tags that Pillow cannot handle into good images."""
    try:
        yield
    except MemoryError:
        raise
    except Exception:
        return


def _flatten(image: Image) -> tuple[Image, bool]:
    """Make an image opaque, and also return whether it had transparency.

    Transparent parts become white, or black if the whole image would otherwise be white.
    """
    from PIL import Image

    if image.mode in GREY_MODES or not image.has_transparency_data:
        return image, False
    opaque = Image.new("RGB", image.size)
    min_alpha, max_alpha = 255, 0
    for background in ("white", "black"):
        for box in strips(image):
            strip = image.crop(box).convert("RGBA")
            alpha = np.asarray(strip.getchannel("A"))
            min_alpha, max_alpha = min(min_alpha, int(alpha.min())), max(max_alpha, int(alpha.max()))
            opaque.paste(Image.alpha_composite(Image.new("RGBA", strip.size, background), strip).convert("RGB"), box)
        if min_alpha == 255 or max_alpha == 0 or opaque.getextrema() != ((255, 255),) * 3:
            break
    return opaque, min_alpha < 255


def fit_image(image: Image, image_input: ImageInput, high_bit_depth: bool = False) -> Array:
    """Resize an upright image, and return it as a uint8 array of `image_input.shape`.

    With `high_bit_depth`, a grey image keeps its values and is returned as float32. Without it, an image of floats
    raises `BadImage`.
    """
    from PIL import Image

    if high_bit_depth:
        image = Image.fromarray(np.asarray(image).astype(np.float32))
    elif image.mode == "F":
        raise BadImage("holds floats, whose range is unknown; save it with 8 or 16 bits")
    mode = "RGB" if image_input.channels == 3 else "L"
    if high_bit_depth or image.mode == "L":  # a grey image gets its three channels once it is small
        mode = image.mode
    if image.mode != mode:
        image = image.convert(mode)
    height, width = image_input.size
    resized_width, resized_height, left, top = _placement(image.size, image_input)
    resample = get_args(Resample).index(image_input.resample)  # the names are in the order of Pillow's numbers
    if image_input.fit == "pad":
        resized = image.resize((resized_width, resized_height), resample)
        grey = (image_input.pad_value or 0) if isinstance(image_input, DeclaredImage) else 0
        image = Image.new(mode, (width, height), (grey,) * Image.getmodebands(mode))
        image.paste(resized, (-left, -top))
    else:
        box = (
            left * image.width / resized_width,
            top * image.height / resized_height,
            (left + width) * image.width / resized_width,
            (top + height) * image.height / resized_height,
        )
        image = image.resize((width, height), resample, box)
    if image_input.channels == 3:
        image = image.convert("RGB")
    return np.asarray(image).reshape(height, width, -1).transpose(2, 0, 1)


def fitted_region(size: tuple[int, int], image_input: ImageInput) -> Region:
    """Return the part of an image of this width and height that `fit_image` keeps. Black bars lie beyond 0 and 1."""
    height, width = image_input.size
    resized_width, resized_height, left, top = _placement(size, image_input)
    return left / resized_width, top / resized_height, (left + width) / resized_width, (top + height) / resized_height


def _placement(size: tuple[int, int], image_input: ImageInput) -> tuple[int, int, int, int]:
    """Return the width and height to which an image is resized, and the left and top of the model's input in that."""
    image_width, image_height = size
    height, width = image_input.size
    resized_height, resized_width = image_input.resize or image_input.size
    if image_input.fit != "stretch":
        # Keep the aspect ratio. To crop, the image must cover the target, and to pad, it must fit inside.
        is_wider_than_target = image_width * resized_height > image_height * resized_width
        if is_wider_than_target == (image_input.fit == "crop"):
            resized_width = max(1, resized_height * image_width // image_height)
        else:
            resized_height = max(1, resized_width * image_height // image_width)
    if isinstance(image_input, DeclaredImage) and image_input.pad_at_end:
        return resized_width, resized_height, 0, 0
    # A model with a `DeclaredImage` is cropped as by torchvision's CenterCrop, which rounds the offset. Others are
    # cropped as by the transformers library, which truncates it.
    round_offset = round if isinstance(image_input, DeclaredImage) and image_input.fit != "pad" else int
    left, top = round_offset((resized_width - width) / 2), round_offset((resized_height - height) / 2)
    return resized_width, resized_height, left, top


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
