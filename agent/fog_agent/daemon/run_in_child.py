"""Runs a module or a function in a child process, so that a node's long-lived daemon need not import its large dependencies."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from importlib import import_module
from types import GenericAlias
from typing import Any, TypeVar, TypeVarTuple, get_type_hints

import msgspec

from fog_agent.daemon.supervised_job import exit_reason
from fog_common.disclosure import Problem, public
from fog_common.errors import FogError
from fog_common.system.child_process import child_environment
from fog_common.system.child_start import module_command
from fog_common.system.die_with_parent import command_tied_to_parent
from fog_common.system.memory import memory_limit_variables

Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")


def run_module(module: str, *arguments: str, stdin: bytes = b"", memory_mb: int = 0) -> tuple[bytes, Problem | None]:
    """Run `python -m MODULE` and wait for it. The child is killed if this process dies.

    Unless `memory_mb` is 0, the child refuses data that would need more memory than that.

    Returns:
        Its standard output, and the reason why it failed or None. The reason is a `Problem`, whose public form
        lacks the child's error output, which could quote private data.
    """
    command = command_tied_to_parent(*module_command(module, *arguments))
    env = child_environment(**memory_limit_variables(memory_mb * 1_000_000))
    try:
        completed = subprocess.run(command, input=stdin, capture_output=True, check=False, env=env)
    except OSError as error:
        return b"", public(f"cannot start a process: {error.strerror or error}")
    stderr_lines = completed.stderr.decode(errors="replace").strip().splitlines()
    if not completed.returncode:
        return completed.stdout, None
    last_line = stderr_lines[-1] if stderr_lines else ""
    problem = Problem(exit_reason(completed.returncode, last_line), public=exit_reason(completed.returncode))
    return completed.stdout, problem


def call_in_child(function: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result | Problem:
    """Call a module's function in a child, and return its result or why it has failed.

    The arguments and the result travel as msgpack, and are decoded by the function's annotations.
    """
    output, failure = run_module(
        __name__, function.__module__, function.__name__, stdin=msgspec.msgpack.encode(arguments)
    )
    return failure or msgspec.msgpack.decode(output, type=get_type_hints(function)["return"])


def _answer_call(module: str, name: str) -> None:
    function = getattr(import_module(module), name)
    *parameter_types, _ = get_type_hints(function).values()
    arguments: Any = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=GenericAlias(tuple, (*parameter_types,)))
    try:
        sys.stdout.buffer.write(msgspec.msgpack.encode(function(*arguments)))
    except FogError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    _answer_call(*sys.argv[1:])
