"""Packs the objects that a detector found in photos into the tensors of an answer, and unpacks them again.

`fog_common.wire.data.boxes` describes the tensors. The module uses no numpy, because the worker's pure core reads them.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from fog_common.wire.data.boxes import BOXES_OUTPUT, CLASSES_OUTPUT, COUNT_OUTPUT, MAX_BOXES, SCORES_OUTPUT
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.serving.inference.messages import InferTensor, InferTensors, pack_texts, unpack_texts

PHOTO_OUTPUTS: Final = (
    TensorSpec(BOXES_OUTPUT, "FP32", (-1, -1, 4)),
    TensorSpec(SCORES_OUTPUT, "FP32", (-1, -1)),
    TensorSpec(CLASSES_OUTPUT, "BYTES", (-1, -1)),
    TensorSpec(COUNT_OUTPUT, "INT64", (-1,)),
)


class Box(NamedTuple):
    """An object that a detector has found in a photo.

    Attributes:
        name: The name of its class.
        score: How sure the model is, from 0 to 1.
        left: Its left edge, in pixels from the left of the upright photo.
        top: Its top edge, in pixels from the top.
        right: Its right edge.
        bottom: Its bottom edge.
    """

    name: str
    score: float
    left: float
    top: float
    right: float
    bottom: float

    @property
    def edges(self) -> tuple[float, float, float, float]:
        """The left, top, right and bottom edge, as Pillow's `crop` and `rectangle` take them."""
        return self.left, self.top, self.right, self.bottom


_PADDING: Final = Box("", 0.0, 0.0, 0.0, 0.0, 0.0)


def is_photo_answer(signature: Signature, outputs: InferTensors) -> bool:
    """Whether these are all the tensors that answer photos. A graph's own outputs never have classes as text."""
    expected = [(spec.name, spec.datatype) for spec in PHOTO_OUTPUTS]
    return bool(signature.detector) and [(tensor.name, tensor.datatype) for tensor in outputs] == expected


def pack_boxes(photos: Sequence[Sequence[Box]]) -> InferTensors:
    """Return the tensors for the boxes of each photo, padded to the largest count."""
    counts = [len(boxes) for boxes in photos]
    shape = (len(photos), max(counts))
    padded = [box for boxes in photos for box in (*boxes, *[_PADDING] * (shape[1] - len(boxes)))]
    return (
        InferTensor(BOXES_OUTPUT, "FP32", (*shape, 4), b"".join(struct.pack("<4f", *box.edges) for box in padded)),
        InferTensor(SCORES_OUTPUT, "FP32", shape, struct.pack(f"<{len(padded)}f", *(box.score for box in padded))),
        InferTensor(CLASSES_OUTPUT, "BYTES", shape, pack_texts(box.name for box in padded)),
        InferTensor(COUNT_OUTPUT, "INT64", shape[:1], struct.pack(f"<{len(counts)}q", *counts)),
    )


def unpack_boxes(outputs: InferTensors) -> list[list[Box]]:
    """Return the boxes of each photo from an answer of `pack_boxes`."""
    boxes, scores, classes, counts = outputs
    photo_count, length = scores.shape
    names = unpack_texts(classes.data, photo_count * length)
    values = zip(names, struct.iter_unpack("<f", scores.data), struct.iter_unpack("<4f", boxes.data), strict=True)
    padded = [Box(name, *score, *edges) for name, score, edges in values]
    return [
        padded[index * length : index * length + count]
        for index, (count,) in enumerate(struct.iter_unpack("<q", counts.data))
    ]


def photo_answer_problem(signature: Signature, outputs: InferTensors, photo_count: int) -> str | None:
    """Return what is wrong with a node's answer to photos, or None. Each tensor's data must fit its shape."""
    if not (signature.detector and is_photo_answer(signature, outputs)):
        return "has no boxes"
    boxes, _, _, counts = outputs
    length = boxes.shape[1] if len(boxes.shape) == 3 else 0
    shapes = [(photo_count, length, 4), (photo_count, length), (photo_count, length), (photo_count,)]
    if [tensor.shape for tensor in outputs] != shapes or length > MAX_BOXES:
        return "has boxes of the wrong shape"
    if not all(0 <= count <= length for (count,) in struct.iter_unpack("<q", counts.data)):
        return "counts boxes that it does not have"
    class_names = set(signature.detector.classes)
    for box in (box for photo in unpack_boxes(outputs) for box in photo):
        if box.name not in class_names:
            return "names a class that the model does not have"
        if not (0 <= box.left <= box.right < inf and 0 <= box.top <= box.bottom < inf and -inf < box.score < inf):
            return "has a box with impossible numbers"
    return None
