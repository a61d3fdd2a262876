"""Which thread runs an op."""

from __future__ import annotations

import queue
from collections.abc import Callable
from contextlib import closing
from typing import Any

from fog_agent.worker.op_queue import OpSucceeded
from fog_agent.worker.op_threads import InlineRunner, OpExecutor
from fog_common.runtime.effects import Compute
from fog_common.runtime.machine import Handle


def test_the_calling_thread_runs_only_ops_that_are_known_to_be_short():
    ends: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def runs_inline(flops: float, session: str = "old", concurrent: bool = False) -> bool:
        executor.put(
            Compute(
                1, "task", 1, (), "infer", {"session": Handle(session)}, {"flops": flops}, {}, concurrent=concurrent
            ),
            InlineRunner(lambda call: call()),
        )
        return ends.get(timeout=60.0) is not None

    with closing(
        OpExecutor(
            lambda compute: OpSucceeded(compute, {}, {}, compute.params["flops"] / 1e9),
            lambda end, soon: ends.put(soon),
        )
    ) as executor:
        assert not runs_inline(1e5), "nothing is measured yet"
        assert runs_inline(1e5)
        assert not (runs_inline(1e7) or runs_inline(0) or runs_inline(1e5, concurrent=True) or runs_inline(1e5, "new"))
        assert runs_inline(1e5, "new")


def test_an_inline_runner_may_accept_longer_ops_and_decline_follow_up_ops():
    ends: queue.SimpleQueue[Any] = queue.SimpleQueue()
    calls: list[Callable[[], None]] = []
    compute = Compute(1, "task", 1, (), "infer", {"session": Handle("s")}, {"flops": 1.0}, {})
    with closing(
        OpExecutor(lambda compute: OpSucceeded(compute, {}, {}, 0.5), lambda end, lender: ends.put(lender))
    ) as executor:
        executor.put(compute)
        ends.get(timeout=60.0)
        executor.put(compute, InlineRunner(calls.append, max_op_s=1.0, runs_follow_up_ops=False))
        calls.pop()()
        assert ends.get_nowait() is None
