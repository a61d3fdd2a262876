"""How much more memory this process can take, so that an input is refused before it exhausts the memory.

The argument `root` is the directory in which /proc and /sys are looked up.
"""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from fog_common.system.child_process import resident_bytes
from fog_common.system.sysfs import parse_int, read_int, read_string

_LIMIT_ENV_VAR: Final = "_FOGLEARN_MEMORY_LIMIT"
"""Holds the limit and the processes that share it, as `BYTES PID…`. A worker's children, such as a Learner's process,
inherit it.
"""
_MAX_BYTES: Final = 2**53 - 1
"""No machine has more, and JSON cannot carry more."""


def available_bytes(root: Path = Path("/")) -> int:
    """Return the memory that this process can still take before the system or the agent stops it.

    This is the least that is left of the machine's memory and swap, of the limits of its control groups, of `ulimit -v` and
    `ulimit -d`, and of the limit given to `set_memory_limit`. A call reads a few files in /proc and /sys.
    """
    total, free = machine_memory(root, with_swap=True)
    return max(0, min(free if total else _MAX_BYTES, *_left_of_resource_limits(root), _left_of_set_limit()))


def set_memory_limit(limit_bytes: int, other_pids: Iterable[int] = ()) -> None:
    """Declare how much this process, a child and `other_pids` may hold together, as `memory_mb` does. 0 lifts it."""
    os.environ.update(memory_limit_variables(limit_bytes, (os.getpid(), *other_pids)))


def memory_limit_variables(limit_bytes: int, sharing_pids: Iterable[int] = ()) -> dict[str, str]:
    """Return the environment variables that put a child under that limit, without changing this process."""
    return {_LIMIT_ENV_VAR: " ".join(map(str, (limit_bytes, *sharing_pids)))}


def machine_memory(root: Path = Path("/"), with_swap: bool = False) -> tuple[int, int]:
    """Return the total and the available memory, within the limits of the control groups. Both are 0 if unknown."""
    if root == Path("/") and sys.platform != "linux":
        import psutil  # only without /proc, because it takes 1.5 MB

        memory = psutil.virtual_memory()
        return memory.total, memory.available
    kilobytes = _read_counters(root / "proc/meminfo")
    total = kilobytes.get("MemTotal", 0) * 1024
    estimate_kb = kilobytes.get("MemFree", 0) + kilobytes.get("Cached", 0)  # for sandboxes that lack MemAvailable
    free = min(total, kilobytes.get("MemAvailable", estimate_kb) * 1024)
    if with_swap:  # only half, because compressed swap (zram) takes memory itself
        free += kilobytes.get("SwapFree", 0) * 1024 // 2
    for limit, used in _control_group_usage(root, total):
        total = min(total, limit)
        free = min(free, max(0, limit - used))
    return total, free


def _read_counters(file: Path) -> dict[str, int]:
    """Read lines such as `MemTotal: 8000 kB` or `active_file 4096`, leaving out those without a plausible number."""
    counters = {}
    for line in (read_string(file) or "").splitlines():
        name, _, rest = line.replace(":", " ").replace("\t", " ").partition(" ")
        value = parse_int(rest.removesuffix("kB"))
        if value is not None and 0 <= value <= _MAX_BYTES // 1024:
            counters[name] = value
    return counters


def _control_group_usage(root: Path, machine_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield the limit and the used bytes of each control group around this process that limits its memory."""
    for line in (read_string(root / "proc/self/cgroup") or "0::/").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:  # cgroup v2
            mount, limit_file, usage_file, prefix = "", "memory.max", "memory.current", ""
        elif "memory" in controllers.split(","):
            mount, limit_file, usage_file, prefix = "memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"
        else:
            continue
        # A container may see its own group at the top of the mount, where the walk through the ancestors ends.
        group = Path(path.lstrip("/"))
        for ancestor in (group, *group.parents):
            folder = root / "sys/fs/cgroup" / mount / ancestor
            limit = read_int(folder / limit_file)
            if limit is not None and 0 <= limit < machine_bytes:
                # The kernel drops cached files before it kills a process.
                counters = _read_counters(folder / "memory.stat")
                cached = counters.get(f"{prefix}active_file", 0) + counters.get(f"{prefix}inactive_file", 0)
                yield limit, max(0, (read_int(folder / usage_file) or 0) - cached)


def _left_of_resource_limits(root: Path) -> Iterator[int]:
    for kind, counter in ((resource.RLIMIT_AS, "VmSize"), (resource.RLIMIT_DATA, "VmData")):
        limit, _ = resource.getrlimit(kind)
        if limit != resource.RLIM_INFINITY:
            yield limit - _read_counters(root / "proc/self/status").get(counter, 0) * 1024


def _left_of_set_limit() -> int:
    limit, *pids = map(parse_int, os.environ.get(_LIMIT_ENV_VAR, "").split(" "))
    if not limit:
        return _MAX_BYTES
    return limit - sum(map(resident_bytes, {*filter(None, pids), os.getpid()}))
