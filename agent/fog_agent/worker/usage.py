"""The worker's count of bytes and joules by round. Pure."""

from __future__ import annotations

from collections.abc import Callable

from fog_common.energy.model import Parts
from fog_common.wire.types import FEW
from fog_common.wire.usage import Mark, Usage


class UsageCounter:
    """Bytes and computing count for the round in which the worker's tasks are. Receiving counts for the round of the next op, because the
    model of a round arrives before a task knows of the round."""

    def __init__(self, joules: Callable[[], Parts]) -> None:
        """joules: modelled joules of the worker's process so far."""
        self._joules = joules
        self._round = 0
        """0 until a task runs."""
        self._sent_bytes = 0
        self._preparing_j = 0.0
        self._received_j = 0.0
        """Joules of receiving up to the last op."""
        self._marks: list[Mark] = []
        self._reported = 0

    def enter(self, round_: int | None, closed: int = 0) -> None:
        """Note the round of the tasks; None without a task. Tasks that know no round yet (0) count for the one after those that are `closed`."""
        if round_ is None or (round_ or closed + 1) == self._round:
            return
        joules = self._joules()
        if self._round:
            self._marks.append(self._mark(joules))
        else:
            self._preparing_j = joules.compute
        self._round = round_ or closed + 1

    def on_sent(self, size_bytes: int) -> None:
        self._sent_bytes += size_bytes

    def on_op(self) -> None:
        self._received_j = self._joules().receive

    def report(self) -> Usage:
        """The marks since the last call."""
        joules = self._joules()
        if not self._round:
            return Usage(preparing_j=joules.compute)
        marks, first = (*self._marks, self._mark(joules)), self._reported
        self._marks, self._reported = [], first + len(self._marks)
        return Usage(marks, first, self._preparing_j, joules.work - self._preparing_j).newest(FEW)

    def _mark(self, joules: Parts) -> Mark:
        return Mark(self._round, self._sent_bytes, joules.compute - self._preparing_j + joules.send + self._received_j)
