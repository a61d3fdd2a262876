"""Two generic searches that assign tasks to locations: a greedy one by price, and backtracking for any that fits."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

T = TypeVar("T")
P = TypeVar("P")


def assign_greedily(
    tasks: Sequence[tuple[T, float]], candidates: Mapping[T, Sequence[P]], price: Callable[[dict[T, P]], float | None]
) -> dict[T, P] | None:
    """Place the tasks one by one, heaviest first, each where it costs least given those already placed.

    The result is optimal for one task. With several, an early choice may block a later task.

    Args:
        tasks: Pairs of a task and how demanding it is.
        candidates: The possible locations of each task.
        price: Returns the price of a partial assignment, or None if it is impossible, as for lack of memory.

    Returns:
        A location for every task, or None if some task finds none.
    """
    chosen: dict[T, P] = {}
    for task, _ in sorted(tasks, key=lambda item: -item[1]):
        prices = [
            (cost, index)
            for index, candidate in enumerate(candidates[task])
            if (cost := price({**chosen, task: candidate})) is not None
        ]
        if not prices:
            return None
        _, cheapest_index = min(prices)
        chosen[task] = candidates[task][cheapest_index]
    return chosen


def find_feasible_assignment(
    tasks: Sequence[T], candidates: Mapping[T, Sequence[P]], fits: Callable[[dict[T, P]], bool], max_steps: int
) -> dict[T, P] | None:
    """Find a location for every task by depth-first search, or return None.

    Tasks with few candidates are placed first, then in the order of `tasks`, and earlier candidates are preferred.
    `fits` tests a partial assignment; once it is false, adding tasks must not make it true. The search gives up after
    trying `max_steps` partial assignments. That is enough to try everything if the tasks' candidates can be combined in
    at most `max_steps / 2` ways.
    """
    order = sorted(tasks, key=lambda task: len(candidates[task]))
    chosen: dict[T, P] = {}
    stack = [iter(candidates[order[0]])]
    steps = -len(order)  # the first try of each task does not count
    while stack:
        task = order[len(stack) - 1]
        chosen.pop(task, None)
        for candidate in stack[-1]:
            steps += 1
            if steps > max_steps:
                return None
            if fits({**chosen, task: candidate}):
                chosen[task] = candidate
                break
        if task not in chosen:
            stack.pop()
        elif len(chosen) == len(order):
            return chosen
        else:
            stack.append(iter(candidates[order[len(stack)]]))
    return None
