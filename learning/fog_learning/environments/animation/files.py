"""Writes the animation of a flight to a file, in the format that the file's suffix names."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

from fog_common.errors import ConfigError
from fog_learning.environments.animation.flight import FlightRecord
from fog_learning.environments.animation.svg import render_flight_svg


def check_format(suffix: str) -> None:
    """Raise ConfigError unless this installation can write an animation to a file with this suffix."""
    if suffix not in (".svg", ".gif"):
        raise ConfigError(f"an animation is a .svg or a .gif file, not {suffix or 'one without a suffix'}")
    if suffix == ".gif" and find_spec("PIL") is None:
        raise ConfigError("a GIF needs pillow: pip install pillow; an SVG needs nothing")


def write_flight(flight: FlightRecord, title: str, file: Path) -> Path:
    """Write the animation and return its path. Raise ConfigError for an unusable format, or OSError on failure."""
    check_format(file.suffix)
    if file.suffix == ".svg":
        file.write_text(render_flight_svg(flight, title), encoding="utf-8")
    else:
        from fog_learning.environments.animation.gif import render_flight_gif

        file.write_bytes(render_flight_gif(flight, title))
    return file
