"""A child process for work whose imports the daemon must not have."""

from __future__ import annotations

import subprocess
import sys

from fog_agent.daemon.supervised_job import exit_reason
from fog_common.disclosure import Problem, public
from fog_common.system.child_process import environment
from fog_common.system.die_with_parent import tethered


def run_module(module: str, *arguments: str, given: bytes = b"") -> tuple[bytes, Problem | None]:
    """Wait for `python -m MODULE`, which ends with this process; returns (its output, why it has failed or None). given: its input."""
    command = tethered(sys.executable, "-m", module, *arguments)
    try:
        ended = subprocess.run(command, input=given, capture_output=True, check=False, env=environment())
    except OSError as error:
        return b"", public(f"cannot start a process: {error.strerror or error}")
    lines = ended.stderr.decode(errors="replace").strip().splitlines()
    if not ended.returncode:
        return ended.stdout, None
    return ended.stdout, Problem(exit_reason(ended.returncode, lines[-1] if lines else ""), exit_reason(ended.returncode))
