"""Helpers for child processes that run Python: their environment, their memory and their CPU time."""

from __future__ import annotations

import contextlib
import glob
import os
import threading
import time
from pathlib import Path

_children_cpu_s = [0.0]
"""Its one item is the CPU time that children have reported to all threads together."""
_thread_local = threading.local()


def child_environment(**extra_variables: str) -> dict[str, str]:
    """Return this process's environment, prepared for a child.

    The child imports only from the installation and PYTHONPATH. By default, `python -m` would look in the working
    folder first, where a user may have a random.py or torch.py.
    """
    return {**os.environ, "PYTHONSAFEPATH": "1", **extra_variables}


def add_child_cpu_time(seconds: float) -> None:
    """Count CPU time that a child has reported. The kernel adds it only when the child has ended."""
    _children_cpu_s[0] += seconds
    _thread_local.children_s = children_time() + seconds


def children_time() -> float:
    """Return the CPU seconds that children have reported to this thread."""
    return getattr(_thread_local, "children_s", 0.0)


def process_time() -> float:
    """Return the CPU seconds of this process and of the children that work for it."""
    return time.process_time() + _children_cpu_s[0]


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, or 0 if it is gone or this system has no /proc."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields_after_command = file.read().rpartition(b")")[2].split()
        user_ticks, system_ticks = fields_after_command[11:13]
        return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")
    except (OSError, ValueError):
        return 0.0


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process, or 0 if it is gone or this system has no /proc."""
    try:
        with open(f"/proc/{pid}/statm") as file:
            resident_pages = int(file.read().split()[1])
            return resident_pages * os.sysconf("SC_PAGE_SIZE")
    except (OSError, IndexError, ValueError):
        return 0


def child_pids(pid: int) -> list[int]:
    """Return the children of a process, or an empty list on a system without /proc.

    It scans all processes, because not every kernel has /proc/PID/task/TID/children.
    """
    pids = []
    for stat in glob.glob("/proc/[0-9]*/stat"):
        with contextlib.suppress(OSError, IndexError, ValueError):
            # The file reads "PID (COMMAND) STATE PARENT_PID ...", and the command may itself contain brackets.
            fields_after_command = Path(stat).read_bytes().rpartition(b")")[2].split()
            parent_pid = int(fields_after_command[1])
            if parent_pid == pid:
                pids.append(int(Path(stat).parent.name))
    return pids
