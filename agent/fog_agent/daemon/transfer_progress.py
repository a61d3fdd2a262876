"""The progress of the node's transfers: how long they will take, and whether one is stuck. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from fog_common.wire.control.link_report import MAX_TRANSFERS, TransferState

SHOWN_AFTER_S: Final = 1.5
"""Quicker transfers are over before anybody could look."""


@dataclass(slots=True)
class _Watched:
    state: TransferState
    first_at: float
    first_bytes: int
    moved_at: float


class TransferWatch:
    """Follows the transfers of one worker, or the agent's download."""

    def __init__(self) -> None:
        self._watched: dict[tuple[str, bool], _Watched] = {}

    def update(self, now: float, transfers: Iterable[TransferState]) -> None:
        """Record all that are under way. One whose size has changed, or whose progress has gone back, is a new one."""
        before, self._watched = self._watched, {}
        for state in transfers:
            key = (state.peer, state.sending)
            watched = before.get(key)
            if watched is None or state.size_bytes != watched.state.size_bytes or state.done_bytes < watched.state.done_bytes:
                watched = _Watched(state, now, state.done_bytes, now)
            elif state.done_bytes > watched.state.done_bytes:
                watched.state, watched.moved_at = state, now
            self._watched[key] = watched

    def still_s(self, now: float) -> float:
        """Return the longest time for which a transfer has made no progress."""
        return max((now - watched.moved_at for watched in self._watched.values()), default=0.0)

    def states(self, now: float) -> list[TransferState]:
        """Return those that have lasted, with their time left."""
        states = []
        for watched in self._watched.values():
            state, seconds = watched.state, now - watched.first_at
            if seconds >= SHOWN_AFTER_S:
                moved_bytes = state.done_bytes - watched.first_bytes
                states.append(replace(state, left_s=round(_left_bytes(state) * seconds / moved_bytes, 0) if moved_bytes else None))
        return states


def longest(transfers: Iterable[TransferState]) -> tuple[TransferState, ...]:
    """Return as many as a heartbeat takes."""
    return tuple(sorted(transfers, key=_left_bytes, reverse=True)[:MAX_TRANSFERS])


def _left_bytes(state: TransferState) -> int:
    return max(0, state.size_bytes - state.done_bytes)
