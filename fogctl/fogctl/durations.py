"""Reads the lengths of time that options such as `--for` take."""

from __future__ import annotations

import re
from typing import Final

from fog_common.errors import ConfigError

_SECONDS_PER_UNIT: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}


def parse_duration_s(text: str, option: str = "--for", *, min_s: float = 1, max_s: float = 9999 * 86_400) -> float:
    """Parse a time such as `90s` or `7d`. Raises ConfigError, which names the option.

    The unit is required, because `--older-than 30` could mean days as well as seconds.
    """
    match = re.fullmatch(r"(\d+(?:\.\d+)?) ?(s|min|m|h|d)", text)
    if match and min_s <= (seconds := float(match[1]) * _SECONDS_PER_UNIT[match[2]]) <= max_s:
        return seconds
    raise ConfigError(
        f"{option}: expected a time such as 90s, 10m or 7d, with its unit and from {min_s:g}s to "
        f"{max_s / 86_400:g}d, got {text!r}"
    )
