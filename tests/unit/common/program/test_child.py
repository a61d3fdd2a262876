"""The CPU time of child processes."""

from __future__ import annotations

import threading

from fog_common.program import child


def test_a_childs_time_counts_for_the_process_and_only_for_the_thread_that_waited() -> None:
    """An operation is not charged for a provider that loads a model meanwhile."""
    process_s, thread_s = child.process_time(), child.children_time()
    (loading := threading.Thread(target=child.add_cpu, args=(0.5,))).start()
    loading.join()
    assert child.children_time() == thread_s and child.process_time() >= process_s + 0.5
    child.add_cpu(0.25)
    assert child.children_time() == thread_s + 0.25
