"""What the readers of the three label formats return."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from math import cos, radians, sin
from pathlib import Path
from typing import Final, NamedTuple

from fog_learning.data.base import DataError
from fog_learning.data.boxes.folder import Part

Edges = tuple[float, float, float, float]
"""The left, top, right and bottom edge."""
NO_PHOTO: Final = "labels whose photo is not in the folder are left out"
TWICE_LABELLED: Final = "photos that are labelled in several files keep the labels of the first; not read"
MAX_COORDINATE: Final = 1e12
MAX_BOXES_PER_PHOTO: Final = 10_000


@dataclass(slots=True)
class PhotoLabels:
    """The boxes of one photo as the label file `source` has them."""

    source: Path
    in_pixels: bool
    """If not, the edges are fractions of the photo."""
    declared_size: tuple[float, float] | None = None
    """The width and height that the file states."""
    names: list[str] = field(default_factory=list)
    edges: list[Edges] = field(default_factory=list)

    def add(self, name: str, edges: Edges, rotation: object = None) -> None:
        """Add a box. One with a `rotation` in degrees, as CVAT writes it, becomes the upright box around it."""
        if len(self.edges) >= MAX_BOXES_PER_PHOTO:
            raise label_error(
                self.source, f"has more than {MAX_BOXES_PER_PHOTO} boxes for one photo; cut it into tiles"
            )
        if rotation and (degrees := parse_numbers([rotation])) and degrees[0]:
            left, top, right, bottom = edges
            along, across = abs(cos(radians(degrees[0]))), abs(sin(radians(degrees[0])))
            width, height = right - left, bottom - top
            size = width * along + height * across, width * across + height * along
            edges = centred_edges((left + right) / 2, (top + bottom) / 2, *size)
        self.names.append(name)
        self.edges.append(edges)


class PartList(NamedTuple):
    """The photos that the file `source` assigns to a part."""

    part: Part
    source: Path
    photos: list[Path]


def parse_numbers(values: Iterable[object]) -> list[float] | None:
    """Convert numbers and their texts. Return None if any is no number that a coordinate can be."""
    try:
        numbers = list(map(float, values))  # type: ignore[arg-type]
    except (TypeError, ValueError, OverflowError):
        return None
    return numbers if sum(map(abs, numbers)) < MAX_COORDINATE else None  # NaN fails too


def declared_size(width: object, height: object) -> tuple[float, float] | None:
    """Return the size that a label file states, or None if it is missing or 0."""
    size = parse_numbers((width, height))
    return (size[0], size[1]) if size and min(size) >= 1 else None


def centred_edges(x: float, y: float, width: float, height: float) -> Edges:
    return x - width / 2, y - height / 2, x + width / 2, y + height / 2


def polygon_edges(points: Sequence[float]) -> Edges:
    """Return the box around the points x, y, x, y, …"""
    return min(points[::2]), min(points[1::2]), max(points[::2]), max(points[1::2])


def label_error(location: object, predicate: str) -> DataError:
    """Return the error for a label file. `predicate` follows the file's name, and must quote nothing from it."""
    return DataError(f"{location} {predicate}", f"a label file {predicate}")
