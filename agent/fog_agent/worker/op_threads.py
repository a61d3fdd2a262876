"""The threads on which a live worker's ops run: one for the ordinary ops, one for those aside, and for short ones the thread that has asked.

Waking another thread and being woken by it takes longer than a small model computes (ADR 32).
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from fog_agent.worker.op_queue import OpErrored, OpQueue, OpSucceeded
from fog_common.runtime.effects import Compute

MAX_INLINE_S: Final = 0.00075
"""Longest time for which an op is expected to keep the thread that has asked."""
MAX_BUS_INLINE_S: Final = 0.002
"""The same for the bus's thread, on which no deadline waits."""

CallSoon = Callable[[Callable[[], None]], object]
"""Lets the present thread call a function once it has done what is ready, as `call_soon` of an event loop does."""


class InlineRunner(NamedTuple):
    """A thread that computes ops up to `max_op_s` itself. again: also the op that the end of one begins."""

    call_soon: CallSoon
    max_op_s: float = MAX_INLINE_S
    runs_follow_up_ops: bool = True


class OpExecutor:
    """Its methods are called under the worker's lock."""

    def __init__(
        self,
        run: Callable[[Compute], OpSucceeded | OpErrored],
        on_end: Callable[[OpSucceeded | OpErrored, InlineRunner | None], None],
    ) -> None:
        """run, on_end: are called without that lock."""
        self._run, self._on_end = run, on_end
        self._queues: dict[bool, OpQueue] = {}
        """By Compute.concurrent."""
        self._timed_refs: object = None
        self._seconds_per_flop = math.inf
        """The refs of the last op that told its FLOPs, and the seconds of one FLOP on these."""

    def put(self, compute: Compute, inline_runner: InlineRunner | None = None) -> None:
        """lender: the present thread, if it may compute; only for a task that has one ordinary op at a time."""
        if (
            inline_runner is not None
            and compute.refs == self._timed_refs
            and 0 < _flops(compute) * self._seconds_per_flop <= inline_runner.max_op_s
        ):
            inline_runner.call_soon(
                partial(self._execute, compute, inline_runner if inline_runner.runs_follow_up_ops else None)
            )
            return
        if (queue := self._queues.get(compute.concurrent)) is None:
            queue = self._queues[compute.concurrent] = OpQueue()
            threading.Thread(
                target=self._drain_queue, args=(queue,), name="aside" if compute.concurrent else "ops", daemon=True
            ).start()
        queue.put(compute)

    def withdraw(self, serial: int) -> Compute | None:
        """See OpQueue."""
        return next(filter(None, (queue.withdraw(serial) for queue in self._queues.values())), None)

    def close(self) -> None:
        for queue in self._queues.values():
            queue.close()

    def _drain_queue(self, queue: OpQueue) -> None:
        while (compute := queue.get()) is not None:
            self._execute(compute, None)

    def _execute(self, compute: Compute, inline_runner: InlineRunner | None) -> None:
        outcome = self._run(compute)
        if isinstance(outcome, OpSucceeded) and (flops := _flops(compute)):
            # The estimate falls at once and rises slowly: the fixed cost of a small op would make a full batch seem long.
            self._seconds_per_flop = min(
                outcome.seconds / flops, 1.1 * self._seconds_per_flop if compute.refs == self._timed_refs else math.inf
            )
            self._timed_refs = compute.refs
        self._on_end(outcome, inline_runner)


def _flops(compute: Compute) -> float:
    """0 if unknown, and for an op aside."""
    return 0.0 if compute.concurrent else float(compute.params.get("flops", 0.0))
