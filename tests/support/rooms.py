"""A small CSV table and jobs on it, for tests of tables with dates, booleans, categories and missing numbers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

ROOMS: Final = ("attic-east", "cellar-west", "kitchen-north")
RARE_ROOM: Final = "study-of-ada"
JOB: Final[dict[str, Any]] = {
    "name": "a",
    "data": {"name": "rooms", "missing": "mean"},
    "model": {"name": "mlp", "hidden": [4]},
    "method": {"name": "fedavg", "local_steps": 4},
    "train": {"rounds": 6, "lr": 0.5},
}
LOCAL_JOB: Final = JOB | {
    "data": JOB["data"] | {"local": True},
    "model": JOB["model"] | {"input_shape": [4], "classes": 2},
}


def write_rooms(file: Path, rooms: Sequence[str] = ROOMS, rows: int = 90) -> Path:
    """Write the table, in which the label is `busy` for the last of `rooms` and `empty` for the others.

    The first 9 rows have RARE_ROOM, and every seventh row lacks its temperature.
    """
    lines = ["at,open,room,temperature,label"]
    for row in range(rows):
        at = f"2024-03-{1 + row % 28:02} {row % 24:02}:00"
        is_open = "yes" if row % 5 else "no"
        room = RARE_ROOM if row < 9 else rooms[row % len(rooms)]
        temperature = "" if row % 7 == 0 else 15 + row % 11
        label = "busy" if room == rooms[-1] else "empty"
        lines.append(f"{at},{is_open},{room},{temperature},{label}")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("\n".join(lines) + "\n")
    return file
