"""The section `method.drift` of a job that serves a model, which sets how nodes measure drift in the requests that they
get.

A node groups the examples in its requests into windows. The first windows after it began to serve a version of the
model are its reference, with which it compares each later window.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct


class Drift(Struct, frozen=True, forbid_unknown_fields=True):
    enabled: bool = True
    """Whether the nodes measure drift."""
    every_s: Annotated[float, Meta(ge=0, le=86_400)] = 1.0
    """A node counts one example in this many seconds, because similar examples in a row would look like drift. `0`
    counts all.
    """
    window_rows: Annotated[int, Meta(ge=100, le=10_000)] = 500
    """The number of counted examples in a window."""
    reference_windows: Annotated[int, Meta(ge=1, le=10_000)] = 4
    """How many of a node's first windows under a version make its reference."""
