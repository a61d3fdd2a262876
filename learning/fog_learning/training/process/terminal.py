"""Shows the prompts of a debugger on the terminal of a local simulation, and reads the user's commands.

The debugger runs in a child process, with the user's training code (a Learner) or aggregation code (a Strategy). Its
end of the exchange is breakpoints.py.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from importlib import import_module
from typing import NamedTuple

PauseOutput = Callable[[], AbstractContextManager[object]]
"""Keeps other output, such as a progress bar, off the terminal during a block."""


class _Terminal(NamedTuple):
    owner_pid: int
    pause_output: PauseOutput


_debug_terminal: ContextVar[_Terminal | None] = ContextVar("terminal", default=None)
"""The terminal on which a debugger may prompt, or None if there is none."""


@contextlib.contextmanager
def breakpoints_allowed(pause: PauseOutput = contextlib.nullcontext) -> Iterator[None]:
    """Let the Learners and Strategies that start in this block stop at breakpoints, if this process has a terminal."""
    is_interactive = os.isatty(0) and os.isatty(2)  # stdin and stderr
    token = _debug_terminal.set(_Terminal(os.getpid(), pause) if is_interactive else None)
    try:
        yield
    finally:
        _debug_terminal.reset(token)


def has_terminal() -> bool:
    """Whether a debugger may prompt here. Forks may not, because several would read one terminal."""
    terminal = _debug_terminal.get()
    return terminal is not None and terminal.owner_pid == os.getpid()


def read_command(text: str) -> str:
    """Show a debugger's output, whose last line is its prompt, and return the line that the user types.

    Raises:
        KeyboardInterrupt: The user has pressed Ctrl-C or Ctrl-D.
    """
    terminal = _debug_terminal.get()
    output, newline, prompt = text.rpartition("\n")
    pause_output = contextlib.nullcontext if terminal is None else terminal.pause_output
    with pause_output():
        has_line_editing = sys.stdout.isatty()  # otherwise `input` would write its prompt into redirected output
        if has_line_editing:
            with contextlib.suppress(ImportError):
                import_module("readline")
        sys.stderr.write(output + newline if has_line_editing else text)
        sys.stderr.flush()
        try:
            return input(prompt if has_line_editing else "")
        except (EOFError, KeyboardInterrupt):
            sys.stderr.write("\n")
            raise KeyboardInterrupt from None
