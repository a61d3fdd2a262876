"""Compresses a source's frame for the helper that runs the model, and restores it there (ADR 106).

A frame has already been fitted to the model's input. It travels as an image file of that size, in place of the first
input. Each frame is compressed by itself, so that any helper can take over at any frame.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from functools import cache
from io import BytesIO
from math import prod
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import Signature
from fog_learning.data.images.pixels import BadImage, decode_image
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.checks import DTYPES, photo_machines
from fog_learning.serving.inference.detections import photo_feed
from fog_learning.serving.inference.media import IMAGE_FORMATS, scaled_pixels, unscaled_pixels
from fog_learning.serving.inference.messages import InferTensor, InferTensors, pack_bytes, unpack_bytes
from fog_learning.serving.inference.split_settings import frame_bytes

JPEG_STEPS: Final = (1, 2, 3, 4, 5, 6, 7, 8, 10, 12, 16, 20, 28, 40, 80, 255)
"""The quantisation steps to choose from, each for all frequencies alike."""


def frame_tensors(pixels: NDArray[Any], signature: Signature) -> InferTensors:
    """Turn the result of `fit_image` into the graph's inputs for one row."""
    feed = photo_feed(signature, model_row(pixels, signature)[None])
    return tuple(array_tensor(spec, feed[spec.name]) for spec in signature.inputs if spec.name in feed)


def model_row(pixels: NDArray[Any], signature: Signature) -> NDArray[Any]:
    """Turn the result of `fit_image` into one row of the model's input, without the batch axis."""
    spec = signature.inputs[0]
    if signature.declared_image:
        pixels = scaled_pixels(pixels, signature.declared_image)
    return pixels.astype(DTYPES[spec.datatype], order="C").reshape(signature.file_row_shape)


def compressed_frame(inputs: InferTensors, signature: Signature) -> InferTensors:
    """Return the file for a frame's `frame_tensors`, followed by the name of its machine if it has one."""
    image = signature.accepted_image
    assert image is not None
    row = tensor_array(inputs[0])[0]
    if signature.declared_image:
        row = unscaled_pixels(row, signature.declared_image).round().clip(0, 255)
    file = _encode(row.astype(np.uint8).reshape(image.shape), frame_bytes(image))
    return InferTensor(inputs[0].name, "BYTES", (1,), pack_bytes([file])), *_machine(inputs, signature)


def restored_frame(inputs: InferTensors, signature: Signature) -> InferTensors:
    """The reverse of `compressed_frame`. Raises BadImage, for too many pixels before it decodes any."""
    image = signature.accepted_image
    assert image is not None
    (file,) = unpack_bytes(inputs[0].data, 1)
    try:
        pixels = decode_image(file, ImageInput(image.size, image.channels), IMAGE_FORMATS, prod(image.size))
    except BadImage:
        raise BadImage(f"the frame is not a JPEG or PNG image of {image.size[1]} x {image.size[0]} pixels") from None
    return *frame_tensors(pixels, signature), *_machine(inputs, signature)


def _machine(inputs: InferTensors, signature: Signature) -> InferTensors:
    return inputs[1:] if photo_machines(inputs, signature) else ()


def _encode(pixels: NDArray[Any], max_bytes: int) -> bytes:
    """Return a PNG if that fits, as it may for a small or a grey frame, and otherwise the finest JPEG that does."""
    from PIL import Image

    is_small, is_grey = pixels.size <= max_bytes, (pixels == pixels[0]).all()
    picture = Image.fromarray(pixels[0] if is_grey else pixels.transpose(1, 2, 0))
    if is_small or is_grey:
        picture.save(file := BytesIO(), "PNG", compress_level=1, compress_type=zlib.Z_RLE)
        if is_small or file.tell() <= max_bytes:
            return file.getvalue()

    @cache
    def jpeg(step: int) -> bytes:
        # The usual tables and halved colours drop what an eye does not miss, which may be what a model looks for.
        picture.save(file := BytesIO(), "JPEG", qtables=[[step] * 64], subsampling="4:4:4")
        return file.getvalue()

    finest = bisect_left(JPEG_STEPS[:-1], True, key=lambda step: len(jpeg(step)) <= max_bytes)
    return jpeg(JPEG_STEPS[finest])
