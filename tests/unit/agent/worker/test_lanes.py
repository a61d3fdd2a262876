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


def test_the_thread_that_asks_computes_only_what_is_known_to_be_short():
    ends: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def here(flops: float, session: str = "old", aside: bool = False) -> bool:
        lanes.put(
            Compute(1, "task", 1, (), "infer", {"session": Handle(session)}, {"flops": flops}, {}, concurrent=aside),
            InlineRunner(lambda call: call()),
        )
        return ends.get(timeout=60.0) is not None

    with closing(
        OpExecutor(
            lambda compute: OpSucceeded(compute, {}, {}, compute.params["flops"] / 1e9),
            lambda end, soon: ends.put(soon),
        )
    ) as lanes:
        assert not here(1e5), "nothing is measured yet"
        assert here(1e5)
        assert not (here(1e7) or here(0) or here(1e5, aside=True) or here(1e5, "new"))
        assert here(1e5, "new")


def test_a_thread_may_take_longer_ops_and_leave_the_next_one_to_others():
    ends: queue.SimpleQueue[Any] = queue.SimpleQueue()
    calls: list[Callable[[], None]] = []
    compute = Compute(1, "task", 1, (), "infer", {"session": Handle("s")}, {"flops": 1.0}, {})
    with closing(
        OpExecutor(lambda compute: OpSucceeded(compute, {}, {}, 0.5), lambda end, lender: ends.put(lender))
    ) as lanes:
        lanes.put(compute)
        ends.get(timeout=60.0)
        lanes.put(compute, InlineRunner(calls.append, max_op_s=1.0, runs_follow_up_ops=False))
        calls.pop()()
        assert ends.get_nowait() is None
