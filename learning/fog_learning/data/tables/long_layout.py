"""The usual names of the columns of a long table. They break ties where `series.layout` cannot tell by the shape."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

_QUANTITY_COLUMNS: Final = (
    *("entityid", "statisticid", "field", "measurement", "quantity", "metric", "variable", "parameter", "signal"),
    *("tagname", "tag", "topic", "sensorname", "sensor", "sensorid", "channel", "item", "key", "name"),
)
_VALUE_COLUMNS: Final = ("value", "val", "reading", "state")


def quantity_columns(names: Iterable[str]) -> list[str]:
    """Return the columns that may name the quantity, the most likely one first."""
    return _matching(names, _QUANTITY_COLUMNS)


def value_column(names: Iterable[str]) -> str:
    """Return the column that is named like the values of a long table, or an empty string."""
    return next(iter(_matching(names, _VALUE_COLUMNS)), "")


def _matching(names: Iterable[str], known_names: tuple[str, ...]) -> list[str]:
    by_plain_name = {"".join(filter(str.isalnum, name.casefold())): name for name in names}
    return [by_plain_name[name] for name in known_names if name in by_plain_name]
