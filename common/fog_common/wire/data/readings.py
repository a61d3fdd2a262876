"""The rules for a reading's quality and time, which hold for logs and for live sensors alike."""

from __future__ import annotations

import re
from typing import Final

MIN_EPOCH_S: Final = 1e9
"""A number counts as a time since 1970 from this one on, which is in 2001."""
MAX_EPOCH_S: Final = 1e11
"""A larger timestamp is in a smaller unit than seconds."""

# Keys are spelled without case and punctuation.
FLAG_KEYS: Final = frozenset(["valid", "isvalid", "validity", "good", "isgood"])
QUALITY_KEYS: Final = frozenset(["q", "qc", "qual", "quality", "qualitycode", "dataquality", "statuscode"])
OPC_DA_GOOD: Final = 192

_BAD_QUALITY: Final = re.compile(
    r"(?i:^(bad|uncertain|invalid|stale|questionable|doubtful|false|error|not.?connected|comm.?(fail|err|lost)|offline"
    r"|i/o timeout|intf shut|shutdown|scan off|no data|pt created|calc failed|schlecht|ungültig))|Status(Bad|Uncertain)"
)
_BAD_STATUS: Final = re.compile(r"(?i)(status)?(bad|uncertain|invalid|stale)")
_OPC_UA_UNCERTAIN: Final = 1 << 30
_OPC_DA_BAD: Final = range(4, 33, 4)
_GOOD_CODES: Final = {OPC_DA_GOOD: range(192, 220), 128: range(128, 220)}
"""All good codes, by the usual one of OPC DA and of PROFIBUS."""


def units_per_second(timestamp: float) -> float:
    """Return whether a time since 1970 counts seconds (1), milliseconds (1e3), microseconds or nanoseconds."""
    return next((units for units in (1, 1e3, 1e6) if timestamp < MAX_EPOCH_S * units), 1e9)


def is_bad_mark(key: str, mark: object, usual_code: int | None = None) -> bool:
    """Whether a word, a boolean or a code under this key says that a reading is not to be trusted.

    The code 0 is good in OPC UA, and bad in OPC DA and as a flag, so the source's `usual_code` decides. A `status` may
    be that of the machine, whose readings matter most while it says `error`.
    """
    if isinstance(mark, str):
        return bool(_BAD_STATUS.match(mark) if key == "status" else _BAD_QUALITY.search(mark))
    if isinstance(mark, bool):
        return not mark and key != "status"
    if not isinstance(mark, int):
        return False
    if key in FLAG_KEYS or key == "qc":
        return mark == 0
    if usual_code == OPC_DA_GOOD or (usual_code in _GOOD_CODES and not key.startswith("status")):
        return mark not in _GOOD_CODES[usual_code]
    if key.startswith("status") or abs(mark) >= _OPC_UA_UNCERTAIN:
        return abs(mark) >= _OPC_UA_UNCERTAIN
    return mark in _OPC_DA_BAD or (mark == 0 and usual_code in (1, 3))
