"""Reports the progress of an experiment, both within one run (such as one simulation) and across a batch of runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from msgspec import Struct

_listener: Final[ContextVar[Callable[[float], None]]] = ContextVar("listener", default=lambda fraction: None)


class RunsProgress(Struct, frozen=True):
    """The progress of a batch of runs that were submitted together."""

    title: str
    finished: int
    total: int
    reused: int
    """How many of the finished runs came from an earlier command or another experiment."""
    running: tuple[tuple[str, float], ...] = ()
    """The label and the completed fraction of each run that is under way."""

    @property
    def fraction(self) -> float:
        return (self.finished + sum(fraction for _, fraction in self.running)) / self.total


def report_progress(fraction: float) -> None:
    """Report the completed fraction of the current run, from 0 to 1. This has no effect outside a run."""
    _listener.get()(min(0.99, fraction))  # a run counts as complete only once it has returned its result


@contextmanager
def progress_listener(listener: Callable[[float], None]) -> Iterator[None]:
    """Pass the calls of `report_progress` inside the block to `listener`."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)
