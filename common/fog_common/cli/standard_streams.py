"""Keeps the standard streams of a program usable, however it was started."""

from __future__ import annotations

import io
import os
import sys


def ensure_usable() -> None:
    """Make standard input, output and error usable.

    A closed stream is opened on /dev/null, before another file can take its descriptor. Characters that a stream's
    encoding lacks are written as escapes.
    """
    for fd in range(3):
        try:
            os.fstat(fd)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # the lowest free number is this one
    sys.stdin = sys.stdin or open(os.devnull)  # noqa: SIM115 - for the life of the process
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def redirect_to_devnull(fd: int) -> None:
    """Redirect the descriptor `fd` to /dev/null after its reader has gone, so that later writes do not fail."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, fd)
    os.close(devnull)
