"""A detector's signature, outputs and answers for tests of sources that count objects."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from fog_common.wire.data.boxes import Detector
from fog_common.wire.data.media import DeclaredImage
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.models.boxes import Detections
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.flat_boxes import flat_detections
from fog_learning.serving.inference.messages import InferTensors

SIDE = 64


def counter_signature(classes: Sequence[str] = ("cat", "dog"), **image_keys: Any) -> Signature:
    """Return the signature of a detector of the form `yolo`, which by default pads a photo with grey."""
    image = DeclaredImage((SIDE, SIDE), **{"scale": (0, 255)} | (image_keys or {"fit": "pad", "pad_value": 114}))
    return Signature(
        (TensorSpec("images", "FP32", (-1, 3, SIDE, SIDE)),),
        (TensorSpec("output0", "FP32", (-1, 4 + len(classes), -1)),),
        declared_image=image,
        detector=Detector("yolo", tuple(classes)),
    )


def head_outputs(signature: Signature, objects: Iterable[tuple[Sequence[float], int, float]]) -> InferTensors:
    """Return the graph's outputs for objects that are each a box in pixels of the input, a class and a score."""
    candidates = []
    for (left, top, right, bottom), number, score in objects:
        scores = [score * (index == number) for index in range(len(signature.detector.classes))]
        candidates.append([(left + right) / 2, (top + bottom) / 2, right - left, bottom - top, *scores])
    return (array_tensor(signature.outputs[0], np.array(candidates, np.float32).T[None].copy()),)


def counted(counts: dict[str, int]) -> dict[str, Any]:
    """Return the fields of an answer with so many objects of each class, the best first."""
    classes = np.repeat(np.arange(len(counts)), list(counts.values()))
    boxes = np.tile([1000.0, 1000.0, 1500.0, 1080.0], (len(classes), 1))
    return flat_detections(Detections(boxes, 0.9 - np.arange(len(classes)) / 1000, classes), list(counts))
