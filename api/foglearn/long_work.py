"""Lets long work, such as a transfer or many predictions, tell whoever listens how far it is. By default nobody does."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal, NamedTuple

Log = Callable[[str], None]
"""Gets a line for the user."""
Unit = Literal["samples", "bytes", "seconds", "nodes"]


class Progress(NamedTuple):
    title: str
    done: float
    total: float
    unit: Unit


Listener = Callable[[Progress | None], None]
"""Gets each report, and None when the work has ended in whatever way."""
_listener: ContextVar[Listener] = ContextVar("listener", default=lambda progress: None)


@contextmanager
def listening(listener: Listener) -> Iterator[None]:
    """Pass the reports of the work that this thread does inside the block to `listener`."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


@contextmanager
def long_work(title: str, unit: Unit) -> Iterator[Callable[..., None]]:
    """Yield the function with which the work inside the block reports how much is `done`, and of which `total`."""
    listener = _listener.get()
    try:
        yield lambda done, total: listener(Progress(title, done, total, unit))
    finally:
        listener(None)
