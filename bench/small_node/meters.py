"""Reads the memory and the CPU time of a process with all that it has started. It needs Linux."""

from __future__ import annotations

import contextlib
import ctypes
import re
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import psutil


def tree(pid: int) -> list[psutil.Process]:
    root = psutil.Process(pid)
    return [root, *root.children(recursive=True)]


def memory_mb(processes: Iterable[psutil.Process]) -> float:
    """Return what the processes would take alone on a board: their anonymous memory, and each mapped file once.

    Their PSS would be lower, since the other processes of a benchmark use the same libraries.
    """
    anonymous_bytes = 0
    bytes_by_file: Counter[str] = Counter()
    for process in processes:
        with contextlib.suppress(OSError, psutil.Error):
            anonymous_bytes += _proc_bytes(process, "smaps_rollup", "Pss_Anon")
            bytes_by_file |= Counter({file.path: file.rss - file.anonymous for file in process.memory_maps()})
    return (anonymous_bytes + bytes_by_file.total()) / 1e6


def peak_mb(processes: Iterable[psutil.Process]) -> float:
    """Return the sum of the highest resident memory that each process has had."""
    return sum(_proc_bytes(process, "status", "VmHWM") for process in processes) / 1e6


def cpu_s(processes: Iterable[psutil.Process]) -> float:
    """Return the CPU time of the processes and of their ended children. Ticks would be too coarse for idle ones."""
    seconds, clock = 0.0, ctypes.c_int()
    for process in processes:
        with contextlib.suppress(OSError, psutil.Error):
            if ctypes.CDLL(None).clock_getcpuclockid(process.pid, ctypes.byref(clock)) == 0:
                times = process.cpu_times()
                seconds += time.clock_gettime(clock.value) + times.children_user + times.children_system
    return seconds


def _proc_bytes(process: psutil.Process, file: str, key: str) -> int:
    found = re.search(rf"^{key}:\s+(\d+) kB", Path(f"/proc/{process.pid}/{file}").read_text(), re.MULTILINE)
    return 1024 * int(found[1]) if found else 0  # a zombie has no memory
