"""The form in which a node stores the inputs of one example. Each has one row, and the machine's name is not among them."""

from __future__ import annotations

from collections.abc import Mapping
from io import BytesIO
from typing import Final

import numpy as np

from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array, Arrays

_PNG: Final = ".png"


def pack_inputs(inputs: Mapping[str, Array], signature: Signature) -> bytes:
    """Photos are compressed without loss, because a model that has learned a JPEG's artefacts would miss them later."""
    packed = Arrays()
    for name, array in inputs.items():
        is_photo = signature.accepted_image and array.ndim == 4 and array.shape[1] == 3
        if is_photo and ((pixels := array.clip(0, 255).astype(np.uint8)) == array).all():
            packed[name + _PNG] = _png_of(pixels[0])
        else:
            packed[name] = array
    return bytes(packed.encode())


def unpack_inputs(content: bytes) -> Mapping[str, Array]:
    """A photo may come back with another dtype."""
    arrays = Arrays.decode(content)
    return {
        name.removesuffix(_PNG): _pixels_of(each)[None] if name.endswith(_PNG) else each
        for name, each in arrays.items()
    }


def _png_of(pixels: Array) -> Array:
    from PIL import Image

    is_grey, file = (pixels == pixels[0]).all(), BytesIO()
    Image.fromarray(pixels[0] if is_grey else pixels.transpose(1, 2, 0)).save(file, "PNG", compress_level=1)
    return np.frombuffer(file.getvalue(), np.uint8)


def _pixels_of(png: Array) -> Array:
    from PIL import Image

    with Image.open(BytesIO(png.tobytes()), formats=["PNG"]) as image:
        return np.ascontiguousarray(np.asarray(image.convert("RGB")).transpose(2, 0, 1))
