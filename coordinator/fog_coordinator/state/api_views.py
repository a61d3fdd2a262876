"""Builds the structs of replies from the coordinator's own state."""

from __future__ import annotations

from typing import TypeVar

from msgspec import Struct

View = TypeVar("View", bound=Struct)


def view_of(source: object, view: type[View], /, **given: object) -> View:
    """Return a `view` with the given fields. Each other field is the attribute of `source` that has its name."""
    return view(**{name: getattr(source, name) for name in view.__struct_fields__ if name not in given}, **given)
