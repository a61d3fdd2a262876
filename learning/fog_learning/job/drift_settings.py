"""The section `method.drift` of a job that serves a model, which sets how nodes measure drift in their requests.

A node groups the examples in its requests into windows, and compares each window with what it has learned to be normal.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from fog_common.wire.types import StrictStruct


class Drift(StrictStruct):
    enabled: bool = True
    """Whether the nodes measure drift."""
    every_s: Annotated[float, Meta(ge=0, le=86_400)] = 1.0
    """A node counts one example in this many seconds, which limits its work. `0` counts all."""
    window_rows: Annotated[int, Meta(ge=100, le=10_000)] = 500
    """The number of counted examples in a window. After this many seconds, a tenth of them is enough."""
    reference_windows: Annotated[int, Meta(ge=1, le=10_000)] = 4
    """How many of a node's first windows under a version are taken to be normal, whatever they hold."""
