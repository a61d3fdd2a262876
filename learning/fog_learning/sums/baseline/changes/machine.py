"""Decides from window to window which of a machine's changes stand.

A change is *sudden* while the machine is unlike both its learned and its recent baseline. Once the recent one has taken
it in, or a further fault has come on top, it only *stands*, and the next one can begin. Either ends when the machine is
back in the learned baseline, or in the recent one from before the change. Nothing ends because it has lasted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import groupby, pairwise
from math import ceil, inf, isfinite
from typing import Final, NamedTuple

import numpy as np
from msgspec import Struct, field

from fog_common.wire.data.baselines import LearnedMachine
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.alarms import ChangeId
from fog_learning.array_type import Array
from fog_learning.models.baseline import Gaussian
from fog_learning.sums.baseline.changes.recent import Block, RecentBaseline, States
from fog_learning.sums.baseline.changes.slow import CLEAR_RATIO, PARTS, SlowChange
from fog_learning.sums.baseline.outputs import scores_of

UNLEARNED_PARTS: Final = 4
"""The recent baseline leaves out about the first half day of each change."""
MAX_STANDING: Final = 6
SLIGHT: Final = 1.3
"""Noise reaches such a score now and then, so it takes two windows in a row to begin a change."""
BACK_WINDOWS: Final = 2
FURTHER_FAULT: Final = 1.5
"""A quantity that has not led a change yet is a further fault if it takes the score to this multiple of the peak."""
RECOVERY_SHARE: Final = 1 / 8
"""Of the long window. After running normally for so long, the same fault is another alarm."""
MAX_PENDING: Final = 64
_NONE: Final = States()


class Status(NamedTuple):
    """What holds for a machine at one window. The numbers are the ids of changes, or 0."""

    sudden: int = 0
    standing: tuple[int, ...] = ()
    slow: int = 0
    doubled_in: float = 0.0
    is_masked: bool = False
    """Whether the long window is not believed, because it still holds a fault that is over."""
    has_recovered: bool = False
    """Whether a machine with a cycle has run normally for a good part of one since its last sudden change ended."""
    recent: States = States()
    layer: int | None = 0
    """Where the recent baseline takes the window, if at all."""

    @property
    def is_calm(self) -> bool:
        """Whether no sudden change goes on, or may be about to begin."""
        return not self.sudden and self.layer is not None

    @property
    def alarms(self) -> int:
        return bool(self.sudden) + len(self.standing) + bool(self.slow)


class _Change(Struct, array_like=True):
    id: ChangeId
    before: States
    is_long: bool
    """Whether only the long window has seen it."""
    is_saved: bool = False
    leaders: set[str] = set()
    peak: float = 0.0
    bad_windows: int = 0
    parts: int = 0
    back_windows: int = 0


class Memory(Struct):
    """All that outlasts a restart."""

    learned: LearnedMachine | None = None
    time: float = 0.0
    last_id: ChangeId = 0
    windows: int = 0
    """Those of the present day."""
    score: float = 0.0
    masked_windows: int = 0
    recovery_windows: int = 0
    sudden: _Change | None = None
    standing: list[_Change] = []
    recent: RecentBaseline = field(default_factory=RecentBaseline)
    slow: SlowChange = field(default_factory=SlowChange)

    def fits(self, quantities: int) -> bool:
        baselines = (self.recent.states, *(each.before for each in (*self.standing, self.sudden) if each))
        parts: list[Block | Gaussian] = [state for each in baselines for state in (*each.short, *each.long)]
        parts += self.recent.blocks
        is_finite = isfinite(self.time + self.score) and self.slow.is_finite
        return is_finite and len(self.standing) <= MAX_STANDING and all(each.fits(quantities) for each in parts)


class MachineChanges:
    """Call `use` before the first window. `revision` rises whenever the memory is worth saving."""

    def __init__(self, memory: Memory | None = None) -> None:
        self._memory = memory or Memory()
        self.revision = 0
        self._threshold = 0.0
        self._clears_below = CLEAR_RATIO
        self._above = 0
        """How many windows in a row have been unlike both baselines."""
        self._pending: list[tuple[Status, Array]] = []
        self.status = self._status()

    @property
    def memory(self) -> Memory:
        self._add_pending()
        return self._memory

    def use(
        self,
        learned: LearnedMachine,
        windowing: Windowing,
        conditions: Sequence[int],
        threshold: float = 1.0,
        is_learning: bool = False,
    ) -> None:
        """A machine whose baseline or threshold has changed is judged afresh. One that is learning has no recent days."""
        memory = self.memory
        if learned != (memory.learned or learned) or threshold != (self._threshold or threshold):
            self._clears_below = 1.0
            memory.slow.measure_anew()
        memory.learned, self._threshold, self._conditions = learned, threshold, conditions
        self._day = 0 if is_learning else ceil(learned.day_rows / windowing.step)
        self._long_windows = ceil((1.02 * learned.long_rows + windowing.length) / windowing.step) + 1  # its buckets lag
        self._recovery_windows = ceil(RECOVERY_SHARE * learned.long_rows / windowing.step)
        self._has_long_window = bool(learned.long_rows)
        self._step_windows = ceil((windowing.length - 1) / windowing.step)
        """So many straddle a step. Those of a repair are unlike both baselines, and must begin no change."""
        if not self._day:
            self.revision += bool(memory.recent.blocks or memory.standing)
            # The days go on counting, so that an older handover stays older.
            memory.standing, memory.recent, memory.slow = [], RecentBaseline(day=memory.recent.day), SlowChange()
            memory.windows = 0
            if memory.sudden:
                memory.sudden.before = States()
        self.status = self._status()

    def release(self, ids: Collection[int]) -> None:
        """End these changes, if they only stand. The recent baseline keeps what it has learned of them."""
        memory = self.memory
        if not {*ids}.isdisjoint((*self.status.standing, memory.slow.id or -1)):
            memory.standing = [each for each in memory.standing if each.id not in ids]
            memory.slow.id *= memory.slow.id not in ids
            memory.slow.put_up_with(memory.score)
            self.status, self.revision = self._status(), self.revision + 1

    def follow(
        self, times: Array, views: Array, leaders: Sequence[str], begins_above: float = 1.0
    ) -> Iterator[tuple[Status, Array]]:
        """Take windows, and yield each stretch of them that has one status, with their ratios to the threshold.

        A ratio is that of the nearer baseline, unless changes only stand. `leaders` are the quantities of the first causes.
        """
        memory, first = self._memory, 0
        while first < len(times):
            part_end = ceil((memory.windows * PARTS // self._day + 1) * self._day / PARTS) if self._day else inf
            end = int(min(len(times), first + part_end - memory.windows))
            part = views[first:end].copy()
            part[:, :, 1] = np.fmin(part[:, :, 1] / self._threshold, 1e100)
            yield from self._follow_part(times[first:end], part, leaders[first:end], begins_above)
            memory.score = float(part[-1, : 2 - self.status.is_masked, 1].max())
            memory.time, first = float(times[end - 1]), end
            memory.windows += len(part)
            if memory.windows == part_end:
                self._end_part()
            elif len(self._pending) > MAX_PENDING:
                self._add_pending()

    def _follow_part(
        self, times: Array, views: Array, leaders: Sequence[str], begins_above: float
    ) -> Iterator[tuple[Status, Array]]:
        learned, by_baseline = views[:, :, 1], dict[int, tuple[States, Array]]()

        def scores_in(states: States) -> Array:
            if id(states) not in by_baseline:
                scores = learned.copy()
                for view, own in enumerate((states.short, states.long)):
                    if own and (is_far := learned[:, view] >= CLEAR_RATIO).any():
                        near = scores_of(own, views[is_far, view, 2:]) / self._threshold
                        scores[is_far, view] = np.maximum(near, learned[is_far, view] / states.reaches[view])
                by_baseline[id(states)] = states, np.minimum(learned, scores)
            return by_baseline[id(states)][1]

        status, memory = self.status, self._memory
        marks = [(0, status)]
        is_busy = status.sudden or status.is_masked or self._above or memory.recovery_windows
        may_end = (each.back_windows or scores_in(each.before).max(1).min() < CLEAR_RATIO for each in memory.standing)
        may_begin = memory.slow.is_due and not status.standing
        if is_busy or may_begin or any(may_end) or scores_in(status.recent).max() > begins_above:
            is_partial = (np.isnan(views[:, 1, 2:]).all(1) & self._has_long_window).tolist()
            for place, (time, state) in enumerate(zip(times.tolist(), views[:, 0, 0].tolist(), strict=True)):
                if self._step(time, state >= 0, is_partial[place], leaders[place], begins_above, scores_in, place):
                    self.status = self._status()
                    self.revision += self.status[1:3] != marks[-1][1][1:3]  # what stands
                    marks.append((place, self.status))
        self._clears_below = CLEAR_RATIO
        for (first, status), (end, _) in pairwise([*marks, (len(times), self.status)]):
            if end > first:
                scores = learned if status.alarms and not status.sudden else scores_in(status.recent)
                self._pending += [(status, views[first:end])] * bool(self._day and status.layer is not None)
                yield status, scores[first:end, : 2 - status.is_masked].max(1)

    def _step(
        self,
        time: float,
        is_running: bool,
        is_partial: bool,
        leader: str,
        begins_above: float,
        scores_in: Callable[[States], Array],
        place: int,
    ) -> bool:
        """Take one window, and return whether the status has changed."""
        memory, clears_below = self._memory, self._clears_below
        was, self._clears_below = self._essentials(), CLEAR_RATIO
        memory.recovery_windows -= bool(memory.recovery_windows and is_running and not memory.sudden)
        short, long = scores_in(memory.recent.states)[place].tolist()
        memory.masked_windows = max(0, memory.masked_windows - 1) if long >= CLEAR_RATIO else 0
        long *= not memory.masked_windows
        if sudden := memory.sudden:
            old_short, old_long = scores_in(sudden.before)[place].tolist()
            is_long_back = old_long < clears_below or memory.masked_windows > 0
            # Only the long window says anything while a faulty machine rests.
            if old_short < clears_below and (is_long_back or (is_running and not sudden.is_long)):
                memory.sudden = None
                memory.masked_windows = self._long_windows * (old_long >= clears_below)
                memory.recovery_windows = self._recovery_windows
                memory.recent.go_back(sudden.id, sudden.before)
                short, long = old_short, 0.0
            elif self._day and (max(short, long) < CLEAR_RATIO or self._is_further(sudden, short, is_running, leader)):
                memory.sudden = None
                memory.standing.append(sudden)
                del memory.standing[1 : 1 + (len(memory.standing) > MAX_STANDING)]
            elif short > 1 and (sudden.is_long or not sudden.is_saved):
                # After a kill during a rest, the long window alone would begin it anew, and the next run be another fault.
                sudden.is_long, sudden.is_saved = False, True
                self.revision += self._has_long_window
        self._above = (self._above + 1) * (max(short, long) > begins_above)
        waits = self._step_windows if memory.standing or memory.slow.id else max(short, long) <= SLIGHT
        if memory.sudden is None and self._above > waits * (begins_above == 1):
            memory.sudden = _Change(self._new_id(time), memory.recent.states, short <= begins_above)
        for number, change in enumerate(memory.standing if is_running else ()):
            is_back = max(scores_in(change.before)[place].tolist()) < CLEAR_RATIO
            change.back_windows = (change.back_windows + 1) * (is_back and not (is_partial and change.is_long))
            if change.back_windows >= BACK_WINDOWS:
                memory.sudden, memory.standing = None, memory.standing[:number]
                memory.recent.go_back(change.id, change.before)
                memory.slow.measure_anew()
                break
        is_far = memory.slow.is_due and scores_in(_NONE)[place, : 2 - bool(memory.masked_windows)].max() > 1
        if is_far and not (memory.sudden or memory.standing):
            memory.slow.begin(self._new_id(time), time)
        return self._essentials() != was

    def _essentials(self) -> tuple[int, ...]:
        memory = self._memory
        return (
            memory.last_id,
            not memory.sudden,
            len(memory.standing),
            not memory.masked_windows,
            not memory.recovery_windows,
            not self._above,
        )

    def _is_further(self, change: _Change, score: float, is_running: bool, leader: str) -> bool:
        """Whether another fault has come on top of one that the recent baseline has not taken in yet."""
        if score <= 1 or change.is_long or not is_running:
            return score > 1 and change.is_long
        change.bad_windows += 1
        if change.bad_windows > 2 * self._step_windows and leader not in change.leaders:
            return score > FURTHER_FAULT * change.peak
        change.leaders.add(leader)
        change.peak = max(change.peak, score)
        return False

    def _end_part(self) -> None:
        memory = self.memory
        if memory.sudden:
            memory.sudden.parts += 1
            memory.recent.layers += [memory.sudden.id] * (memory.sudden.parts == UNLEARNED_PARTS)
        memory.slow.end_part(memory.time, self._day // PARTS)
        if memory.windows >= self._day:
            memory.windows = 0
            memory.recent.end_day(self._conditions)
        self.status, self.revision = self._status(), self.revision + 1

    def _add_pending(self) -> None:
        pending, self._pending = self._pending, []
        memory = self._memory
        for status, stretches in groupby(pending, lambda pair: pair[0]):
            views = np.concatenate([each for _, each in stretches])
            for view in range(2 - status.is_masked):
                own = views[~np.isnan(views[:, view, 2:]).all(1), view]
                for state in np.unique(own[:, 0]).tolist():
                    rows = own[own[:, 0] == state]
                    memory.recent.add(status.layer or 0, view, state, rows[:, 1], rows[:, 2:])
                    if not status.sudden:
                        memory.slow.add(state, rows[:, 1])

    def _new_id(self, time: float) -> int:
        """It is about the time in milliseconds, so that a node that has lost its memory repeats none."""
        self._memory.last_id = max(self._memory.last_id + 1, int(min(1000 * time, 2**52)))
        return self._memory.last_id

    def _status(self) -> Status:
        memory, sudden = self._memory, self._memory.sudden
        return Status(
            sudden.id if sudden else 0,
            tuple(each.id for each in memory.standing),
            memory.slow.id,
            memory.slow.doubled_in,
            memory.masked_windows > 0,
            bool(memory.learned and memory.learned.long_rows and not memory.recovery_windows),
            memory.recent.states,
            None if (sudden.parts < UNLEARNED_PARTS if sudden else self._above) else memory.recent.layer,
        )
