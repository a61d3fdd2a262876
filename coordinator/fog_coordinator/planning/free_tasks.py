"""Lists the tasks of a job for which placement must choose a node, and estimates the memory of a worker."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from fog_learning.core.costs.demands import WORKER_BYTES, interpreter_bytes
from fog_learning.core.method import Method, Role
from fog_learning.core.registry import plan_of
from fog_learning.job.sections import JobFile

MAX_EXACT_ASSIGNMENTS: Final = 1024
"""Placement tries every way of assigning the free tasks to nodes if there are at most this many."""


class FreeTask(Struct, frozen=True):
    """One task of a free role."""

    role: Role
    index: int
    task: str
    """The task's id: the role's name, or name-0, name-1 and so on if the role has several tasks."""


def free_tasks(file: JobFile, method: Method) -> tuple[FreeTask, ...]:
    """Return the job's free tasks, in the order of the method's roles."""
    tasks: list[FreeTask] = []
    for role in method.roles:
        if role.bound == "free":
            count = role.count if isinstance(role.count, int) else role.count(file, plan_of(file)[1])
            tasks += [
                FreeTask(role, index, role.name if count == 1 else f"{role.name}-{index}") for index in range(count)
            ]
    return tuple(tasks)


def with_settings(file: JobFile, settings: Mapping[str, Any]) -> JobFile:
    """Return the file with the keys of its `method` section that a plan has chosen. They may change its tasks."""
    return replace(file, method={**file.method, **settings})


def worker_bytes(needs: Iterable[int]) -> int:
    """Return the memory of one worker that runs several tasks, counting the interpreter only once.

    `needs` gives the bytes of a worker for each task alone, with 0 for unknown. An unknown need counts as a bare
    interpreter. If all are unknown the result is 0, which means that memory is not checked.
    """
    task_bytes = list(needs)
    if not any(task_bytes):
        return 0
    assumed_bytes = [needed_bytes or WORKER_BYTES for needed_bytes in task_bytes]
    shared_bytes = [interpreter_bytes(needed_bytes) for needed_bytes in assumed_bytes]
    return sum(assumed_bytes) - sum(shared_bytes) + max(shared_bytes)
