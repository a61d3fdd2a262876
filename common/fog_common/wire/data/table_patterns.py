"""What a node tells about the build of a table, from which `fogctl train` chooses a job. It quotes no values."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.wire.types import Items, ItemsBy, ShortStr

MAX_STEADY_ROWS: Final = 512

ColumnRole = Literal["measurement", "category", "constant", "identifier", "time", "empty"]
"""A `category` has few different words or whole numbers. An `identifier` numbers or names the rows, or is free text."""


class SeriesPattern(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How the rows of a table follow each other in time."""

    time: ShortStr = ""
    """The column with the times. It is empty if they are too coarse to order the rows."""
    group: ShortStr = ""
    """The column that tells several series apart, if there is one."""
    machine_share: Annotated[float, Meta(ge=0, le=1)] = 1.0
    """The share of the rows that the median machine has, if `group` tells machines apart."""
    period: Annotated[float, Meta(ge=0, le=1e30)] = 0.0
    """The usual time between two rows, in the unit of `time`, to three digits."""
    is_even: bool = True
    quantities: Annotated[int, Meta(ge=0, le=1 << 31)] = 0
    """The number of quantities if it is a long table, which has a row for each reading, and otherwise 0."""
    layout: Annotated[tuple[ShortStr, ...], Meta(max_length=2)] = ()
    """The columns of a long table with the name and the value of each reading."""
    machines: Annotated[int, Meta(ge=0, le=1 << 31)] = 0
    """The number of machines that tags such as `pump-1.Current` name."""
    qualities: Items[ShortStr] = ()
    """The columns of a wide table that mark bad readings."""
    on_change: Items[ShortStr] = ()
    """The columns of a wide table that are written only when they change."""
    counters: Items[ShortStr] = ()
    """The quantities of a long table that only count, as a meter's total does."""
    steady_rows: Annotated[int, Meta(ge=0, le=MAX_STEADY_ROWS)] = 0
    """For how many rows a series usually goes on with the same class and no gap, rounded down to a power of two."""
    vibrates: bool = False
    """Whether most readings swing quickly around their level."""
    oscillates: bool = False
    """Whether they do so with a rhythm, which noise does not."""


class TablePatterns(Struct, frozen=True, kw_only=True, omit_defaults=True):
    roles: ItemsBy[ShortStr, ColumnRole] = {}
    """The role of each column."""
    leaks: Items[ShortStr] | None = None
    """The columns that only repeat the label in another form. It is None if the label does not vary on this node."""
    series: SeriesPattern | None = None
    """It is None unless the rows are readings that follow each other in time."""
