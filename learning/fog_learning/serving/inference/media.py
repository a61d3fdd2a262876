"""Decodes the image files, recordings or texts in an inference request into the model's input array.

Each becomes one row, or several pieces if it is longer than the model takes. Nodes use this module, and so do clients
that decode files themselves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import starmap
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fog_common.wire.data.media import DeclaredImage
from fog_common.wire.serving.deployment import Signature
from fog_learning.data.errors import DataError
from fog_learning.data.images.pixels import BadImage, Framing, decode_photo
from fog_learning.data.sound import BadSound, decode_sound
from fog_learning.data.tokens import TextTokenizer
from fog_learning.serving.inference.checks import DTYPES, IMAGE_MAGIC_BYTES, MAX_MEDIA_ITEMS
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES, InferTensor, unpack_bytes, unpack_texts
from fog_learning.serving.inference.pieces import joins_pieces

IMAGE_FORMATS: Final = ("JPEG", "PNG")
MAX_PIXELS: Final = 25_000_000
"""The most pixels in a request's image (see `fog_learning.data.images.pixels`). Decoding takes 4 bytes for each."""
MAX_SOUND_BYTES: Final = 1 << 30
"""The largest sound file that a client reads."""


class DecodedRows(NamedTuple):
    rows: NDArray[Any]
    framings: Sequence[Framing] = ()
    """For images, how each was fitted into its row."""
    pieces: Sequence[int] = ()
    """The number of rows that each file or text has become."""

    def whole_rows(self, signature: Signature) -> NDArray[Any]:
        """Return the rows to a caller that cannot join answers. Raise DataError if an example has several."""
        if len(self.rows) > len(self.pieces):
            sound, text = signature.sound, signature.text
            length = f"{sound.length / sound.rate:.3g} s" if sound else f"{text.max_tokens if text else 0} tokens"
            raise DataError(f"the model takes {length} at a time, and a {signature.media_noun} is longer; divide it")
        return self.rows


def _joined(parts: Iterable[DecodedRows], signature: Signature, max_bytes: float = inf) -> DecodedRows:
    """Put the rows of several files or texts together. Raise DataError if the model could not answer them."""
    decoded, added_bytes = [], 0
    for part in parts:
        decoded.append(part)
        added_bytes += part.rows[1:].nbytes
        if added_bytes > max_bytes:
            raise DataError(f"the {signature.media_noun}s are too long for one request; divide them")
    rows = np.concatenate([part.rows for part in decoded], dtype=DTYPES[signature.inputs[0].datatype], casting="unsafe")
    joined = DecodedRows(
        rows, [each for part in decoded for each in part.framings], [len(part.rows) for part in decoded]
    )
    if not joins_pieces(signature):
        joined.whole_rows(signature)
    return joined


def decode_media(
    tensor: InferTensor, signature: Signature, tokenizer: TextTokenizer | None, is_cancelled: Callable[[], bool] = bool
) -> DecodedRows:
    """Decode the files or texts of a validated tensor into rows.

    `is_cancelled` is called before each file, and never cancels by default, since `bool()` is False.
    Raises DataError, whose message quotes nothing of the input.
    """
    count = tensor.shape[0]
    noun = signature.media_noun
    if tokenizer is not None:
        texts = unpack_texts(tensor.data, count)
        for number, text in enumerate(texts, 1):
            if not text.strip():
                raise DataError(f"text {number} is empty")
        max_bytes = MAX_MEDIA_ITEMS * 4 * tokenizer.max_tokens  # of int32
        return _joined((DecodedRows(tokenizer(text, MAX_MEDIA_ITEMS + 2)) for text in texts), signature, max_bytes)
    if not signature.takes_files:
        raise DataError("this node has no tokenizer for the model")

    def decode(index: int, content: bytes) -> DecodedRows:
        if is_cancelled():
            raise DataError(f"the {noun}s were not decoded within the deadline")
        try:
            return _decode_file(content, signature, IMAGE_FORMATS, MAX_PIXELS)
        except (BadImage, BadSound) as error:
            subject = f"{noun} {index + 1}" if count > 1 else f"the {noun}"
            problem = "is damaged; with curl, use --data-binary in place of -d" if _lost_line_breaks(content) else error
            raise DataError(f"{subject} {problem}") from None

    return _joined(starmap(decode, enumerate(unpack_bytes(tensor.data, count))), signature, MAX_TENSOR_BYTES)


