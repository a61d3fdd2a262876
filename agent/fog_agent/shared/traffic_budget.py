"""Counts a node's network traffic per day and month, so that it stays within the allowance of a metered link.

The node's owner sets the limit in the section `policy.month` of the agent's configuration.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from fog_common.wire.types import StrictStruct


class Date(Struct, frozen=True, order=True, array_like=True):
    """A date in the node's local time. It stands in for `datetime.date`.

    This module must be deterministic, so it may not import `datetime`, which can read the clock.
    """

    year: Annotated[int, Meta(ge=1, le=9999)] = 1970
    month: Annotated[int, Meta(ge=1, le=12)] = 1
    day: Annotated[int, Meta(ge=1, le=31)] = 1

    def __str__(self) -> str:
        return f"{self.year}-{self.month:02}-{self.day:02}"


class MonthLimits(StrictStruct):
    """The limit on the node's traffic in one billing month."""

    bytes: Annotated[float, Meta(gt=0, le=1e15)] | None = None
    """The IP bytes that the agent and its workers may send and receive, both directions together."""
    first_day: Annotated[int, Meta(ge=1, le=28)] = 1
    """The day on which the month begins, in the node's local time. Use the day on which the SIM card's allowance
    renews.
    """

    def next_reset_date(self, date: Date) -> Date:
        """Return the first day of the billing month that follows the one containing `date`."""
        if date.day < self.first_day:
            return Date(date.year, date.month, self.first_day)
        if date.month == 12:
            return Date(date.year + 1, 1, self.first_day)
        return Date(date.year, date.month + 1, self.first_day)


class Traffic(Struct, frozen=True):
    """The IP bytes sent and received on one day, and in its billing month up to then."""

    day: Date = Date()
    day_bytes: Annotated[int, Meta(ge=0, le=1 << 52)] = 0
    month_bytes: Annotated[int, Meta(ge=0, le=1 << 52)] = 0
    date_before_clock_jump: Date | None = field(default=None, name="abandoned")
    """The date from which the clock has jumped back into an earlier month. `name` is its key when serialised."""


class DayUsage(Struct, frozen=True):
    """What the workers have used of `policy.day`, in a day that ends at the Unix time `ends_at`."""

    used: dict[str, Annotated[float, Meta(ge=0)]] = {}
    ends_at: float = 0.0


class TrafficCounter:
    """Adds up the node's traffic, and resets the counts when a new day or billing month begins."""

    def __init__(self, limits: MonthLimits) -> None:
        self.traffic = Traffic()
        self._limits = limits

    def add(self, size_bytes: int) -> None:
        traffic = self.traffic
        self.traffic = replace(
            traffic, day_bytes=traffic.day_bytes + size_bytes, month_bytes=traffic.month_bytes + size_bytes
        )

    def on_date(self, today: Date) -> None:
        """Begin a new day or month if the date has advanced.

        A board without a real-time clock boots with an old date. A jump backwards therefore resets no count, and
        neither does the later jump that corrects it.
        """
        traffic = self.traffic
        date_before_jump = traffic.date_before_clock_jump
        next_reset_date = self._limits.next_reset_date
        same_month = next_reset_date(today) == next_reset_date(traffic.day)
        if today < traffic.day:
            if not same_month:
                date_before_jump = traffic.day
            self.traffic = replace(traffic, day=today, date_before_clock_jump=date_before_jump)
        elif date_before_jump is not None and next_reset_date(today) == next_reset_date(date_before_jump):
            # The clock has been corrected, and is back in the month that it had left.
            day_bytes = traffic.day_bytes if today == date_before_jump else 0
            self.traffic = Traffic(today, day_bytes, traffic.month_bytes)
        elif today > traffic.day:
            self.traffic = replace(traffic, day=today, day_bytes=0) if same_month else Traffic(today)

    @property
    def refusal(self) -> str | None:
        """The message that explains why training and downloads have stopped, or None below the monthly limit."""
        limit = self._limits.bytes
        if limit is None or self.traffic.month_bytes < limit:
            return None
        reset_date = self._limits.next_reset_date(self.traffic.day)
        return (
            f"this node has used its monthly limit of {limit / 1e6:g} MB, "
            f"so it neither trains nor downloads until {reset_date}; "
            "to go on sooner, raise policy.month.bytes in its agent's configuration and restart the agent"
        )
