"""Which thread runs an op."""

from __future__ import annotations

import queue
from contextlib import closing
from typing import Any

from fog_agent.worker.lanes import OpLanes
from fog_agent.worker.opqueue import OpDone
from fog_common.runtime.effects import Compute
from fog_common.runtime.machine import Handle


def test_the_thread_that_asks_computes_only_what_is_known_to_be_short():
    ends: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def here(flops: float, session: str = "old", aside: bool = False) -> bool:
        lanes.put(Compute(1, "task", 1, (), "infer", {"session": Handle(session)}, {"flops": flops}, {}, aside=aside), lambda call: call())
        return ends.get(timeout=60.0) is not None

    with closing(OpLanes(lambda compute: OpDone(compute, {}, {}, compute.numbers["flops"] / 1e9), lambda end, soon: ends.put(soon))) as lanes:
        assert not here(1e5), "nothing is measured yet"
        assert here(1e5)
        assert not (here(1e7) or here(0) or here(1e5, aside=True) or here(1e5, "new"))
        assert here(1e5, "new")
