"""Says how much of its process's CPU time and memory is one job's, so that the jobs' reports add up to the process."""

from __future__ import annotations

import threading
import time
from collections.abc import MutableSequence
from typing import Final

from fog_common.system import child_process

IDLE_WEIGHT_S: Final = 0.001
"""A job that has run no op still gets a part of the CPU time."""
DIVIDE_EVERY_S: Final = 1.0
"""Each op asks for the CPU time, which the kernel must add up over all threads."""


class ProcessShare:
    """That of a job with a process of its own."""

    is_shared = False
    expected_bytes = 0
    """The coordinator's estimate for the job."""

    def cpu_seconds(self) -> float:
        return child_process.process_time()

    def memory_fraction(self) -> float:
        return 1.0

    def on_op_started(self, is_concurrent: bool) -> None: ...

    def on_op_ended(self, is_concurrent: bool, seconds: float) -> None: ...


class Ledger:
    """Divides a shared process's CPU time by the time of each job's ops, and its memory by the jobs' estimates."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.tenants: list[Tenant] = []
        self._divided_s = 0.0
        self._due_at = 0.0

    def divide_cpu_time(self) -> None:
        with self.lock:
            if (now := time.monotonic()) < self._due_at:
                return
            self._due_at = now + DIVIDE_EVERY_S
            total_s = child_process.process_time()
            weights = [IDLE_WEIGHT_S + tenant.op_s for tenant in self.tenants]
            scale = (total_s - self._divided_s) / sum(weights, 1e-12)
            self._divided_s = total_s
            for tenant, weight in zip(self.tenants, weights, strict=True):
                tenant.cpu_s += scale * weight
                tenant.op_s = 0.0


class Tenant(ProcessShare):
    """That of a job in the shared process. `busy_flags` say which of its two ops run, and outlive a crash."""

    is_shared = True

    def __init__(self, ledger: Ledger, busy_flags: MutableSequence[int] | memoryview) -> None:
        self.cpu_s = self.op_s = 0.0
        self._ledger = ledger
        self._busy_flags = busy_flags
        with ledger.lock:
            ledger.tenants.append(self)

    def leave(self) -> None:
        with self._ledger.lock:
            self._ledger.tenants.remove(self)

    def cpu_seconds(self) -> float:
        self._ledger.divide_cpu_time()
        return self.cpu_s

    def memory_fraction(self) -> float:
        with self._ledger.lock:
            return (self.expected_bytes + 1) / max(1, sum(each.expected_bytes + 1 for each in self._ledger.tenants))

    def on_op_started(self, is_concurrent: bool) -> None:
        self._busy_flags[is_concurrent] = 1

    def on_op_ended(self, is_concurrent: bool, seconds: float) -> None:
        self._busy_flags[is_concurrent] = 0
        self.op_s += seconds
