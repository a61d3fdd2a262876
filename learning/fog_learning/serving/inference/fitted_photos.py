"""Lets a client fit a photo to a detector's input itself, and still have the node find the boxes.

A tensor would be answered with the graph's raw outputs, which often have megabytes. So the client sends the fitted
pixels as a PNG file that the node's own fitting leaves unchanged, and converts the boxes in that file to the photo.
"""

from __future__ import annotations

from collections.abc import Sequence
from io import BytesIO

import numpy as np

from fog_common.wire.data.media import ImageInput
from fog_learning.core.arrays import Array
from fog_learning.data.images.pixels import Framing, fitted_region
from fog_learning.models.boxes import Detections
from fog_learning.serving.inference.boxes import named_boxes
from fog_learning.serving.inference.photo_answers import Box


def fitted_png(pixels: Array, image_input: ImageInput) -> bytes:
    """Encode the pixels of `decode_photo`. They get a black frame if the model crops the centre of a larger size."""
    from PIL import Image

    fitted = Image.fromarray(pixels.transpose(1, 2, 0) if image_input.channels == 3 else pixels[0])
    canvas = Image.new(fitted.mode, _canvas_size(image_input))
    canvas.paste(fitted, _input_corner(image_input))
    file = BytesIO()
    canvas.save(file, "PNG", compress_level=1)
    return file.getvalue()


def boxes_in_original(boxes: Sequence[Box], image_input: ImageInput, framing: Framing) -> list[Box]:
    """Convert the boxes that were found in a `fitted_png` to the pixels of the photo that it was made of."""
    edges = np.array([box.edges for box in boxes]).reshape(-1, 4)
    fractions = (edges - np.tile(_input_corner(image_input), 2)) / np.tile(image_input.size[::-1], 2)
    found = Detections(fractions, np.array([box.score for box in boxes]), np.arange(len(boxes)))
    return named_boxes(found, framing, [box.name for box in boxes])


def _canvas_size(image_input: ImageInput) -> tuple[int, int]:
    height, width = image_input.resize or image_input.size
    return width, height


def _input_corner(image_input: ImageInput) -> tuple[int, int]:
    """Return the left and top of the model's input in the canvas."""
    width, height = _canvas_size(image_input)
    left, top, _, _ = fitted_region((width, height), image_input)
    return round(left * width), round(top * height)
