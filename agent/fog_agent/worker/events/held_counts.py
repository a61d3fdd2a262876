"""Decides when a detector's count of a class has changed for the hold time. It uses no clock.

A count may wander or keep rising, so that no single value ever lasts. What has to last is therefore only that the
answers lie above the reported count, or below it. Each class is followed on its own, so that one which flickers neither
delays nor repeats the events of another.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any, Final

from fog_common.grouping import grouped

Boxes = list[dict[str, Any]]
ROUNDING_S: Final = 1e-4
SIGHTING_WEIGHT: Final = 3.0
"""An answer that still shows the objects takes back this many times its time from a fall of the count.

So a count rises if over half of the answers show more, but falls only if over three quarters show fewer. An object
whose score flickers around the threshold stays counted, or stays uncounted.
"""


@dataclass(slots=True)
class _Run:
    """The answers on one side of the reported count."""

    lead_s: float | None = None
    """How much longer the answers have been on this side than not. It is None while they have no lead."""
    tally: Counter[int] = field(default_factory=Counter)
    """How often each count has come during the lead."""
    usual_boxes: Boxes | None = None
    """Those of the newest answer whose count had the majority."""

    def extend(self, boxes: Boxes, step_s: float, hold_s: float) -> Boxes | None:
        """Take an answer on this side. Once the lead is long enough, return the boxes that make the new count.

        They are this answer's, unless most of the answers had another count, which makes it an outlier.
        """
        self.lead_s = 0.0 if self.lead_s is None else self.lead_s + step_s
        self.tally[len(boxes)] += 1
        half = self.tally.total() / 2
        if self.tally[len(boxes)] > half:
            self.usual_boxes = boxes
        elif self.usual_boxes is not None and self.tally[len(self.usual_boxes)] <= half:
            self.usual_boxes = None
        if self.lead_s < hold_s - ROUNDING_S:
            return None
        return boxes if self.usual_boxes is None else self.usual_boxes

    def shorten(self, step_s: float) -> None:
        if self.lead_s is not None:
            self.lead_s -= step_s
            if self.lead_s < -ROUNDING_S:
                self.lead_s = None
                self.tally.clear()


@dataclass(slots=True)
class _HeldCount:
    count: int = -1
    """It is -1 until a count has lasted, so that the first one is a rise."""
    boxes: Boxes = field(default_factory=list)
    """Those of the newest answer that had this count."""
    rise: _Run = field(default_factory=_Run)
    fall: _Run = field(default_factory=_Run)

    def follow(self, boxes: Boxes, step_s: float, hold_s: float) -> bool:
        """Take the boxes of this class in the next answer, and return whether the count has changed."""
        count = len(boxes)
        if count <= self.count:
            self.rise.shorten(step_s)
        if count >= self.count:
            self.fall.shorten(SIGHTING_WEIGHT * step_s)
        if count == self.count:
            self.boxes = boxes
            return False
        run = self.rise if count > self.count else self.fall
        lasting = run.extend(boxes, step_s, hold_s)
        if lasting is None:
            return False
        self.count, self.boxes = len(lasting), lasting
        self.rise, self.fall = _Run(), _Run()
        return True


class HeldCounts:
    """The lasting count of each class of one source."""

    def __init__(self) -> None:
        self._by_class: dict[str, _HeldCount] = {}

    def follow(self, fields: dict[str, Any], step_s: float, hold_s: float, kept: Container[str] = ()) -> bool:
        """Take the answer that came `step_s` after the previous one, and return whether a count has changed.

        The classes in `kept` pass over this answer.
        """
        if not self._by_class:
            self._by_class = {name: _HeldCount() for name in fields["counts"]}
        boxes_by_class = grouped((box["class"], box) for box in fields["boxes"])
        has_changed = False
        for name, held in self._by_class.items():
            if name not in kept:
                has_changed |= held.follow(boxes_by_class.get(name, []), step_s, hold_s)
        return has_changed

    def fields(self) -> dict[str, Any] | None:
        """Return the lasting counts with their boxes, or None until each class has one."""
        counts = {name: held.count for name, held in self._by_class.items()}
        if -1 in counts.values():
            return None
        boxes = [box for held in self._by_class.values() for box in held.boxes]
        boxes.sort(key=lambda box: -box["score"])
        return {"count": len(boxes), "counts": counts, "boxes": boxes}
