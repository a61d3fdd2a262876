"""Draws a flight (a recorded episode in which drones serve users) as an animated GIF, with pillow."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from io import BytesIO
from typing import Any, Final

from PIL import Image, ImageColor, ImageDraw, ImageFont

from fog_learning.environments.animation.flight import FlightRecord, Point
from fog_learning.environments.animation.scene import (
    BACKGROUND_COLOUR,
    HEIGHT,
    PAUSE_STEPS,
    STEP_S,
    TEXT_COLOUR,
    TRANSPARENT,
    WIDTH,
    Caption,
    SceneShape,
    Sprite,
    Stroke,
    build_scene,
)

TARGET_FRAME_COUNT: Final = 100
"""Interpolated frames are inserted between the steps until the animation has about this many."""
_SUPERSAMPLING: Final = 2
"""pillow does not smooth edges, so a frame is drawn this much larger and then reduced."""


def render_flight_gif(flight: FlightRecord, title: str) -> bytes:
    """Return the contents of the GIF file."""
    shapes = build_scene(flight, title)
    steps = len(flight.steps) - 1
    frames_per_step = max(1, min(4, TARGET_FRAME_COUNT // steps))
    first_frame, *later_frames = (
        _draw_frame(shapes, frame / frames_per_step) for frame in range(steps * frames_per_step + 1)
    )
    frame_ms = round(1000 * STEP_S / frames_per_step)
    pause_ms = round(1000 * STEP_S * PAUSE_STEPS)
    durations_ms = [frame_ms] * len(later_frames) + [pause_ms]
    content = BytesIO()
    first_frame.save(content, "GIF", save_all=True, append_images=later_frames, duration=durations_ms, loop=0)
    return content.getvalue()


def _draw_frame(shapes: Sequence[SceneShape], time_in_steps: float) -> Any:
    """Draw the scene at a time that may lie between two steps."""
    image = Image.new("RGB", (WIDTH * _SUPERSAMPLING, HEIGHT * _SUPERSAMPLING), BACKGROUND_COLOUR)
    draw = ImageDraw.Draw(image, "RGBA")
    step = int(time_in_steps + 0.5)
    for shape in shapes:
        match shape:
            case Sprite():
                x, y = _interpolate(shape.positions, time_in_steps)
                for disc in shape.discs:
                    if (colour := _value_at(disc.colours, step)) != TRANSPARENT:
                        box = [
                            (x + disc.offset[0] + side, y + disc.offset[1] + side)
                            for side in (-disc.radius, disc.radius)
                        ]
                        draw.ellipse(_scale_up(box), (*ImageColor.getrgb(colour), round(255 * disc.opacity)))
            case Stroke():
                points: Sequence[Point] = shape.points
                if shape.grows:
                    points = [*shape.points[: int(time_in_steps) + 1], _interpolate(shape.points, time_in_steps)]
                draw.line(_scale_up(points), shape.colour, round(shape.width * _SUPERSAMPLING))
            case Caption():
                draw.text(
                    _scale_up([shape.position])[0],
                    _value_at(shape.texts, step),
                    TEXT_COLOUR,
                    _font(shape.size * _SUPERSAMPLING),
                    anchor="ls",  # the left end of the baseline
                )
    return image.reduce(_SUPERSAMPLING).quantize(255, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE)


def _value_at(track: Sequence[str], step: int) -> str:
    """Return the value for a step from a track, which has one value for each step or a single constant one."""
    return track[min(step, len(track) - 1)]


def _interpolate(positions: Sequence[Point], time_in_steps: float) -> Point:
    step = int(time_in_steps)
    last_step = len(positions) - 1
    x, y = positions[min(step, last_step)]
    next_x, next_y = positions[min(step + 1, last_step)]
    fraction = time_in_steps % 1
    return x + (next_x - x) * fraction, y + (next_y - y) * fraction


def _scale_up(points: Sequence[Point]) -> list[Point]:
    return [(x * _SUPERSAMPLING, y * _SUPERSAMPLING) for x, y in points]


@cache
def _font(size: int) -> Any:
    return ImageFont.load_default(size)
