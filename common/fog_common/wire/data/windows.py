"""Describes how the rows of a time series are cut into the sliding windows that a model takes.

The description is stored with the model, so that all nodes and later clients cut their windows alike.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common.wire.text import printable
from fog_common.wire.types import MAX_FLEET_ITEMS, Text

# MAX_FLEET_ITEMS is the general limit on the length of a list in a message.
RowCount = Annotated[int, Meta(ge=1, le=MAX_FLEET_ITEMS)]
Duration = Annotated[float, Meta(ge=0, le=1e300)]
"""In seconds, or in the unit of a time column that holds plain numbers."""
MAX_PERIOD_RATIO: Final = 1.25
"""Two periods count as the same up to this ratio."""
GAP_PERIODS: Final = 1.5
"""Rows more than this many periods apart have a gap, so that one missing row counts and jitter does not."""
MIN_HELD_PERIODS: Final = 10
RECORDED_COLUMNS: Final = ("time", "recording", "quantity", "value")
QuantityColumns = Annotated[tuple[Text, ...], Meta(max_length=16)]


class Windowing(Struct, frozen=True, omit_defaults=True):
    """The `data.windows` section of a job file, completed with what was measured in the table.

    An example has the shape (columns, length), with the oldest row first.
    """

    length: RowCount
    step: RowCount
    """The number of rows from the start of one window to the start of the next."""
    time: Text = ""
    """The name of the time column. If it is empty, the rows are taken in the order of the file."""
    group: Text = ""
    """The name of the column that separates the series. If it is empty, all rows are one series."""
    forecast: Annotated[int, Meta(ge=0, le=MAX_FLEET_ITEMS)] = 0
    """The number of future values of `label` that the model predicts."""
    gap: Duration = 0.0
    """The longest time between two rows, or between readings that are resampled. If it is 0, it follows from `period`.
    """
    label: Text = ""
    """Name of the column that is learned; '' without one."""
    period: Duration = 0.0
    """The usual time between two rows. It is 0 if it is unknown, as without `time` or for irregular rows."""
    skips_missing: bool = False
    """If true, a row with a missing value leaves a gap. Otherwise it is refused."""
    resampled: bool = False
    """Whether the rows are made from readings at any times, one for each multiple of `period`."""
    quantity: QuantityColumns = ()
    """The columns that name each row's quantity in a long table, which has one row for each reading."""
    value: Text = ""
    """The column with the readings of a long table."""
    time_partner: Text = ""
    """The column with the date if `time` has only the clock, or the reverse."""
    changes_only: bool = False
    """Whether an empty cell of a wide table stands for the reading before it, rather than for a missing one."""
    machines_in_tags: bool = False
    """Whether a name such as `pump-1.Current` gives the group and the quantity."""

    def with_period(self, period: float) -> Windowing:
        return replace(self, period=period)

    @property
    def is_recorded(self) -> bool:
        """Whether the table was a sensor's recording, whose groups the recorder has made up."""
        return (self.time, self.group, *self.quantity, self.value) == RECORDED_COLUMNS

    @property
    def longest_silence(self) -> float:
        """How long resampling goes on without a reading. By default it is long enough to fill a window."""
        return self.gap or max(self.length + self.forecast, MIN_HELD_PERIODS) * self.period

    @property
    def longest_row_distance(self) -> float:
        """The longest time between two rows that is no gap."""
        if self.gap and not self.resampled:
            return self.gap * (1 + 1e-4)  # the margin allows for rounded timestamps
        return GAP_PERIODS * self.period

    def is_compatible_with(self, other: Windowing) -> bool:
        """Whether both cut their windows in the same way, from rows that are sampled at the same rate."""
        # Tables with different layouts may give the same windows.
        layout = {"quantity": (), "value": "", "time_partner": "", "changes_only": False, "machines_in_tags": False}
        cut, other_cut = (replace(entry, period=0.0, label="", **layout) for entry in (self, other))
        return cut == other_cut and is_same_rate(self.period, other.period)

    def __str__(self) -> str:
        parts = [f"{self.length} rows, step {self.step}"]
        if self.time:
            kind = "resampled to period" if self.resampled else "period"
            period = f" ({kind} {self.period:.4g})" if self.period else ""
            parts.append(f"time {self.time}{period}")
        if self.gap:
            parts.append(f"gap {self.gap:g}")
        if self.group:
            parts.append(f"group {self.group}")
        if self.forecast:
            parts.append(f"forecast {self.forecast} of {self.label}")
        return printable(", ".join(part[:100] for part in parts))


def is_same_rate(period: float, other: float) -> bool:
    """Whether two periods count as the same; one that is not measured (0) fits any."""
    if not period or not other:
        return True
    return max(period, other) <= MAX_PERIOD_RATIO * min(period, other)
