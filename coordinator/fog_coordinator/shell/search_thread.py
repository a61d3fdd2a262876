"""Searches for plans in one thread, so that the event loop goes on meanwhile.

Nobody is told that a search has ended. Whoever got `StillPlanning` asks again: a job at its next sweep, and a client
after a moment.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from queue import SimpleQueue
from threading import Thread
from typing import Final

from fog_common.errors import StillPlanning
from fog_coordinator.planning.planner import PlanningResult

MAX_WAIT_S: Final = 0.5
"""Most searches take milliseconds, so the loop waits this long for one."""
LOOP_SHARE: Final = 0.2
BURST_S: Final = 0.5
"""Beyond a burst, the loop gives this share of its time to waiting, and as much to the rest of the planning."""
MAX_QUEUED_PER_JOB: Final = 4
"""All dry runs count as one job, so they cannot crowd out the submitted ones."""
KEEP_S: Final = 30.0
"""How long the result of a long search answers the same question, although the nodes' measurements change."""


@dataclass
class _Search:
    job: str
    question: object
    find: Callable[[], PlanningResult]
    outcome: Future[PlanningResult] = field(default_factory=Future)
    expires_at: float = inf


class SearchThread(Thread):
    def __init__(self) -> None:
        super().__init__(name="planner", daemon=True)
        self._queue: SimpleQueue[_Search] = SimpleQueue()
        self._long_searches: list[_Search] = []
        self._rested_at = -inf
        """The time from which the loop may wait for all of MAX_WAIT_S again."""
        self._job_rested_at: dict[str, float] = {}

    @contextmanager
    def turn(self, job: str) -> Iterator[None]:
        """Enclose the planning that the loop does itself. Raise StillPlanning if the job has had its share."""
        now = time.monotonic()
        self._job_rested_at = {name: at for name, at in self._job_rested_at.items() if at > now}
        rested_at = self._job_rested_at.get(job, now)
        if rested_at > now + BURST_S / LOOP_SHARE:
            raise StillPlanning
        share = LOOP_SHARE / len({job, *self._job_rested_at})
        try:
            yield
        finally:
            self._job_rested_at[job] = rested_at + (time.monotonic() - now) / share

    def search(self, job: str, question: object, find: Callable[[], PlanningResult]) -> PlanningResult:
        """Return the result of `find`, or raise StillPlanning. Only the loop calls this."""
        now = time.monotonic()
        self._long_searches = [search for search in self._long_searches if now < search.expires_at]
        earlier = [search for search in self._long_searches if search.job == job]
        search = next((search for search in earlier if search.question == question), None)
        if search is None and sum(not search.outcome.done() for search in earlier) < MAX_QUEUED_PER_JOB:
            self._queue.put(search := _Search(job, question, find))
            if self.ident is None:
                self.start()
            wait([search.outcome], max(0.0, MAX_WAIT_S - LOOP_SHARE * max(0.0, self._rested_at - now)))
            self._rested_at = max(self._rested_at, now) + (time.monotonic() - now) / LOOP_SHARE
            if not search.outcome.done():
                self._long_searches.append(search)
        if search is None or not search.outcome.done():
            raise StillPlanning
        return search.outcome.result()

    def run(self) -> None:
        while True:
            search = self._queue.get()
            try:
                search.outcome.set_result(search.find())
            except Exception as error:  # raised again in the loop, which records the fault
                search.outcome.set_exception(error)
            search.expires_at = time.monotonic() + KEEP_S
