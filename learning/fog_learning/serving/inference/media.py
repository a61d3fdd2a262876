"""The image files or texts of a request as the numbers that its model takes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fog_common.wire.serving import Signature
from fog_learning.data.errors import DataError
from fog_learning.data.pixels import BadImage, decoded
from fog_learning.data.tokens import TextTokenizer
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.messages import InferTensor, unpacked_bytes, unpacked_texts

FORMATS: Final = ("JPEG", "PNG")
MOST_PIXELS: Final = 25_000_000
"""As in fog_learning.data.pixels. Decoding takes 4 bytes for each."""


def media_rows(tensor: InferTensor, signature: Signature, tokenizer: TextTokenizer | None, given_up: Callable[[], bool] = bool) -> NDArray[Any]:
    """tensor: was checked. given_up: is asked before each image. DataError, which quotes nothing of the input."""
    count, dtype = tensor.shape[0], DTYPES[signature.inputs[0].datatype]
    if tokenizer is not None:
        texts = unpacked_texts(tensor.data, count)
        if empty := next((at for at, text in enumerate(texts, 1) if not text.strip()), 0):
            raise DataError(f"text {empty} is empty")
        return tokenizer(texts).astype(dtype)
    if not signature.image:
        raise DataError("this node has no tokenizer for the model")
    rows = np.empty((count, *signature.image.shape), dtype)
    for at, content in enumerate(unpacked_bytes(tensor.data, count)):
        if given_up():
            raise DataError("the images were not decoded within the deadline")
        try:
            rows[at] = decoded(content, signature.image, FORMATS, MOST_PIXELS)
        except BadImage as error:
            raise DataError(f"{f'image {at + 1}' if count > 1 else 'the image'} {error}") from None
    return rows
