"""Runs a module in a child process, so that a node's long-lived daemon need not import its large dependencies."""

from __future__ import annotations

import subprocess
import sys

from fog_agent.daemon.supervised_job import exit_reason
from fog_common.disclosure import Problem, public
from fog_common.system.child_process import child_environment
from fog_common.system.die_with_parent import command_tied_to_parent
from fog_common.system.memory import memory_limit_variables


def run_module(module: str, *arguments: str, stdin: bytes = b"", memory_mb: int = 0) -> tuple[bytes, Problem | None]:
    """Run `python -m MODULE` and wait for it. The child is killed if this process dies.

    Unless `memory_mb` is 0, the child refuses data that would need more memory than that.

    Returns:
        Its standard output, and the reason why it failed or None. The reason is a `Problem`: a string that also has a
        public form, which may leave the node. That form lacks the child's error output, which could quote private data.
    """
    command = command_tied_to_parent(sys.executable, "-m", module, *arguments)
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
