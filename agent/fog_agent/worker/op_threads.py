"""The threads on which a live worker's ops run: one for the ordinary ops, one for those aside, and for short ones the thread that has asked.

Waking another thread and being woken by it takes longer than a small model computes (ADR 32).
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from fog_agent.worker.op_queue import OpDone, OpFailed, OpQueue
from fog_common.runtime.effects import Compute

SHORT_S: Final = 0.00075
"""Longest time for which an op is expected to keep the thread that has asked."""
BUS_SHORT_S: Final = 0.002
"""The same for the bus's thread, on which no deadline waits."""

Soon = Callable[[Callable[[], None]], object]
"""Lets the present thread call a function once it has done what is ready, as `call_soon` of an event loop does."""


class Lender(NamedTuple):
    """A thread that computes ops up to `short_s` itself. again: also the op that the end of one begins."""

    soon: Soon
    short_s: float = SHORT_S
    again: bool = True


class OpLanes:
    """Its methods are called under the worker's lock."""

    def __init__(self, run: Callable[[Compute], OpDone | OpFailed], on_end: Callable[[OpDone | OpFailed, Lender | None], None]) -> None:
        """run, on_end: are called without that lock."""
        self._run, self._on_end = run, on_end
        self._queues: dict[bool, OpQueue] = {}
        """By Compute.aside."""
        self._paced: object = None
        self._flop_s = math.inf
        """The refs of the last op that told its FLOPs, and the seconds of one FLOP on these."""

    def put(self, compute: Compute, lender: Lender | None = None) -> None:
        """lender: the present thread, if it may compute; only for a task that has one ordinary op at a time."""
        if lender is not None and compute.refs == self._paced and 0 < _flops(compute) * self._flop_s <= lender.short_s:
            lender.soon(partial(self._compute, compute, lender if lender.again else None))
            return
        if (queue := self._queues.get(compute.aside)) is None:
            queue = self._queues[compute.aside] = OpQueue()
            threading.Thread(target=self._work, args=(queue,), name="aside" if compute.aside else "ops", daemon=True).start()
        queue.put(compute)

    def withdraw(self, serial: int) -> Compute | None:
        """See OpQueue."""
        return next(filter(None, (queue.withdraw(serial) for queue in self._queues.values())), None)

    def close(self) -> None:
        for queue in self._queues.values():
            queue.close()

    def _work(self, queue: OpQueue) -> None:
        while (compute := queue.get()) is not None:
            self._compute(compute, None)

    def _compute(self, compute: Compute, lender: Lender | None) -> None:
        end = self._run(compute)
        if isinstance(end, OpDone) and (flops := _flops(compute)):
            # The estimate falls at once and rises slowly: the fixed cost of a small op would make a full batch seem long.
            self._flop_s = min(end.seconds / flops, 1.1 * self._flop_s if compute.refs == self._paced else math.inf)
            self._paced = compute.refs
        self._on_end(end, lender)


def _flops(compute: Compute) -> float:
    """0 if unknown, and for an op aside."""
    return 0.0 if compute.aside else float(compute.numbers.get("flops", 0.0))
