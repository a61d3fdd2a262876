"""A flight as a GIF, drawn with pillow."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from io import BytesIO
from typing import Any, Final

from PIL import Image, ImageColor, ImageDraw, ImageFont

from fog_learning.research.environments.animation.flight import FlightRecord, Xy
from fog_learning.research.environments.animation.scene import (
    HEIGHT,
    INK,
    NONE,
    PAPER,
    PAUSE_STEPS,
    STEP_S,
    WIDTH,
    Caption,
    SceneShape,
    Sprite,
    Stroke,
    scene_of,
)

FRAMES: Final = 100
"""Frames between the steps are added up to about this number."""
_ZOOM: Final = 2
"""pillow does not smooth edges, so a frame is drawn this much larger and then reduced."""


def flight_gif(flight: FlightRecord, title: str) -> bytes:
    """The bytes of the file."""
    shapes, steps = scene_of(flight, title), len(flight.steps) - 1
    per_step = max(1, min(4, FRAMES // steps))
    first, *others = (_frame(shapes, frame / per_step) for frame in range(steps * per_step + 1))
    durations_ms = [round(1000 * STEP_S / per_step)] * len(others) + [round(1000 * STEP_S * PAUSE_STEPS)]
    content = BytesIO()
    first.save(content, "GIF", save_all=True, append_images=others, duration=durations_ms, loop=0)
    return content.getvalue()


def _frame(shapes: Sequence[SceneShape], moment: float) -> Any:
    """moment: in steps."""
    picture = Image.new("RGB", (WIDTH * _ZOOM, HEIGHT * _ZOOM), PAPER)
    pen, step = ImageDraw.Draw(picture, "RGBA"), int(moment + 0.5)
    for shape in shapes:
        match shape:
            case Sprite():
                x, y = _between(shape.places, moment)
                for disc in shape.discs:
                    if (colour := _at(disc.colours, step)) != NONE:
                        box = [(x + disc.offset[0] + side, y + disc.offset[1] + side) for side in (-disc.radius, disc.radius)]
                        pen.ellipse(_zoomed(box), (*ImageColor.getrgb(colour), round(255 * disc.opacity)))
            case Stroke():
                points = [*shape.points[: int(moment) + 1], _between(shape.points, moment)] if shape.grows else shape.points
                pen.line(_zoomed(points), shape.colour, round(shape.width * _ZOOM))
            case Caption():
                pen.text(_zoomed([shape.place])[0], _at(shape.texts, step), INK, _font(shape.size * _ZOOM), anchor="ls")
    return picture.reduce(_ZOOM).quantize(255, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE)


def _at(track: Sequence[str], step: int) -> str:
    return track[min(step, len(track) - 1)]


def _between(places: Sequence[Xy], moment: float) -> Xy:
    (x, y), (next_x, next_y) = (places[min(int(moment) + later, len(places) - 1)] for later in (0, 1))
    return x + (next_x - x) * (moment % 1), y + (next_y - y) * (moment % 1)


def _zoomed(points: Sequence[Xy]) -> list[Xy]:
    return [(x * _ZOOM, y * _ZOOM) for x, y in points]


@cache
def _font(size: int) -> Any:
    return ImageFont.load_default(size)
