"""Decides on which thread each op runs in a worker.

Ordinary ops run in order on one thread. Ops that are marked `concurrent`, such as loading a model, run on a second one,
named "aside". A very short op runs inline, on the thread that received the request, because waking another thread and
being woken by it takes longer than running a small model (architecture decision record 32).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from fog_agent.worker.op_queue import OpErrored, OpQueue, OpSucceeded
from fog_common.runtime.effects import Compute
from fog_common.system.threads import start_thread
from fog_learning.serving.inference.op_table import REUSED_METRIC

MAX_INLINE_S: Final = 0.00075
"""An op runs inline only if it is expected to take at most this many seconds."""
MAX_BUS_INLINE_S: Final = 0.002
"""The same limit for the MQTT thread. It is higher because no deadline depends on that thread."""

CallSoon = Callable[[Callable[[], None]], object]
"""Schedules a function on the current thread for when its ready work is done, like an event loop's `call_soon`."""


class InlineRunner(NamedTuple):
    """A thread that offers to run ops itself if they are expected to take at most `max_op_s`.

    With `runs_follow_up_ops`, the offer also holds for an op that starts when the previous one completes.
    """

    call_soon: CallSoon
    max_op_s: float = MAX_INLINE_S
    runs_follow_up_ops: bool = True
    at_once: bool = False
    """Whether a request's op may run before its submission returns, because no other request could join a batch."""


class OpExecutor:
    """Runs each op inline or on one of two threads. Its methods must be called under the worker's lock."""

    def __init__(
        self,
        run: Callable[[Compute], OpSucceeded | OpErrored],
        on_end: Callable[[OpSucceeded | OpErrored, InlineRunner | None], None],
    ) -> None:
        """`run` computes an op, and `on_end` receives the outcome of one that was `put`, without the worker's lock."""
        self._run = run
        self._on_end = on_end
        self._queues: dict[bool, OpQueue] = {}
        """The queue of each thread, by the value of `Compute.concurrent`."""
        self._timed_refs: object = None
        """The refs (references to input values, such as a loaded model) of the last op that declared its FLOPs."""
        self._seconds_per_flop = math.inf
        """The estimated time per FLOP for ops with the inputs `_timed_refs`."""

    def put(self, compute: Compute, inline_runner: InlineRunner | None = None) -> None:
        """Schedule the op that `compute` describes.

        `inline_runner` is the current thread, if it may run the op itself. Pass it only for a task that has one
        ordinary op at a time.
        """
        if inline_runner is not None and self.is_quick(compute, inline_runner.max_op_s):
            follow_up_runner = inline_runner if inline_runner.runs_follow_up_ops else None
            inline_runner.call_soon(partial(self._execute, compute, follow_up_runner))
            return
        if (queue := self._queues.get(compute.concurrent)) is None:
            queue = self._queues[compute.concurrent] = OpQueue()
            name = "aside" if compute.concurrent else "ops"
            start_thread(name, self._drain_queue, queue)
        queue.put(compute)

    def is_quick(self, compute: Compute, max_s: float = MAX_INLINE_S) -> bool:
        """The time per FLOP is known only for the inputs of the last timed op, and an op may declare no FLOPs."""
        return compute.refs == self._timed_refs and 0 < _flops(compute) * self._seconds_per_flop <= max_s

    def withdraw(self, serial: int) -> Compute | None:
        """Remove and return the op with this serial number. Return None if it is not waiting in a queue."""
        for queue in self._queues.values():
            if (withdrawn := queue.withdraw(serial)) is not None:
                return withdrawn
        return None

    def close(self) -> None:
        for queue in self._queues.values():
            queue.close()

    def _drain_queue(self, queue: OpQueue) -> None:
        while (compute := queue.get()) is not None:
            self._execute(compute, None)

    def _execute(self, compute: Compute, inline_runner: InlineRunner | None) -> None:
        self._on_end(self.run(compute), inline_runner)

    def run(self, compute: Compute) -> OpSucceeded | OpErrored:
        """Run an op on this thread, and learn from its duration."""
        outcome = self._run(compute)
        if isinstance(outcome, OpSucceeded) and REUSED_METRIC not in outcome.metrics and (flops := _flops(compute)):
            # The estimate falls at once but rises slowly. Otherwise the fixed cost of one small op would make a full
            # batch seem too long to run inline.
            upper_bound = 1.1 * self._seconds_per_flop if compute.refs == self._timed_refs else math.inf
            self._seconds_per_flop = min(outcome.seconds / flops, upper_bound)
            self._timed_refs = compute.refs
        return outcome


def _flops(compute: Compute) -> float:
    """Return the FLOPs that an op declares, or 0 if it declares none or is concurrent."""
    return 0.0 if compute.concurrent else float(compute.params.get("flops", 0.0))
