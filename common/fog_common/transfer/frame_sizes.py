"""How large the frames to a peer are, and how many are on their way, for a link of a given rate. Pure.

An outage costs the frame that it cuts, and a cancelled message costs the frames that have left. So both follow the rate of the slower end.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

MAX_FRAME_S: Final = 1.0
"""Longest time that one frame should take."""
MIN_FRAME_BYTES: Final = 8 * 1024
"""Below this, headers would take more than a few per cent."""
WINDOW_S: Final = 8.0
"""Time that the frames on their way should take. It must cover two round trips through full queues."""
MIN_WINDOW: Final = 2
FAST_BYTES_PER_S: Final = 1 << 20
"""From this rate on, the largest frames and the full window fit."""
RECHUNK_FACTOR: Final = 3
"""Factor by which a blob's chunks may differ from the fitting size before it is cut anew."""
MAX_FITTED_CHUNKS: Final = 1 << 16
"""A slow link never cuts a blob into more chunks than this."""
WAN_RTT_S: Final = 0.02
"""A round trip that no local network has."""
ASSUMED_WAN_BYTES_PER_S: Final = 64 * 1024
"""The rate that such a link is taken to have until it is measured."""


class LinkRates(Struct, frozen=True):
    """The rates of a node's own link to the broker, in bytes per second; 0: fast, or not known."""

    up: int = 0
    down: int = 0

    @classmethod
    def of(cls, up: float | None, down: float | None, rtt_s: float | None, cap: float | None = None) -> LinkRates:
        """Make them from measurements; None: not measured. cap: a limit on both directions."""
        guess = ASSUMED_WAN_BYTES_PER_S if rtt_s is not None and rtt_s >= WAN_RTT_S else 0
        rates = (slower_rate(int(up or guess), int(cap or 0)), slower_rate(int(down or 0), int(cap or 0)))
        return cls(*(rate if rate < FAST_BYTES_PER_S else 0 for rate in rates))


def slower_rate(first: int, second: int) -> int:
    """The lower of two rates, of which 0 is the highest."""
    return min(first, second) if first and second else first or second


def frame_bytes(bytes_per_s: int, max_bytes: int, blob_bytes: int = 0) -> int:
    """Return `max_bytes`, or the smaller power of two that fits the rate and a blob of this size."""
    if not bytes_per_s:
        return max_bytes
    fitting_bytes = max(MIN_FRAME_BYTES, int(bytes_per_s * MAX_FRAME_S), 2 * blob_bytes // MAX_FITTED_CHUNKS)
    return min(max_bytes, 1 << (fitting_bytes.bit_length() - 1))


def window_frames(bytes_per_s: int, size_bytes: int, max_frames: int) -> int:
    """Return the number of frames of this size that may be on their way."""
    if not bytes_per_s:
        return max_frames
    return min(max_frames, max(MIN_WINDOW, int(bytes_per_s * WINDOW_S / size_bytes)))
