"""Runs several command lines of fogctl, the project's CLI, in one process, so that torch is imported only once.

    python driver.py MODULE:FUNCTION < COMMANDS > OUTCOMES

MODULE:FUNCTION is fogctl's entry point, and COMMANDS is a JSON list of argument lists. OUTCOMES has one line for each
command, with a JSON string that is empty on success and holds the error otherwise. This file must work with the code of
any commit, so it uses only the standard library and that entry point.
"""

from __future__ import annotations

import contextlib
import faulthandler
import io
import json
import pkgutil
import sys
from collections.abc import Callable
from typing import Final

PATIENCE_S: Final = 300.0
"""The time limit of one command, after which the process prints a traceback and exits."""


def error_of(program: Callable[[], object], arguments: list[str]) -> str:
    """Run one command, and return its error, or '' if it succeeds."""
    sys.argv = ["fogctl", *arguments, "--json"]
    printed = io.StringIO()
    try:
        with contextlib.redirect_stdout(printed):
            code = program()
    except SystemExit as end:
        code = end.code
    if code == 130:  # fogctl was interrupted by Ctrl-C
        raise KeyboardInterrupt
    try:
        return str(json.loads(printed.getvalue())["error"]["message"]) if code else ""
    except (ValueError, KeyError):
        return f"fogctl ended with {code}"


if __name__ == "__main__":
    main = pkgutil.resolve_name(sys.argv[1])
    for command in json.load(sys.stdin):
        faulthandler.dump_traceback_later(PATIENCE_S, exit=True)
        sys.stdout.write(json.dumps(error_of(main, command)) + "\n")
        sys.stdout.flush()
