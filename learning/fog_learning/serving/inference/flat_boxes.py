"""Puts the objects that a detector found in a photo into flat JSON fields. Like `flat_answers`, it imports no numpy."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from fog_learning.models.boxes import Detections

SCORE_DIGITS: Final = 3


def flat_detections(found: Detections, class_names: Sequence[str]) -> dict[str, Any]:
    """Return the fields for one photo, whose boxes are in pixels. See `flat_boxes`."""
    names = [class_names[number] for number in found.classes.tolist()]
    return flat_boxes(zip(names, found.scores.tolist(), found.boxes.tolist(), strict=True), class_names)


def flat_boxes(objects: Iterable[tuple[str, float, Sequence[float]]], class_names: Sequence[str]) -> dict[str, Any]:
    """Return `count`, `counts` and `boxes` for objects that are each a class name, a score and a box in pixels.

    `counts` has every class, also those that were not found, so that a dashboard sees a count fall to 0.
    """
    counts = dict.fromkeys(class_names, 0)
    boxes = []
    for name, score, box in objects:
        counts[name] = counts.get(name, 0) + 1
        boxes.append({"class": name, "score": round(score, SCORE_DIGITS), "box": [round(edge) for edge in box]})
    return {"count": len(boxes), "counts": counts, "boxes": boxes}
