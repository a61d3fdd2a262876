"""The standard streams of a program, whatever it was started with."""

from __future__ import annotations

import io
import os
import sys


def ensure_usable() -> None:
    """Make all three streams usable. A stream that is closed leads to /dev/null, before another file takes its number; a character that the
    encoding of a stream lacks comes out escaped."""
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
    """Lead a stream whose reader is gone to /dev/null, so that nothing fails by it any more. number: 1 standard output, 2 standard error."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, fd)
    os.close(devnull)
