"""The terminal that a simulation lends to a debugger in the process of a user's code. The other end is breakpoints.py."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from importlib import import_module

Pause = Callable[[], AbstractContextManager[object]]
"""Keeps other output, such as a progress bar, off the terminal during a block."""

_lent: ContextVar[tuple[int, Pause] | None] = ContextVar("terminal", default=None)


@contextlib.contextmanager
def breakpoints_allowed(pause: Pause = contextlib.nullcontext) -> Iterator[None]:
    """Let the Learners and Strategies that start in this block stop at breakpoints, if this process has a terminal."""
    token = _lent.set((os.getpid(), pause) if os.isatty(0) and os.isatty(2) else None)
    try:
        yield
    finally:
        _lent.reset(token)


def has_terminal() -> bool:
    """Whether a debugger may prompt here. Forks may not, because several would read one terminal."""
    lent = _lent.get()
    return lent is not None and lent[0] == os.getpid()


def read_command(text: str) -> str:
    """Show a debugger's output, whose last line is its prompt, and return the line that the user types.

    Raises:
        KeyboardInterrupt: The user has pressed Ctrl-C or Ctrl-D.
    """
    lent = _lent.get()
    output, newline, prompt = text.rpartition("\n")
    with lent[1]() if lent is not None else contextlib.nullcontext():
        edits = sys.stdout.isatty()  # otherwise `input` would write its prompt into the command's result
        if edits:
            with contextlib.suppress(ImportError):
                import_module("readline")
        sys.stderr.write(output + newline if edits else text)
        sys.stderr.flush()
        try:
            return input(prompt if edits else "")
        except (EOFError, KeyboardInterrupt):
            sys.stderr.write("\n")
            raise KeyboardInterrupt from None
