"""All bytes of the node in the present day and month, and the section `policy.month`. Pure."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

TRUST_CLOCK_S: Final = 86_400.0
"""Time after which a date that has gone back is believed. A board without a real-time clock boots with an old date."""


class Date(Struct, frozen=True, order=True, array_like=True):
    """A day by the node's local time. Pure code may not import `datetime`, which reads the clock."""

    year: Annotated[int, Meta(ge=1, le=9999)] = 1970
    month: Annotated[int, Meta(ge=1, le=12)] = 1
    day: Annotated[int, Meta(ge=1, le=31)] = 1

    def __str__(self) -> str:
        return f"{self.year}-{self.month:02}-{self.day:02}"


class MonthLimits(Struct, frozen=True, forbid_unknown_fields=True):
    bytes: Annotated[float, Meta(gt=0, le=1e15)] | None = None
    """The IP bytes that the agent and its workers may send and receive, both directions together. `null` means no limit."""
    first_day: Annotated[int, Meta(ge=1, le=28)] = 1
    """The day on which the month begins, in the node's local time. Use the day on which the SIM card's allowance renews."""

    def renewal(self, date: Date) -> Date:
        """Return the first day of the month after that of this date."""
        year, month = divmod(12 * date.year + date.month - (date.day < self.first_day), 12)
        return Date(year, month + 1, self.first_day)


class Traffic(Struct, frozen=True):
    """IP bytes in both directions on a day, and in its month up to then."""

    day: Date = Date()
    day_bytes: Annotated[int, Meta(ge=0, le=1 << 52)] = 0
    month_bytes: Annotated[int, Meta(ge=0, le=1 << 52)] = 0


class TrafficCount:
    def __init__(self, limits: MonthLimits) -> None:
        self.traffic = Traffic()
        self._limits = limits
        self._behind_since: float | None = None

    def add(self, size_bytes: int) -> None:
        traffic = self.traffic
        self.traffic = Traffic(traffic.day, traffic.day_bytes + size_bytes, traffic.month_bytes + size_bytes)

    def on_date(self, now: float, today: Date) -> None:
        """Begin a new day or month if the date has advanced. One that goes back resets nothing."""
        traffic = self.traffic
        if today < traffic.day:
            self._behind_since = now if self._behind_since is None else self._behind_since
            if now - self._behind_since >= TRUST_CLOCK_S:
                self.traffic = replace(traffic, day=today)
            return
        self._behind_since = None
        if today > traffic.day:
            same_month = today < self._limits.renewal(traffic.day)
            self.traffic = Traffic(today, 0, traffic.month_bytes if same_month else 0)

    @property
    def refusal(self) -> str:
        """Why the node neither trains nor downloads, for a person; '' while the month's limit is not reached."""
        limit = self._limits.bytes
        if limit is None or self.traffic.month_bytes < limit:
            return ""
        renews = self._limits.renewal(self.traffic.day)
        return (
            f"this node has used its monthly limit of {limit / 1e6:g} MB, so it neither trains nor downloads until {renews}; "
            "to go on sooner, raise policy.month.bytes in its agent's configuration and restart the agent"
        )
