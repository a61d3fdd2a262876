"""The job's own evidence on how many rounds compression costs: the fall of its training loss. Pure."""

from __future__ import annotations

from math import isfinite, log
from statistics import fmean
from typing import Final

from msgspec import Struct, field

WINDOW: Final = 6
"""Rounds with one choice over which a fall is measured."""
MILDEST: Final = 0.5
HARSHEST: Final = 2.0
PULL: Final = 0.25
"""Weight of a new piece of evidence."""
CONTRAST: Final = 1.25
"""Two choices are compared if the table's rounds differ by this factor; a rise of the loss is blamed on a choice that costs as many."""
FLAT: Final = 0.05
"""A smaller change of the loss's logarithm within a window is noise."""


class LossTrend(Struct, omit_defaults=True):
    harshness: float = 1.0
    """The power to which the table's multiples of rounds are raised."""
    rounds: float = 1.0
    """The table's multiple for the choice of the open window."""
    losses: list[float] = field(default_factory=list)
    """Logarithms, of that window."""
    before: tuple[float, float] | None = None
    """(multiple, fall x round) of the last window, if the loss fell. The factor takes out the slowing of a loss that follows a power law."""

    def hear(self, number: int, loss: float, rounds: float) -> None:
        """Round `number` had this loss, under a choice with this multiple."""
        if max(rounds / self.rounds, self.rounds / rounds) >= CONTRAST:
            self.rounds, self.losses = rounds, []
        elif isfinite(loss) and loss > 0:  # the round of a change also carries the old residuals
            self.losses.append(log(loss))
        if len(self.losses) < WINDOW:
            return
        fall = fmean(self.losses[: WINDOW // 2]) - fmean(self.losses[WINDOW // 2 :])
        pace = fall * (number - WINDOW / 2)
        if fall < -FLAT and self.rounds >= CONTRAST:
            self._learn(HARSHEST)
        elif fall > FLAT and self.before is not None and self.before[0] != self.rounds:
            self._learn(log(pace / self.before[1]) / log(self.before[0] / self.rounds))
        self.losses, self.before = [], (self.rounds, pace) if fall > FLAT else None

    def _learn(self, harshness: float) -> None:
        self.harshness += PULL * (min(max(harshness, MILDEST), HARSHEST) - self.harshness)
