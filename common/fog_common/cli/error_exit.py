"""The end of a daemon's command with an error: one line on standard error, or the JSON envelope on standard output; a traceback on request."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Sequence

from fog_common.cli import json_envelope
from fog_common.cli.extras import missing_extra_error
from fog_common.errors import ConfigError, FogError
from fog_common.wire.text import printable


def report_error(error: Exception, argv: Sequence[str], program: str, prefix: str) -> int:
    """Say the error; its exit code (1 for a fault of the program). given: the command line, of which --debug and --json count. label: begins
    the line on standard error."""
    if "--debug" in argv:
        traceback.print_exception(error)
    error = missing_extra_error(error) or error
    code = error.exit_code if isinstance(error, FogError) else 1
    displayed_error = error if isinstance(error, FogError) else json_envelope.internal_error(error, program)
    if "--json" in argv:
        sys.stdout.write(json_envelope.error_json(displayed_error, code) + "\n")
    else:
        sys.stderr.write(f"{prefix}: {printable(json_envelope.one_line(displayed_error))}\n")
    return code


def usage_error(error: Exception, program: str) -> ConfigError | None:
    """A mistake on the command line as the parser of typer found it, with the help to look at; None for any other error."""
    format_message = getattr(error, "format_message", None)
    if format_message is None:
        return None
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else program
    message = (format_message() or "no command given").rstrip(".")
    return ConfigError(f"{message}{' ' if message.endswith('?') else '; '}see `{path} --help`")
