"""Tasks that form no chain: one after another where each costs least, or, where that leaves one without room, a search for room. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

T = TypeVar("T")
P = TypeVar("P")


def assign_greedily(
    tasks: Sequence[tuple[T, float]], candidates: Mapping[T, Sequence[P]], price: Callable[[dict[T, P]], float | None]
) -> dict[T, P] | None:
    """A place for every task, or None if one finds none.

    tasks: (task, how demanding); the most demanding is placed first, each where it costs least beside those that stand. price: of a partial
    assignment, None if it is not possible (memory). Not exact: a task that was placed early stands in the way of later ones; with one
    task it is the best.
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
        chosen[task] = candidates[task][min(prices)[1]]
    return chosen


def find_feasible_assignment(
    tasks: Sequence[T], candidates: Mapping[T, Sequence[P]], fits: Callable[[dict[T, P]], bool], max_steps: int
) -> dict[T, P] | None:
    """A place for every task, the earlier places of a task preferred, by depth-first search over partial assignments; None if there is none.

    fits: of a partial assignment; where it is False, more tasks do not make it True. The search gives up after `max_steps` partial assignments:
    it is exact where there are at most most / 2 whole ones. Tasks with few places go first, then in the order of `tasks`.
    """
    order = sorted(tasks, key=lambda task: len(candidates[task]))
    chosen: dict[T, P] = {}
    stack = [iter(candidates[order[0]])]
    steps = -len(order)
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
