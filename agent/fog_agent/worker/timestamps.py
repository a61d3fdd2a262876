"""Writes the times of events and flat answers."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def iso_time(seconds: float) -> str:
    """Return a Unix time as ISO 8601 in UTC, with milliseconds. One that is no date gives the present time."""
    try:
        moment = _EPOCH + timedelta(milliseconds=round(seconds * 1000))
    except (OverflowError, ValueError):
        return iso_now()
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def iso_now() -> str:
    seconds, milliseconds = divmod(round(time.time() * 1000), 1000)
    return f"{_iso_second(seconds)}.{milliseconds:03}Z"


@lru_cache(maxsize=1)
def _iso_second(seconds: int) -> str:
    """Each flat answer asks for the time, and most are in the same second as the last."""
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds))
