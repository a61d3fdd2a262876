"""Reports the error that ends a command of the agent or the coordinator, and chooses the exit code.

The error is one line on standard error or, with `--json`, the envelope: the JSON object that wraps every command's
result. A `FogError` is an expected failure with its own exit code. Any other exception is reported as a bug.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Sequence

from fog_common.cli import json_envelope
from fog_common.cli.extras import missing_extra_error
from fog_common.errors import ConfigError, FogError
from fog_common.wire.text import printable


class UsageError(ConfigError):
    """The command line itself is wrong."""


def report_error(error: Exception, argv: Sequence[str], program: str, prefix: str) -> int:
    """Print an error and return the exit code, which is 1 for an internal error.

    Args:
        error: The exception that ended the command.
        argv: The command line. `--debug` adds a traceback, and `--json` writes the envelope to standard output.
        program: The name of the program, for the text of an internal error.
        prefix: The start of the line on standard error.
    """
    if "--debug" in argv:
        traceback.print_exception(error)
    error = missing_extra_error(error) or error  # a failed optional import should name the pip extra to install
    code = error.exit_code if isinstance(error, FogError) else 1
    displayed_error = error if isinstance(error, FogError) else json_envelope.internal_error(error, program)
    if "--json" in argv:
        sys.stdout.write(json_envelope.error_json(displayed_error, code) + "\n")
    else:
        sys.stderr.write(f"{prefix}: {printable(json_envelope.one_line(displayed_error))}\n")
    return code


def usage_error(error: Exception, program: str) -> UsageError | None:
    """Return a mistake in the command line as a `UsageError` that points to `--help`, and None for other errors."""
    format_message = getattr(error, "format_message", None)  # typer's usage errors have this method
    if format_message is None:
        return error if isinstance(error, UsageError) else None
    message = format_message()
    if type(error).__name__ == "NoArgsIsHelpError":  # its message is the help, unless typer has printed that
        print(message, end="\n" if message else "")  # noqa: T201
        message = "no command given"
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else program
    separator = " " if message.endswith("?") else "; "
    return UsageError(f"{message.rstrip('.')}{separator}see `{path} --help`")
