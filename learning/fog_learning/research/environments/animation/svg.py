"""A flight as an animated SVG (SMIL, no script). A viewer that does not animate shows the last step."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from itertools import accumulate, pairwise
from math import dist

from fog_learning.research.environments.animation.flight import FlightRecord
from fog_learning.research.environments.animation.scene import (
    HEIGHT,
    INK,
    PAPER,
    PAUSE_STEPS,
    STEP_S,
    WIDTH,
    Caption,
    Disc,
    SceneShape,
    Sprite,
    Stroke,
    scene_of,
)


def flight_svg(flight: FlightRecord, title: str) -> str:
    """The text of the file."""
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" height="{HEIGHT}" font-family="sans-serif">'
    paper = f'<title>{escape(title)}</title><rect width="{WIDTH}" height="{HEIGHT}" fill="{PAPER}"/>'
    return "\n".join([head, paper, *map(_shape, scene_of(flight, title)), "</svg>\n"])


def _shape(shape: SceneShape) -> str:
    match shape:
        case Sprite():
            places = [f"{_short(x)},{_short(y)}" for x, y in shape.places]
            moves = _animation("transform", places, glides=True)
            return f'<g transform="translate({places[-1]})">{moves}{"".join(map(_disc, shape.discs))}</g>'
        case Stroke():
            points = " ".join(f"{_short(x)},{_short(y)}" for x, y in shape.points)
            line = f'<polyline points="{points}" fill="none" stroke="{shape.colour}" stroke-width="{shape.width}" stroke-linejoin="round"'
            if not shape.grows:
                return f"{line}/>"
            lengths = list(accumulate((dist(*pair) for pair in pairwise(shape.points)), initial=0.0))
            hidden = _animation("stroke-dashoffset", [_short(lengths[-1] - length) for length in lengths], glides=True)
            return f'{line} stroke-dasharray="{_short(lengths[-1])} {_short(lengths[-1] + WIDTH)}">{hidden}</polyline>'
        case Caption():
            texts = []
            for text in dict.fromkeys(shape.texts):
                shown = ["1" if each == text else "0" for each in shape.texts]
                texts.append(f'<text opacity="{shown[-1]}">{escape(text)}{_animation("opacity", shown)}</text>')
            x, y = map(_short, shape.place)
            return f'<g transform="translate({x},{y})" font-size="{shape.size}" fill="{INK}">{"".join(texts)}</g>'


def _disc(disc: Disc) -> str:
    place = f' cx="{disc.offset[0]}" cy="{disc.offset[1]}"' if any(disc.offset) else ""
    opacity = f' opacity="{disc.opacity}"' if disc.opacity < 1 else ""
    return f'<circle r="{_short(disc.radius)}"{place} fill="{disc.colours[-1]}"{opacity}>{_animation("fill", disc.colours)}</circle>'


def _animation(attribute: str, track: Sequence[str], glides: bool = False) -> str:
    """'' for a track that does not change."""
    if len(set(track)) == 1:
        return ""
    steps = len(track) - 1 + PAUSE_STEPS
    if glides:
        how = f'values="{";".join([*track, *[track[-1]] * PAUSE_STEPS])}"'
    else:
        changes = [step for step, value in enumerate(track) if not step or value != track[step - 1]]
        times = ";".join(f"{max(step - 0.5, 0) / steps:.4g}" for step in changes)
        how = f'calcMode="discrete" values="{";".join(track[step] for step in changes)}" keyTimes="{times}"'
    element = 'animateTransform type="translate"' if attribute == "transform" else "animate"
    return f'<{element} attributeName="{attribute}" {how} dur="{steps * STEP_S:g}s" repeatCount="indefinite"/>'


def _short(number: float) -> str:
    return f"{number:.1f}".removesuffix(".0")