def _lost_line_breaks(content: bytes) -> bool:
    """Whether an image has none of the bytes that `curl -d` strips from a file. Nearly every intact one has some."""
    return content.startswith(IMAGE_MAGIC_BYTES) and b"\n" not in content and b"\r" not in content


def file_rows(sources: list[Path | bytes], signature: Signature) -> NDArray[Any]:
    """Return only the rows of `decode_files`."""
    return decode_files(sources, signature).whole_rows(signature)


def decode_files(sources: list[Path | bytes], signature: Signature, index_offset: int = 0) -> DecodedRows:
    """Decode the caller's own files into rows. Raises DataError.

    Unlike in a request, images may be larger and in any format that Pillow reads. `index_offset` is the number of
    earlier files, for numbering them in errors.
    """
    parts = []
    for index, source in enumerate(sources, index_offset):
        with naming_the_file(source, index, signature):
            parts.append(_decode_file(source, signature))
    return _joined(parts, signature)


@contextmanager
def naming_the_file(source: Path | bytes, index: int, signature: Signature) -> Iterator[None]:
    """Turn an error in decoding one of the caller's own files into a DataError with its path, or else its number."""
    try:
        yield
    except (BadImage, BadSound) as error:
        subject = f"{signature.media_noun} {index + 1}" if isinstance(source, bytes) else source
        raise DataError(f"{subject} {error}") from None


def read_sound_file(file: Path) -> bytes:
    """Return a file's bytes. Raises BadSound if it is too large or cannot be read."""
    try:
        if file.stat().st_size > MAX_SOUND_BYTES:
            raise BadSound(f"has more than {MAX_SOUND_BYTES >> 20} MB; cut out the part that matters")
        return file.read_bytes()
    except OSError as error:
        raise BadSound(f"cannot be read: {error.strerror}") from None


def _decode_file(source: Path | bytes, signature: Signature, *image_limits: Any) -> DecodedRows:
    """Decode one file into rows. `image_limits` are the allowed formats and the most pixels, or empty for defaults."""
    spec = signature.inputs[0]
    framings = []
    if sound := signature.sound:
        # Samples are decoded to the range -1 to 1, and the model's `scale` starts at -1 or at -32768.
        amplitude = -sound.scale[0]
        values = decode_sound(source if isinstance(source, bytes) else read_sound_file(source), sound) * amplitude
        if spec.datatype == "INT16":
            values = values.round().clip(*sound.scale)
    else:
        image = signature.accepted_image  # a DeclaredImage if there is one, or else the plain image format
        assert image is not None
        values, framing = decode_photo(source, image, *image_limits)
        framings.append(framing)
        if isinstance(image, DeclaredImage):
            values = scaled_pixels(values, image)
    return DecodedRows(values.reshape(-1, *signature.file_row_shape), framings)


def scaled_pixels(pixels: NDArray[Any], image: DeclaredImage) -> NDArray[Any]:
    """Convert RGB or grey bytes of `image.shape` to the model's scale and axis order, in float32 like torchvision."""
    low, high = image.scale
    if image.bgr:
        pixels = pixels[::-1]
    # Decoded pixels have their channels interleaved in memory, and NumPy is slow if its inner loop has three elements.
    values: NDArray[Any] = pixels.astype(np.float32, order="C")
    values /= np.float32(255 / (high - low))
    values += np.float32(low)
    values -= _by_channel(image.mean, 0)
    values /= _by_channel(image.std, 1)
    return values.transpose(1, 2, 0) if image.channels_last else values


def unscaled_pixels(row: NDArray[Any], image: DeclaredImage) -> NDArray[Any]:
    """The reverse of `scaled_pixels`, in floats that are neither rounded nor clipped."""
    low, high = image.scale
    if image.channels_last:
        values = row.reshape(*image.size, image.channels).transpose(2, 0, 1)
    else:
        values = row.reshape(image.shape)
    denormalised = values * _by_channel(image.std, 1) + _by_channel(image.mean, 0)
    pixels: NDArray[Any] = (denormalised - low) * (255 / (high - low))
    return pixels[::-1] if image.bgr else pixels


def _by_channel(values: tuple[float, ...], default: float) -> NDArray[Any]:
    return np.array(values or [default], np.float32)[:, None, None]
