"""Executes the independent runs of experiments, each at most once, and reuses stored results.

Every result is encoded and decoded, so an experiment sees the same values wherever and whenever the run took place.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

from msgspec import Struct

from fog_sim.runs.call import RunResult, call_identity, decode_result, perform_call
from fog_sim.runs.pool import Pool
from fog_sim.runs.progress import RunsProgress
from fog_sim.runs.store import RunStore

_T = TypeVar("_T")


class FinishedRun(Struct, frozen=True):
    """A run's result, with the `title` of its batch and its own `label`, both for display."""

    title: str
    label: str
    result: RunResult
    resumed: bool = False
    """Whether the result was stored by an earlier command."""


class Runner:
    """Executes runs in a pool, or in this process if there is none, and caches their results.

    With `fresh`, results are written to the store but not read from it.
    """

    def __init__(self, store: RunStore | None = None, pool: Pool | None = None, fresh: bool = False) -> None:
        self._store = store
        self._pool = pool
        self._fresh = fresh
        self.finished: dict[str, FinishedRun] = {}
        """The finished runs, keyed by the identity of their call, with the oldest first."""
        self.on_progress: Callable[[RunsProgress], None] = lambda progress: None

    def results(self, title: str, runs: Sequence[tuple[str, partial[_T]]]) -> list[_T]:
        """Return the results of the (label, call) pairs in their order.

        An error in a run is raised here. The runs that finished before it have been stored.
        """
        keyed = [(call_identity(call), label, call) for label, call in runs]
        labels = {key: label for key, label, _ in keyed}
        if self._store is not None and not self._fresh:
            for key, label in labels.items():
                if key not in self.finished and (stored := self._store.get(key)) is not None:
                    self.finished[key] = FinishedRun(title, label, stored, resumed=True)
        missing = {key: call for key, _, call in keyed if key not in self.finished}
        finished_count = reused = len(labels) - len(missing)

        def report(running: dict[str, float]) -> None:
            """Report the progress. `running` has the completed fraction of each run that is under way."""
            if labels:
                under_way = tuple((labels[key], fraction) for key, fraction in running.items())
                self.on_progress(RunsProgress(title, finished_count, len(labels), reused, under_way))

        execute = self._pool.results if self._pool is not None else _run_serially
        for key, result in execute(missing, report):
            self.finished[key] = FinishedRun(title, labels[key], result)
            finished_count += 1
            if self._store is not None:
                self._store.put(key, result)
        report({})
        return [decode_result(call, self.finished[key].result) for key, _, call in keyed]


def _run_serially(
    calls: Mapping[str, partial[Any]], report: Callable[[dict[str, float]], None]
) -> Iterator[tuple[str, RunResult]]:
    def report_fraction(key: str, fraction: float) -> None:
        report({key: fraction})

    for key, call in calls.items():
        report_fraction(key, 0.0)
        yield key, perform_call(call, partial(report_fraction, key))
