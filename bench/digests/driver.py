"""Runs command lines of fogctl one after another in one process, so that torch is imported once.

    python driver.py MODULE:FUNCTION < COMMANDS > OUTCOMES

COMMANDS is a JSON list of argument lists. Each line of OUTCOMES is a JSON string: '' for success, otherwise the error. This file runs with
the code of any commit, so it uses only the standard library and the entry point of the program.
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
"""Time for one command, after which the process ends with a traceback."""


def error_of(program: Callable[[], object], arguments: list[str]) -> str:
    """Run one command, and return its error, or '' if it succeeds."""
    sys.argv, printed = ["fogctl", *arguments, "--json"], io.StringIO()
    try:
        with contextlib.redirect_stdout(printed):
            code = program()
    except SystemExit as end:
        code = end.code
    if code == 130:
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
