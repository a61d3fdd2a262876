"""Chooses the frame size and the window (the number of frames in flight) for a link of a given rate.

An outage wastes the frame that it interrupts, and cancelling a message wastes the frames in flight. Both sizes
therefore follow the rate of the slower end. Throughout this module, a rate of 0 means that the link is fast.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

MAX_FRAME_S: Final = 1.0
"""The longest time that sending one frame should take."""
MIN_FRAME_BYTES: Final = 8 * 1024
"""In smaller frames, the headers would take more than a few per cent."""
WINDOW_S: Final = 8.0
"""The time that a full window of frames should take. It must cover two round trips through full queues."""
MIN_WINDOW: Final = 2
FAST_BYTES_PER_S: Final = 1 << 20
"""From this rate on, the largest frames and the full window fit."""
RECHUNK_FACTOR: Final = 3
"""A blob is cut into new chunks when its chunk size differs from the ideal one by more than this factor."""
MAX_FITTED_CHUNKS: Final = 1 << 16
"""A slow link never cuts a blob into more chunks than this."""
WAN_RTT_S: Final = 0.02
"""A link whose round trip takes at least this long is not a local network."""
ASSUMED_WAN_BYTES_PER_S: Final = 64 * 1024
"""The rate that is assumed for a wide-area uplink until it has been measured."""


class LinkRates(Struct, frozen=True):
    """The rates of a node's link to the broker, in bytes per second. 0 means fast or unknown."""

    up: int = 0
    down: int = 0

    @classmethod
    def of(cls, up: float | None, down: float | None, rtt_s: float | None, cap: float | None = None) -> LinkRates:
        """Build the rates from measurements, which are None if not yet taken. `cap` limits both directions."""
        assumed_up = ASSUMED_WAN_BYTES_PER_S if rtt_s is not None and rtt_s >= WAN_RTT_S else 0
        up_rate = slower_rate(int(up or assumed_up), int(cap or 0))
        down_rate = slower_rate(int(down or 0), int(cap or 0))
        return cls(up_rate if up_rate < FAST_BYTES_PER_S else 0, down_rate if down_rate < FAST_BYTES_PER_S else 0)


def slower_rate(first: int, second: int) -> int:
    """Return the lower of two rates, where 0 counts as the fastest."""
    if first and second:
        return min(first, second)
    return first or second


def frame_bytes(bytes_per_s: int, max_bytes: int, blob_bytes: int = 0) -> int:
    """Return `max_bytes`, or the smaller power of two that fits the rate and a blob of this size."""
    if not bytes_per_s:
        return max_bytes
    # The last term keeps the blob within MAX_FITTED_CHUNKS. It is doubled because rounding down may nearly halve it.
    fitting_bytes = max(MIN_FRAME_BYTES, int(bytes_per_s * MAX_FRAME_S), 2 * blob_bytes // MAX_FITTED_CHUNKS)
    power_of_two_below = 1 << (fitting_bytes.bit_length() - 1)
    return min(max_bytes, power_of_two_below)


def window_frames(bytes_per_s: int, size_bytes: int, max_frames: int) -> int:
    """Return the number of frames of this size that may be in flight."""
    if not bytes_per_s:
        return max_frames
    return min(max_frames, max(MIN_WINDOW, int(bytes_per_s * WINDOW_S / size_bytes)))
