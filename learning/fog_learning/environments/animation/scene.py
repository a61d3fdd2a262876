"""Lays out a flight as shapes that any image format can draw.

Lengths are in pixels, and y points down. A track is a sequence with one value for each step of the flight, or a
single constant value. Positions move smoothly from step to step, while colours and texts change halfway.
"""

from __future__ import annotations

from itertools import accumulate
from typing import Final

from msgspec import Struct

from fog_learning.environments.animation.flight import FlightRecord, FlightStep, Point

WIDTH: Final = 480
HEIGHT: Final = 556
STEP_S: Final = 0.4
"""How many seconds one step of the flight lasts in the animation."""
PAUSE_STEPS: Final = 5
"""The number of steps for which the last picture stays before the animation starts again."""
BACKGROUND_COLOUR: Final = "#ffffff"
TEXT_COLOUR: Final = "#24292f"
TRANSPARENT: Final = "transparent"
"""The colour of a disc that is not drawn."""
_HEADER_HEIGHT: Final = 52
_IDLE_COLOUR: Final = "#b6bcc4"
_SERVED_COLOUR: Final = "#009e73"
_MISSED_COLOUR: Final = "#d5300f"
_BUSY_COLOUR: Final = "#ffe9a8"
_QUIET_COLOUR: Final = "#f1f3f5"
_GRID_COLOUR: Final = "#e3e6ea"
_UAV_COLOURS: Final = ("#0072b2", "#8e44ad", "#b8690a", "#c2458f", "#3d4b5c", "#2aa5c9")


class Disc(Struct, frozen=True):
    radius: float
    colours: tuple[str, ...]
    """A track of the fill colour."""
    opacity: float = 1.0
    offset: Point = (0, 0)


class Sprite(Struct, frozen=True):
    """Discs that move together."""

    positions: tuple[Point, ...]
    """A track of the position."""
    discs: tuple[Disc, ...]


class Stroke(Struct, frozen=True):
    """A line through several points."""

    points: tuple[Point, ...]
    colour: str
    width: float
    grows: bool = False
    """Whether the points are a track, so that the line ends at the point of the current step."""


class Caption(Struct, frozen=True):
    position: Point
    """The left end of its baseline."""
    texts: tuple[str, ...]
    """A track of the text."""
    size: int = 13


SceneShape = Sprite | Stroke | Caption


def build_scene(flight: FlightRecord, title: str) -> list[SceneShape]:
    """Return the shapes, from back to front.

    The flight's settings are in cells: `side` is the width of the grid, `radius` is how far a UAV's coverage
    reaches, and `spread` is the radius of a cluster.
    """
    settings = flight.settings
    steps = flight.steps
    last_cell = settings.side - 1
    # The border around the grid fits a UAV's coverage, but stays between 1/16 and 1/4 of the grid's width.
    margin = max(last_cell / 16, min(settings.radius, last_cell / 4))
    cell_pixels = WIDTH / (last_cell + 2 * margin)

    def to_pixels(point: Point) -> Point:
        return (margin + point[0]) * cell_pixels, _HEADER_HEIGHT + (margin + last_cell - point[1]) * cell_pixels

    shapes: list[SceneShape] = []
    for cluster, centre in enumerate(flight.centres):
        cluster_colours = tuple(_BUSY_COLOUR if step.busy_clusters[cluster] else _QUIET_COLOUR for step in steps)
        shapes.append(Sprite((to_pixels(centre),), (Disc(settings.spread * cell_pixels + 7, cluster_colours),)))
    cells_between_lines = 1 + last_cell // 25
    for line in sorted({*range(0, last_cell, cells_between_lines), last_cell}):
        shapes += [
            Stroke((to_pixels((line, 0)), to_pixels((line, last_cell))), _GRID_COLOUR, 1),
            Stroke((to_pixels((0, line)), to_pixels((last_cell, line))), _GRID_COLOUR, 1),
        ]
    if settings.base is not None:  # the cell where the UAVs start and recharge
        shapes.append(Sprite((to_pixels(settings.base),), (Disc(15, (TEXT_COLOUR,)), Disc(12.5, (BACKGROUND_COLOUR,)))))
    uav_sprites: list[SceneShape] = []
    for uav in range(len(steps[0].uavs)):
        colour = _UAV_COLOURS[uav % len(_UAV_COLOURS)]
        path = tuple(to_pixels(step.uavs[uav]) for step in steps)
        coverage_colours = tuple(colour if step.airborne[uav] else TRANSPARENT for step in steps)
        body_colours = tuple(colour if step.airborne[uav] else _IDLE_COLOUR for step in steps)
        shapes += [
            Sprite(path, (Disc(settings.radius * cell_pixels, coverage_colours, opacity=0.14),)),
            Stroke(path, colour, 2, grows=True),
        ]
        rotors = (Disc(4.5, body_colours, opacity=0.6, offset=(x, y)) for x in (-7, 7) for y in (-7, 7))
        uav_sprites.append(Sprite(path, (*rotors, Disc(6, body_colours), Disc(2, (BACKGROUND_COLOUR,)))))
    for user, position in enumerate(flight.users):
        user_colours = tuple(_user_colour(user, step) for step in steps)
        shapes.append(Sprite((to_pixels(position),), (Disc(3.5, user_colours),)))
    return [
        *shapes,
        *uav_sprites,
        Caption((16, 24), (title,), size=16),
        Caption((16, 44), _progress_captions(flight)),
        *_legend(),
    ]


def _user_colour(user: int, step: FlightStep) -> str:
    if user in step.served_users:
        return _SERVED_COLOUR
    if user in step.requesting_users:
        return _MISSED_COLOUR
    return _IDLE_COLOUR


def _progress_captions(flight: FlightRecord) -> tuple[str, ...]:
    steps = flight.steps
    running_totals = zip(
        accumulate(len(step.served_users) for step in steps),
        accumulate(len(step.requesting_users) for step in steps),
        strict=True,
    )
    return tuple(
        f"step {step} of {len(steps) - 1}: {served} of {requested} requests served"
        + (f" ({served / requested:.0%})" if requested else "")
        for step, (served, requested) in enumerate(running_totals)
    )


def _legend() -> list[SceneShape]:
    entries = (
        (20, Disc(3.5, (_SERVED_COLOUR,)), "served"),
        (92, Disc(3.5, (_MISSED_COLOUR,)), "missed"),
        (166, Disc(3.5, (_IDLE_COLOUR,)), "no request"),
        (266, Disc(8, (_BUSY_COLOUR,)), "busy cluster"),
        (376, Disc(8, (_UAV_COLOURS[0],), opacity=0.14), "coverage"),
    )
    return [
        shape
        for x, disc, text in entries
        for shape in (Sprite(((x, HEIGHT - 16),), (disc,)), Caption((x + disc.radius + 5, HEIGHT - 12), (text,)))
    ]
