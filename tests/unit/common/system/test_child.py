"""The CPU time of child processes."""

from __future__ import annotations

import os
import threading

from fog_common.system import child_process


def test_a_childs_time_counts_for_the_process_and_only_for_the_thread_that_waited() -> None:
    """An operation is not charged for a provider that loads a model meanwhile."""
    process_s, thread_s = child_process.process_time(), child_process.children_time()
    (loading := threading.Thread(target=child_process.add_child_cpu_time, args=(0.5,))).start()
    loading.join()
    assert child_process.children_time() == thread_s and child_process.process_time() >= process_s + 0.5
    child_process.add_child_cpu_time(0.25)
    assert child_process.children_time() == thread_s + 0.25


def test_the_cpu_time_of_a_process_is_what_the_kernel_tells_the_process_itself():
    before, cpu_s, after = os.times(), child_process.cpu_seconds(os.getpid()), os.times()
    assert 0 < before.user + before.system - 1e-6 <= cpu_s <= after.user + after.system + 1e-6
    assert child_process.cpu_seconds(-1) == 0
