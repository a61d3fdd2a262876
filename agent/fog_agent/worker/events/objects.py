"""Turns a detector's outputs for one frame or photo into the fields of an event."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from fog_agent.sources.base import Example
from fog_agent.sources.image_rows import region_box
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import counted_classes
from fog_learning.serving.inference.boxes import detections_in_photo, frame_detections
from fog_learning.serving.inference.flat_boxes import flat_detections
from fog_learning.serving.inference.messages import InferTensors


def object_fields(
    signature: Signature, outputs: InferTensors, example: Example, count_classes: Sequence[str], min_score: float | None
) -> dict[str, Any]:
    """Return `count`, `counts` and `boxes` for the source's region, with the boxes in pixels of the whole frame.

    `outputs` are as for `frame_detections`. `count_classes` and `min_score` are the job's keys.
    """
    detector = signature.detector
    assert detector and example.seen and example.region
    found = detections_in_photo(frame_detections(signature, outputs, min_score), example.seen, example.size)
    # The bars that pad a region lie over the rest of the frame, which the model has not seen.
    left, top, right, bottom = region_box(example.region, *example.size)
    boxes = found.boxes.clip((left, top, left, top), (right, bottom, right, bottom))
    has_area = (boxes[:, 2:] - boxes[:, :2] >= 1).all(1)
    counted = dict.fromkeys(counted_classes(detector, count_classes))
    is_counted = np.array([detector.classes[number] in counted for number in found.classes], bool)
    fields = flat_detections(found._replace(boxes=boxes).select(has_area & is_counted), detector.classes)
    return fields | {"counts": {name: fields["counts"][name] for name in counted}}
