"""The pace of a cast: its next frame waits until a quorum of the peers keeps up."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

PACE: Final = 0.75
"""Fraction of the peers that must keep up; at least one peer."""

Lag = Callable[[str], int | None]
"""Peer -> frames by which it is behind; None for a peer that does not count."""


class CastPace:
    """While a frame waits, only peers with news are looked at again (`review`), so that an Ack costs the same in a group of any size."""

    __slots__ = ("_abreast", "_counted", "_window")

    def __init__(self) -> None:
        self._counted: set[str] = set()
        """Empty unless a frame waits."""
        self._abreast: set[str] = set()
        self._window = 0

    def waits(self, window: int) -> bool:
        """Whether the last answer of `allows` was no, and still holds."""
        return window == self._window and bool(self._counted) and len(self._abreast) < max(1, int(PACE * len(self._counted)))

    def allows(self, peers: Iterable[str], lag: Lag, window: int) -> bool:
        """Whether the quorum is less than `window` frames behind; False if no peer counts."""
        if self.waits(window):
            return False
        self._counted, self._abreast, self._window = set(), set(), window
        self._note(peers, lag)
        if not self._counted or self.waits(window):
            return False
        self._counted, self._abreast = set(), set()
        return True

    def review(self, peers: Iterable[str], lag: Lag) -> None:
        """These peers may have caught up, or may count no more."""
        if self._counted:
            self._note(peers, lag)

    def _note(self, peers: Iterable[str], lag: Lag) -> None:
        for peer in peers:
            self._counted.discard(peer)
            self._abreast.discard(peer)
            if (behind := lag(peer)) is not None:
                self._counted.add(peer)
                if behind < self._window:
                    self._abreast.add(peer)
