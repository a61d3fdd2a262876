"""Tracks a node's transfers, to estimate their remaining time and to notice when one stalls.

A transfer is a large message or file that travels in chunks, to or from one peer. The node's agent reports the largest
ones in its heartbeats to the coordinator.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from fog_common.wire.control.link_report import MAX_TRANSFERS, TransferState

MIN_REPORTED_DURATION_S: Final = 1.5
"""Shorter transfers are not reported, because they end before anyone could look at them."""


@dataclass(slots=True)
class _TrackedTransfer:
    state: TransferState
    first_seen_at: float
    initial_done_bytes: int
    last_progress_at: float


class TransferTracker:
    """Follows the transfers of one job's worker process, or the agent's own file download."""

    def __init__(self) -> None:
        self._transfers: dict[tuple[str, bool], _TrackedTransfer] = {}
        """The transfers in progress, by peer and by whether this node is the sender."""

    def update(self, now: float, transfers: Iterable[TransferState]) -> None:
        """Record all transfers in progress. One whose size has changed or whose progress has fallen counts as new."""
        previous = self._transfers
        self._transfers = {}
        for state in transfers:
            key = (state.peer, state.sending)
            tracked = previous.get(key)
            if (
                tracked is None
                or state.size_bytes != tracked.state.size_bytes
                or state.done_bytes < tracked.state.done_bytes
            ):
                tracked = _TrackedTransfer(state, now, state.done_bytes, now)
            elif state.done_bytes > tracked.state.done_bytes:
                tracked.state = state
                tracked.last_progress_at = now
            self._transfers[key] = tracked

    def longest_stall_s(self, now: float) -> float:
        """Return the longest time for which a transfer has made no progress."""
        return max((now - tracked.last_progress_at for tracked in self._transfers.values()), default=0.0)

    def states(self, now: float) -> list[TransferState]:
        """Return the transfers that have run long enough to report, each with its estimated remaining time."""
        states = []
        for tracked in self._transfers.values():
            state = tracked.state
            elapsed_s = now - tracked.first_seen_at
            if elapsed_s >= MIN_REPORTED_DURATION_S:
                transferred_bytes = state.done_bytes - tracked.initial_done_bytes
                left_s: float | None = None
                if transferred_bytes:
                    left_s = round(_remaining_bytes(state) * elapsed_s / transferred_bytes, 0)
                states.append(replace(state, left_s=left_s))
        return states


def largest_remaining(transfers: Iterable[TransferState]) -> tuple[TransferState, ...]:
    """Return the transfers with the most bytes left, as many as fit into a heartbeat."""
    return tuple(sorted(transfers, key=_remaining_bytes, reverse=True)[:MAX_TRANSFERS])


def _remaining_bytes(state: TransferState) -> int:
    return max(0, state.size_bytes - state.done_bytes)
