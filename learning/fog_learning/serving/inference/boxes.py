"""Converts the boxes that a model gives from fractions of its input to fractions of the original photo.

A model sees a photo after it has been cropped, padded or stretched. Whoever fits the photo knows the `seen` region,
which is the part of the photo that the input covers, and converts the boxes: the node for a file in a request, the
client for a file that it decodes itself, and the feed for a camera or a folder of photos.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from fog_common.wire.data.anomalies import BOX_OUTPUT, PATCHES_BOX_OUTPUT
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.data.images.pixels import Region
from fog_learning.models.boxes import Detections
from fog_learning.serving.inference.flat_answers import locates_anomalies
from fog_learning.serving.inference.messages import InferTensor, InferTensors


def boxes_in_photos(boxes: Array, seen: Sequence[Region]) -> Array:
    """Convert one box for each photo. With black bars around a photo, a box may reach beyond 0 and 1."""
    regions = np.array(seen)
    corners, sizes = regions[:, :2], regions[:, 2:] - regions[:, :2]
    return np.asarray(np.tile(corners, 2) + boxes * np.tile(sizes, 2))


def detections_in_photo(found: Detections, seen: Region, size: tuple[int, int]) -> Detections:
    """Convert boxes from fractions of the input to pixels of the upright photo, which has this width and height.

    The boxes are clipped to the photo. Those that lie wholly outside it, as in the black bars, are dropped.
    """
    boxes = (boxes_in_photos(found.boxes, [seen]).clip(0, 1) * np.tile(size, 2)).astype(np.float32)
    has_area = (boxes[:, 2:] > boxes[:, :2]).all(1)
    return found._replace(boxes=boxes).select(has_area)


def with_boxes_in_photos(signature: Signature, outputs: InferTensors, seen: Sequence[Region]) -> InferTensors:
    """Return the outputs with converted boxes. `seen` has a region for each row, or none if no photo was fitted."""
    if not (seen and locates_anomalies(signature)):
        return outputs
    return tuple(_converted(tensor, seen) for tensor in outputs)


def _converted(tensor: InferTensor, seen: Sequence[Region]) -> InferTensor:
    if tensor.name not in (BOX_OUTPUT, PATCHES_BOX_OUTPUT):
        return tensor
    if (tensor.datatype, tensor.shape) != ("FP32", (len(seen), 4)):  # a client checks a node's answer only later
        return tensor
    boxes = boxes_in_photos(np.frombuffer(tensor.data, np.float32).reshape(-1, 4), seen)
    if tensor.name == BOX_OUTPUT:
        boxes = boxes.clip(0, 1)
    return replace(tensor, data=boxes.astype(np.float32).tobytes())
