"""The free tasks of a job: their ids, and how much memory several tasks need in the one worker that a node runs of a job. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from fog_learning.core.costs.demands import WORKER_BYTES, interpreter_bytes
from fog_learning.core.method import Method, Role
from fog_learning.core.registry import plan_of
from fog_learning.job.sections import JobFile

MAX_EXACT_ASSIGNMENTS: Final = 1024
"""So many assignments of several free tasks are all looked at."""


class FreeTask(Struct, frozen=True):
    """One task of a free role."""

    role: Role
    index: int
    task: str
    """Its id: the role's name, or name-0, name-1 … where the role has several."""


def free_tasks(file: JobFile, method: Method) -> tuple[FreeTask, ...]:
    """In the order of the method's roles."""
    tasks: list[FreeTask] = []
    for role in method.roles:
        if role.bound == "free":
            count = role.count if isinstance(role.count, int) else role.count(file, plan_of(file)[1])
            tasks += [
                FreeTask(role, index, role.name if count == 1 else f"{role.name}-{index}") for index in range(count)
            ]
    return tuple(tasks)


def worker_bytes(needs: Iterable[int]) -> int:
    """Bytes of the job's worker on a node with these tasks: the interpreter counts once. 0 = nothing is known, memory does not count.

    needs: bytes of a worker for each task alone; 0 = unknown: beside a task whose need is known it counts as an interpreter.
    """
    task_bytes = list(needs)
    if not any(task_bytes):
        return 0
    assumed_bytes = [needed_bytes or WORKER_BYTES for needed_bytes in task_bytes]
    shared_bytes = [interpreter_bytes(needed_bytes) for needed_bytes in assumed_bytes]
    return sum(assumed_bytes) - sum(shared_bytes) + max(shared_bytes)
