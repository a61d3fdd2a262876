"""The times in a reply, turned from the core's `now` into Unix time (fog_coordinator.state.wall_clock). Pure."""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from fog_coordinator.state.wall_clock import WallClock

PRESENT: Final = frozenset({"now", "since", "until", "made_at", "expires_at"})
"""Fields that are read as a distance from the reply's `now`."""
PAST: Final = frozenset({"at", "submitted_at", "started_at", "ended_at", "created_at"})
"""Fields that date an event."""
_REPLIES: Final = "fog_common.wire.api."
"""Structs of other modules come from nodes, and have their times."""


def dated(body: Struct, wall: WallClock, now: float) -> Struct:
    def turned(name: str, value: Any) -> Any:
        if isinstance(value, float) and value:  # 0 stands for unknown
            return wall.at(value) if name in PRESENT else wall.date(now, value) if name in PAST else value
        if isinstance(value, tuple) and value and isinstance(value[0], Struct) and name != "history":  # rounds are many, and in job time
            return tuple(turned(name, each) for each in value)
        if isinstance(value, Struct) and type(value).__module__.startswith(_REPLIES):
            return replace(value, **{field: turned(field, getattr(value, field)) for field in value.__struct_fields__})
        return value

    shown: Struct = body if wall.is_plain else turned("", body)
    return shown
