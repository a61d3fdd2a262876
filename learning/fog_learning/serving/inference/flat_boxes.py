"""Puts the objects that a detector found in a photo into flat JSON fields. Like `flat_answers`, it imports no numpy."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from fog_learning.serving.inference.photo_answers import Box

SCORE_DIGITS: Final = 3


def flat_detections(found: tuple[Any, Any, Any], class_names: Sequence[str]) -> dict[str, Any]:
    """Return the fields for the `Detections` of one photo, whose boxes are in pixels. See `flat_boxes`."""
    boxes, scores, classes = found
    objects = zip(classes.tolist(), scores.tolist(), boxes.tolist(), strict=True)
    return flat_boxes([Box(class_names[number], score, *edges) for number, score, edges in objects], class_names)


def flat_boxes(boxes: Iterable[Box], class_names: Sequence[str]) -> dict[str, Any]:
    """Return `count`, `counts` and `boxes` for one photo.

    `counts` has every class, also those that were not found, so that a dashboard sees a count fall to 0.
    """
    counts = dict.fromkeys(class_names, 0)
    fields = []
    for box in boxes:
        counts[box.name] += 1
        fields.append({"class": box.name, "score": round(box.score, SCORE_DIGITS), "box": [*map(round, box.edges)]})
    return {"count": len(fields), "counts": counts, "boxes": fields}
