"""Progress of runs: within one run, and of all that an experiment has handed over."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from msgspec import Struct

_listener: Final[ContextVar[Callable[[float], None]]] = ContextVar("listener", default=lambda fraction: None)


class RunsProgress(Struct, frozen=True):
    """Progress of the runs that were handed over together."""

    title: str
    finished: int
    total: int
    reused: int
    """Part of `finished` that an earlier command or another experiment made."""
    running: tuple[tuple[str, float], ...] = ()
    """(label, fraction done)."""

    @property
    def fraction(self) -> float:
        return (self.finished + sum(fraction for _, fraction in self.running)) / self.total


def report_progress(fraction: float) -> None:
    """Report how much of the present run is done, 0 to 1, so that there is an estimate before it ends. No effect outside a run."""
    _listener.get()(min(0.99, fraction))  # only its result ends a run


@contextmanager
def progress_listener(listener: Callable[[float], None]) -> Iterator[None]:
    """Pass the calls of `report_progress` inside the block to `listener`."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)
