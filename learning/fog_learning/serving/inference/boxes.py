"""Converts the boxes that a model gives from fractions of its input to fractions or pixels of the original photo.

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
from fog_learning.data.images.pixels import Framing, Region
from fog_learning.models.boxes import Detections
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.detections import decode_detections
from fog_learning.serving.inference.flat_answers import locates_anomalies
from fog_learning.serving.inference.messages import InferTensor, InferTensors
from fog_learning.serving.inference.photo_answers import Box, is_photo_answer, unpack_boxes


def boxes_in_photos(boxes: Array, seen: Sequence[Region]) -> Array:
    """Convert one box for each photo. With black bars around a photo, a box may reach beyond 0 and 1."""
    regions = np.array(seen)
    corners, sizes = regions[:, :2], regions[:, 2:] - regions[:, :2]
    return np.asarray(np.tile(corners, 2) + boxes * np.tile(sizes, 2))


def detections_in_photo(found: Detections, seen: Region, size: tuple[int, int]) -> Detections:
    """Convert boxes from fractions of the input to pixels of the upright photo, which has this width and height.

    The boxes are clipped to the part of the photo that the model saw. Those that lie wholly outside it, as in the black
    bars, are dropped.
    """
    fractions = boxes_in_photos(found.boxes.clip(0, 1), [seen]).clip(0, 1)
    boxes = (fractions * np.tile(size, 2)).astype(np.float32)
    has_area = (boxes[:, 2:] > boxes[:, :2]).all(1)
    return found._replace(boxes=boxes).select(has_area)


def named_boxes(found: Detections, framing: Framing, class_names: Sequence[str]) -> list[Box]:
    """Do the same as `detections_in_photo`, and name the classes."""
    boxes, scores, classes = detections_in_photo(found, *framing)
    objects = zip(classes.tolist(), scores.astype(np.float32).tolist(), boxes.tolist(), strict=True)
    return [Box(class_names[number], score, *edges) for number, score, edges in objects]


def frame_detections(signature: Signature, outputs: InferTensors, min_score: float | None) -> Detections:
    """Return the objects in one frame, from the graph's own outputs or from the boxes of a helper that has run it."""
    assert signature.detector
    if is_photo_answer(signature, outputs):
        (boxes,) = unpack_boxes(outputs)
        return Detections(
            np.array([box.edges for box in boxes], np.float32).reshape(-1, 4),
            np.array([box.score for box in boxes], np.float32),
            np.array([signature.detector.classes.index(box.name) for box in boxes], np.int64),
        )
    signature = signature if min_score is None else with_min_score(signature, min_score)
    (found,) = decode_detections(signature, {tensor.name: tensor_array(tensor) for tensor in outputs})
    return found


def with_min_score(signature: Signature, min_score: float) -> Signature:
    """Return the signature of a detector that leaves out the boxes below this score."""
    assert signature.detector
    return replace(signature, detector=replace(signature.detector, min_score=min_score))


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
