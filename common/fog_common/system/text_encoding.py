"""Turns the bytes of a file that a person or a device has saved into text."""

from __future__ import annotations

from typing import Final

_RANKS: Final = {
    "ascii": 0,
    "utf_8": 0,
    "utf_16": 0,
    "utf_32": 0,
    "cp1252": 1,
    "latin_1": 2,
    "utf_16_le": 3,
    "utf_16_be": 3,
}
"""The candidates. Of those that fit, the lowest rank wins: a table has too little prose to be judged as a language."""
_MAX_CHAOS: Final = 3.0
"""Rules out only what is full of control characters, as UTF-16 is when it is read as anything else."""


def find_encoding(content: bytes, declared: str | None = None) -> str:
    """Return the codec for these bytes. A byte order mark and UTF-16 take precedence over the `declared` one."""
    from charset_normalizer import from_bytes

    # A power loss leaves runs of zeros, which say nothing about the encoding.
    matches = from_bytes(
        content.replace(b"\0" * 4, b""), threshold=_MAX_CHAOS, cp_isolation=[*_RANKS], preemptive_behaviour=False
    )
    match = min(matches, key=lambda match: _RANKS[match.encoding], default=None)
    if match is None or (declared and not match.bom and not match.encoding.startswith("utf_16")):
        return declared or "utf_8"
    return "utf_8_sig" if match.encoding == "utf_8" else match.encoding


def decode_text(content: bytes) -> str:
    """Decode UTF-8, UTF-16, UTF-32 or Windows-1252. Bytes that are none of these become replacement characters."""
    return content.decode(find_encoding(content), "replace")
