"""Makes `breakpoint()` and pdb work in a user's training code during a local simulation.

That code runs in a child process without a terminal. This module sends pdb's prompts over a socket to the parent, where
terminal.py shows them and reads the user's commands.

pdb is patched only once the user's code imports it, because pdb's imports would shadow a user's module named `code` or
`cmd`.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import FrameType, ModuleType
from typing import Any, Final

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_learning.training.process import pipe

CALLER_MODULE: Final = "fog_learning.training.process.child"
"""The module that calls the user's code."""
NO_TERMINAL_ERROR: Final = (
    "a breakpoint needs a terminal, and this process has none; remove it, or run `fogctl sim JOB --local` in a terminal"
)
NOT_MAIN_THREAD_ERROR: Final = (
    "a breakpoint works only in the main thread of the process; remove it, or give a DataLoader num_workers=0"
)


def install(socket_fd: int, has_terminal: bool) -> None:
    """Let pdb ask for its commands over the socket to the parent process.

    Without a terminal there, a breakpoint raises OpError, which fails the training or evaluation that reached it.
    """
    console = _RemoteConsole(socket.socket(fileno=os.dup(socket_fd)) if has_terminal else None)
    if "pdb" in sys.modules:
        _adapt_pdb(console)
    else:
        sys.meta_path.insert(0, _PdbFinder(console))


class _RemoteConsole:
    """The standard input and output of pdb."""

    encoding = "utf-8"

    def __init__(self, sock: socket.socket | None) -> None:
        self._socket = sock
        self._pid = os.getpid()
        self.pending_output = ""

    def require_terminal(self) -> socket.socket:
        if self._socket is None:
            raise OpError(public(NO_TERMINAL_ERROR))  # `public` marks a text as free of private data
        if os.getpid() != self._pid or threading.current_thread() is not threading.main_thread():
            raise OpError(public(NOT_MAIN_THREAD_ERROR))
        return self._socket

    def write(self, text: str) -> int:
        self.pending_output += text
        return len(text)

    def flush(self) -> None:
        """Do nothing, because the output is sent with the next request for a line."""

    def isatty(self) -> bool:
        return False

    def readline(self) -> str:
        text = self.pending_output
        self.pending_output = ""
        reply = self._request({"debugger": text})
        return f"{reply['line']}\n"

    def quit(self) -> None:
        """Tell the parent, by None in place of a prompt, to end the simulation and with it this process."""
        self._request({"debugger": None})

    def _request(self, values: dict[str, Any]) -> dict[str, Any]:
        sock = self.require_terminal()
        pipe.send(sock, values, {})
        reply, _ = pipe.receive(sock)
        return reply


class _PdbFinder:
    """Finds pdb as Python would, and adapts it after its import."""

    def __init__(self, console: _RemoteConsole) -> None:
        self._console = console

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != "pdb":
            return None
        spec = PathFinder.find_spec(name)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_adapt(module: ModuleType) -> None:
            execute(module)
            if hasattr(module, "Pdb"):  # and not a user's module of that name
                _adapt_pdb(self._console)

        spec.loader.exec_module = execute_and_adapt  # type: ignore[method-assign]
        return spec


def _adapt_pdb(console: _RemoteConsole) -> None:
    import pdb

    class Debugger(pdb.Pdb):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            options.pop("mode", None)  # with `inline`, Python 3.14 asks before it quits, and ends only this process
            super().__init__(*arguments, **{"stdin": console, "stdout": console, "nosigint": True, **options})

        def set_trace(self, frame: FrameType | None = None, **options: Any) -> None:
            console.require_terminal()
            # Before a job starts, the user's code is tried out under a time limit. Its alarm must not fire while the
            # user debugs.
            signal.setitimer(signal.ITIMER_REAL, 0)
            super().set_trace(frame or sys._getframe(1), **options)

        def interaction(self, frame: FrameType | None, traceback: Any) -> None:
            # Stepping in the debugger has left the user's code.
            if frame is not None and frame.f_globals.get("__name__") == CALLER_MODULE:
                console.pending_output = ""
                self.set_continue()
                return
            signal.setitimer(signal.ITIMER_REAL, 0)  # cancel the time limit, as in `set_trace`
            super().interaction(frame, traceback)

        def set_quit(self) -> None:
            console.quit()

    pdb.Pdb = Debugger  # type: ignore[misc]
