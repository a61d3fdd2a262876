"""The section `data.windows` of a job file: examples that are stretches of a time series."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from fog_common.wire.data.windows import RowCount, Windowing
from fog_common.wire.types import StrictStruct

ColumnName = Annotated[str, Meta(min_length=1, max_length=1000)]


class Windows(StrictStruct, omit_defaults=True):
    """Each example is a window of consecutive rows of a table, with the shape (columns, length). No window spans a
    gap in time, or mixes rows of several series.
    """

    length: RowCount
    """The number of rows in a window."""
    step: RowCount | None = None
    """The number of rows from the start of one window to the start of the next. If it is left out, it is `length`, or 1
    with `forecast`.
    """
    time: ColumnName | None = None
    """The column with the time of each row, as a timestamp or a plain number. Rows are sorted by it, and it is not a
    feature. If it is left out, rows are taken in the order of the file, and gaps go unnoticed.
    """
    group: ColumnName | None = None
    """The column that tells several series in one table apart, such as the machine or the person. It is not a feature.
    """
    forecast: RowCount | None = None
    """Makes the model predict this many next values of the column `data.label`, whose past values are among the
    features. It needs `loss: mse`.
    """
    gap: Annotated[float, Meta(gt=0, le=1e300)] | None = None
    """The longest time between two rows of a window, in seconds, or in the unit of `time` if that holds plain numbers.
    If it is left out, it is 1.5 times the usual time between rows, and all rows must come at the same rate. With
    `period` or a long table, it is the longest silence through which values are held, by default as long as a window.
    """
    period: Annotated[float, Meta(gt=0, le=1e12)] | None = None
    """Resamples readings that come at uneven times to one row for each period, in the unit of `gap`. If it is left out,
    only a long table is resampled, at the rate of the quantity with the most readings.
    """
    quantity: ColumnName | Annotated[tuple[ColumnName, ...], Meta(min_length=1, max_length=16)] | None = None
    """The column, or the list of columns, that names what each row of a long table has measured. Each quantity becomes
    a column. If it is left out, the shape of the table decides.
    """
    value: ColumnName | None = None
    """The column with the readings of a long table."""

    def __post_init__(self) -> None:
        if self.gap is not None and self.time is None:
            raise ValueError(
                "gap: gaps are found by the time of each row; name its column with `time`, or remove the key"
            )
        for key in ("period", "quantity", "value"):
            if getattr(self, key) is not None and self.time is None:
                raise ValueError(f"{key}: readings are ordered by their time; name its column with `time`")
        if self.gap and self.period and self.gap < self.period:
            raise ValueError("gap: it must be at least as long as `period`; raise it, or remove the key")
        if self.value is not None and self.quantity is None:
            raise ValueError("value: a long table also has a column that names the quantity; name it with `quantity`")
        long_columns = (*self.quantity_columns, *filter(None, (self.time, self.group, self.value)))
        if self.quantity and len(set(long_columns)) < len(long_columns):
            raise ValueError("quantity: time, group, quantity and value must be different columns")
        if self.time is not None and self.time == self.group:
            raise ValueError(
                f"group: {self.group} is the time; name the column that tells the series apart, or remove the key"
            )

    @property
    def quantity_columns(self) -> tuple[str, ...]:
        return (self.quantity,) if isinstance(self.quantity, str) else self.quantity or ()

    @property
    def windowing(self) -> Windowing:
        """The section with its defaults filled in, and with 0 or '' for what is absent or must be inferred from the
        table.
        """
        step = self.step or (1 if self.forecast else self.length)
        return Windowing(
            self.length,
            step,
            self.time or "",
            self.group or "",
            self.forecast or 0,
            self.gap or 0.0,
            period=self.period or 0.0,
            resampled=self.period is not None,
            quantity=self.quantity_columns,
            value=self.value or "",
        )
