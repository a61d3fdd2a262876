"""Decodes the outputs of a detector's graph into the objects of each photo."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.models.boxes import Detections, best_detections


def decode_detections(signature: Signature, outputs: Mapping[str, Array]) -> list[Detections]:
    """Return the objects of each row, with boxes in fractions of the model's input. They may reach beyond 0 and 1."""
    detector, image = signature.detector, signature.accepted_image
    assert detector and image
    height, width = image.size
    found = []
    for row in outputs[signature.outputs[0].name]:
        centres, sizes = row[:2].T, row[2:4].T
        boxes = np.hstack([centres - sizes / 2, centres + sizes / 2]) / np.float32([width, height, width, height])
        found.append(best_detections(boxes, row[4:].T, detector.min_score, detector.max_overlap))
    return found
