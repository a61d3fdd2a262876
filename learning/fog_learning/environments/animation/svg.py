"""Draws a flight (a recorded episode in which drones serve users) as an animated SVG.

The file uses SVG's own animation elements (SMIL) and no script. A viewer that does not animate shows the last step.
"""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from itertools import accumulate, pairwise
from math import dist

from fog_learning.environments.animation.flight import FlightRecord
from fog_learning.environments.animation.scene import (
    BACKGROUND_COLOUR,
    HEIGHT,
    PAUSE_STEPS,
    STEP_S,
    TEXT_COLOUR,
    WIDTH,
    Caption,
    Disc,
    SceneShape,
    Sprite,
    Stroke,
    build_scene,
)


def render_flight_svg(flight: FlightRecord, title: str) -> str:
    """Return the text of the SVG file."""
    size = f'viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" height="{HEIGHT}"'
    opening_tag = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif">'
    background = f'<title>{escape(title)}</title><rect width="{WIDTH}" height="{HEIGHT}" fill="{BACKGROUND_COLOUR}"/>'
    return "\n".join([opening_tag, background, *map(_shape_element, build_scene(flight, title)), "</svg>\n"])


def _shape_element(shape: SceneShape) -> str:
    match shape:
        case Sprite():
            positions = [f"{_format_number(x)},{_format_number(y)}" for x, y in shape.positions]
            movement = _animation_element("transform", positions, interpolate=True)
            return f'<g transform="translate({positions[-1]})">{movement}{"".join(map(_disc_element, shape.discs))}</g>'
        case Stroke():
            points = " ".join(f"{_format_number(x)},{_format_number(y)}" for x, y in shape.points)
            style = f'fill="none" stroke="{shape.colour}" stroke-width="{shape.width}" stroke-linejoin="round"'
            line = f'<polyline points="{points}" {style}'
            if not shape.grows:
                return f"{line}/>"
            # The line is drawn as one long dash, whose offset shrinks so that more of it appears with each step.
            lengths = list(accumulate((dist(*pair) for pair in pairwise(shape.points)), initial=0.0))
            dash_animation = _animation_element(
                "stroke-dashoffset", [_format_number(lengths[-1] - length) for length in lengths], interpolate=True
            )
            # The gap is longer than the line, so that no second dash appears.
            dash_and_gap = f"{_format_number(lengths[-1])} {_format_number(lengths[-1] + WIDTH)}"
            return f'{line} stroke-dasharray="{dash_and_gap}">{dash_animation}</polyline>'
        case Caption():
            texts = []
            for text in dict.fromkeys(shape.texts):
                opacities = ["1" if step_text == text else "0" for step_text in shape.texts]
                texts.append(
                    f'<text opacity="{opacities[-1]}">{escape(text)}{_animation_element("opacity", opacities)}</text>'
                )
            x, y = map(_format_number, shape.position)
            return (
                f'<g transform="translate({x},{y})" font-size="{shape.size}" fill="{TEXT_COLOUR}">{"".join(texts)}</g>'
            )


def _disc_element(disc: Disc) -> str:
    centre = f' cx="{disc.offset[0]}" cy="{disc.offset[1]}"' if any(disc.offset) else ""
    opacity = f' opacity="{disc.opacity}"' if disc.opacity < 1 else ""
    animation = _animation_element("fill", disc.colours)
    return f'<circle r="{_format_number(disc.radius)}"{centre} fill="{disc.colours[-1]}"{opacity}>{animation}</circle>'


def _animation_element(attribute: str, track: Sequence[str], interpolate: bool = False) -> str:
    """Return the element that animates an attribute through `track`, which holds its value at each step.

    The last value stays for PAUSE_STEPS before the animation repeats. The result is empty if the value never changes.
    """
    if len(set(track)) == 1:
        return ""
    steps = len(track) - 1 + PAUSE_STEPS
    if interpolate:
        pause = [track[-1]] * PAUSE_STEPS
        value_attributes = f'values="{";".join([*track, *pause])}"'
    else:
        changes = [step for step, value in enumerate(track) if not step or value != track[step - 1]]
        # A value switches halfway through the movement that leads to its step.
        times = ";".join(f"{max(step - 0.5, 0) / steps:.4g}" for step in changes)
        value_attributes = (
            f'calcMode="discrete" values="{";".join(track[step] for step in changes)}" keyTimes="{times}"'
        )
    element = 'animateTransform type="translate"' if attribute == "transform" else "animate"
    timing = f'dur="{steps * STEP_S:g}s" repeatCount="indefinite"'
    return f'<{element} attributeName="{attribute}" {value_attributes} {timing}/>'


def _format_number(number: float) -> str:
    return f"{number:.1f}".removesuffix(".0")
