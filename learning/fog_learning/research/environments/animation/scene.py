"""The shapes of a flight's picture, for any format. Lengths are in pixels, y points down.

A track has one value for each step of the flight, or a single one that stays. Places glide from step to step; colours and texts change halfway.
"""

from __future__ import annotations

from itertools import accumulate
from typing import Final

from msgspec import Struct

from fog_learning.research.environments.animation.flight import FlightRecord, Xy

WIDTH: Final = 480
HEIGHT: Final = 556
STEP_S: Final = 0.4
PAUSE_STEPS: Final = 5
"""The last picture stays so long before the animation begins again."""
PAPER: Final = "#ffffff"
INK: Final = "#24292f"
NONE: Final = "transparent"
"""The colour of a disc that is not drawn."""
_TOP: Final = 52
_IDLE, _SERVED, _MISSED, _BUSY, _QUIET, _GRID = "#b6bcc4", "#009e73", "#d5300f", "#ffe9a8", "#f1f3f5", "#e3e6ea"
_UAVS: Final = ("#0072b2", "#8e44ad", "#b8690a", "#c2458f", "#3d4b5c", "#2aa5c9")


class Disc(Struct, frozen=True):
    radius: float
    colours: tuple[str, ...]
    """A track."""
    opacity: float = 1.0
    offset: Xy = (0, 0)


class Sprite(Struct, frozen=True):
    """Discs that move together."""

    places: tuple[Xy, ...]
    """A track."""
    discs: tuple[Disc, ...]


class Stroke(Struct, frozen=True):
    points: tuple[Xy, ...]
    colour: str
    width: float
    grows: bool = False
    """The points are a track, and the line ends at that of the moment."""


class Caption(Struct, frozen=True):
    place: Xy
    """The left end of its baseline."""
    texts: tuple[str, ...]
    """A track."""
    size: int = 13


SceneShape = Sprite | Stroke | Caption


def scene_of(flight: FlightRecord, title: str) -> list[SceneShape]:
    """The shapes, from back to front."""
    settings, steps = flight.settings, flight.steps
    last = settings.side - 1
    margin = max(last / 16, min(settings.radius, last / 4))
    cell = WIDTH / (last + 2 * margin)

    def pixel(point: Xy) -> Xy:
        return (margin + point[0]) * cell, _TOP + (margin + last - point[1]) * cell

    shapes: list[SceneShape] = []
    for cluster, centre in enumerate(flight.centres):
        glow = tuple(_BUSY if step.busy[cluster] else _QUIET for step in steps)
        shapes.append(Sprite((pixel(centre),), (Disc(settings.spread * cell + 7, glow),)))
    for line in sorted({*range(0, last, 1 + last // 25), last}):
        shapes += [Stroke((pixel((line, 0)), pixel((line, last))), _GRID, 1), Stroke((pixel((0, line)), pixel((last, line))), _GRID, 1)]
    if settings.base is not None:
        shapes.append(Sprite((pixel(settings.base),), (Disc(15, (INK,)), Disc(12.5, (PAPER,)))))
    fliers: list[SceneShape] = []
    for uav in range(len(steps[0].uavs)):
        colour, path = _UAVS[uav % len(_UAVS)], tuple(pixel(step.uavs[uav]) for step in steps)
        reach, body = (tuple(colour if step.aloft[uav] else grounded for step in steps) for grounded in (NONE, _IDLE))
        shapes += [Sprite(path, (Disc(settings.radius * cell, reach, 0.14),)), Stroke(path, colour, 2, grows=True)]
        rotors = (Disc(4.5, body, 0.6, (x, y)) for x in (-7, 7) for y in (-7, 7))
        fliers.append(Sprite(path, (*rotors, Disc(6, body), Disc(2, (PAPER,)))))
    for user, place in enumerate(flight.users):
        states = tuple(_SERVED if user in step.served else _MISSED if user in step.asked else _IDLE for step in steps)
        shapes.append(Sprite((pixel(place),), (Disc(3.5, states),)))
    return [*shapes, *fliers, Caption((16, 24), (title,), 16), Caption((16, 44), _counts(flight)), *_legend()]


def _counts(flight: FlightRecord) -> tuple[str, ...]:
    steps = flight.steps
    sums = zip(accumulate(len(step.served) for step in steps), accumulate(len(step.asked) for step in steps), strict=True)
    return tuple(
        f"step {step} of {len(steps) - 1}: {served} of {asked} requests served" + (f" ({served / asked:.0%})" if asked else "")
        for step, (served, asked) in enumerate(sums)
    )


def _legend() -> list[SceneShape]:
    entries = (
        (20, Disc(3.5, (_SERVED,)), "served"),
        (92, Disc(3.5, (_MISSED,)), "missed"),
        (166, Disc(3.5, (_IDLE,)), "no request"),
        (266, Disc(8, (_BUSY,)), "busy cluster"),
        (376, Disc(8, (_UAVS[0],), 0.14), "coverage"),
    )
    return [
        shape for x, disc, text in entries for shape in (Sprite(((x, HEIGHT - 16),), (disc,)), Caption((x + disc.radius + 5, HEIGHT - 12), (text,)))
    ]
