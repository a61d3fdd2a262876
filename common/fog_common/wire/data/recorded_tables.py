"""What the recorder of a sensor and the readers of its table agree on."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from fog_common.wire.data.windows import RECORDED_COLUMNS

COLUMNS: Final = RECORDED_COLUMNS
SERIES_COLUMN: Final = "recording"
"""Names an unbroken series of one machine, as `r1-2` or `r1-2 pump-7`. The first word alone is unique."""

_RESERVED_NAMES: Final = frozenset(["time", "recording", "quantity", "class"])
_MISSING_NAMES: Final = frozenset(["n/a", "na", "<na>", "nan", "nat", "null", "(null)", "?", "\\n", "unavailable"])


def is_recorded_table(columns: Sequence[str]) -> bool:
    return tuple(columns) in (COLUMNS, (*COLUMNS, "class"))


def is_recording(tables: Sequence[Path]) -> bool:
    """Whether all these files begin like the recorder's."""
    header = ",".join(COLUMNS).encode()

    def has_header(table: Path) -> bool:
        with suppress(OSError), table.open("rb") as file:
            return file.read(len(header)) == header
        return False

    return all(table.is_file() and has_header(table) for table in tables)


def machine_of_series(series: str) -> str:
    return series.partition(" ")[2]


def recorded_name(name: str) -> str:
    """Return a quantity's name so that no reader takes it for a column, a missing value, an error or a formula."""
    name = name.strip()
    if name in _RESERVED_NAMES or (name.lower() in _MISSING_NAMES and name != "Na"):
        return f"{name}.value"
    return f"_{name}" if name.startswith(("=", "+", "-", "@", "#")) or not name else name


def aliases_file(table: Path) -> Path:
    """Return the JSON file that gives a quantity's name for its place in a message, such as `values.0.v`."""
    return table.with_name(f".{table.stem}.aliases")


def resolve_names(names: Sequence[str], tables: Sequence[Path]) -> dict[str, str]:
    """Return what these quantities may be called in the tables."""
    aliases: dict[str, str] = {}
    for table in tables:
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            aliases = msgspec.json.decode(aliases_file(table).read_bytes(), type=dict[str, str]) | aliases
    return {name: recorded_name(aliases.get(name, name)) for name in names}
