"""The entry point of fogctl, the operator's command line for training and serving models on edge machines.

Only the command that runs is imported, and `--version` and `--help` need no parser.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence
from typing import Final

from fog_common.cli import standard_streams
from fogctl.command_table import overview

OBJECTS_PER_COLLECTION: Final = 100_000


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one command and exit with its code."""
    standard_streams.ensure_usable()
    if arguments is not None:
        sys.exit(run(list(arguments)))
    # Imports make many objects and no garbage. Searching them for some, also at the exit, slows a short command.
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    try:
        sys.exit(run(sys.argv[1:]))
    finally:
        gc.freeze()


def run(arguments: list[str]) -> int:
    """Run one command and return its exit code, which is 2 for a usage error such as an unknown option."""
    if arguments == ["--version"]:
        from fog_common.compat.version import version

        return _print(f"fogctl {version()}")
    if arguments in (["--help"], ["-h"]):
        return _print(overview())
    from fogctl.parser import parse_and_run

    return parse_and_run(arguments)


def _print(text: str) -> int:
    try:
        sys.stdout.write(f"{text}\n")
        sys.stdout.flush()
    except BrokenPipeError:  # the reader has closed the pipe, as in `fogctl --help | head`
        standard_streams.redirect_to_devnull(1)
    return 0
