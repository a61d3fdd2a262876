"""Tries before training whether a Learner's model can be exported to ONNX, so that the user is warned early (ADR 78).

The export runs in separate processes (serving/export/dry_run.py), so that it cannot affect the Learner that trains and
its libraries do not stay in memory.
"""

from __future__ import annotations

import contextlib
import json
import os
import pickle
import signal
import subprocess
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import psutil
from msgspec import UNSET

from fog_common.disclosure import Problem, public
from fog_common.errors import FogError
from fog_common.system.child_start import module_command, start_child
from fog_common.system.memory import machine_memory
from fog_learning.job.sections import JobFile
from fog_learning.training.process.parent import LearnerProcess

ENABLE_ENV_VAR: Final = "FOGLEARN_TRY_EXPORT"
"""Setting this environment variable to 0 turns the dry run off."""
TIME_LIMIT_S: Final = 90.0
MIN_FREE_BYTES: Final = 100_000_000
"""The dry run is stopped when less memory than this is left."""
POLL_S: Final = 0.1
SETUP_FILE: Final = "setup.pickle"
WARNINGS_FILE: Final = "warnings.json"
NOT_TRIED_PREFIX: Final = "the export was not tried, so it may fail after training: "
COMMAND: Final = module_command("fog_learning.serving.export.dry_run")


def is_enabled() -> bool:
    """Return whether the environment allows the dry run."""
    return os.environ.get(ENABLE_ENV_VAR) != "0"


def export_warnings(
    process: LearnerProcess, job: JobFile, options: Mapping[str, Any], memory_bytes: int = 0
) -> list[Problem]:
    """Export the Learner with its initial weights, discard the file, and return any warnings. This never raises.

    Args:
        process: The Learner's running process. It is only asked whether the Learner has a torch module to export.
        job: A job with a Learner.
        options: The keyword arguments of LearnerProcess that give paths and permissions.
        memory_bytes: The memory limit of this process and its descendants. 0 means the machine's memory.
    """
    assert job.learner is not UNSET
    if not is_enabled():
        return []
    env = options.get("env")
    setup = {**options, "env": None if env is None else dict(env), "seed": job.seed, "threads": job.resources.threads}
    try:
        _, description = process.call_function("fog_learning.training.learner:describe", {})
        if not description["has_module"]:
            return []
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            Path(folder, SETUP_FILE).write_bytes(pickle.dumps((job.learner, setup, bool(job.privacy.is_enabled))))
            if reason := _run_subprocess(folder, memory_bytes):
                return [public(NOT_TRIED_PREFIX + reason)]
            return [Problem(*texts) for texts in json.loads(Path(folder, WARNINGS_FILE).read_bytes())]
    except (OSError, FogError) as error:
        return [public(f"{NOT_TRIED_PREFIX}it could not be started ({type(error).__name__})")]


def _run_subprocess(folder: str, memory_bytes: int) -> str | None:
    """Run the export, and return the reason if it failed or was stopped. Return None if it finished."""
    # The daemon kills a worker that exceeds the job's memory limit together with its direct
    # children. The shell makes the export a grandchild, which does not count. If memory runs low, the loop below stops
    # only the export.
    command = ("/bin/sh", "-c", '"$@"; exit $?', "sh", *COMMAND, folder)
    child = start_child(command, {"TMPDIR": folder, "PYTHONBREAKPOINT": "0"})
    deadline = time.monotonic() + TIME_LIMIT_S
    try:
        while time.monotonic() < deadline:
            with contextlib.suppress(subprocess.TimeoutExpired):
                exit_code = child.wait(POLL_S)
                return f"its process ended with code {exit_code}" if exit_code else None
            if _free_bytes(memory_bytes) < MIN_FREE_BYTES:
                return "this node has too little memory for it beside the training"
        return f"it takes more than {TIME_LIMIT_S:g} s on this node"
    finally:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()


def _free_bytes(memory_bytes: int) -> int:
    _, available = machine_memory()
    if not memory_bytes:
        return available
    used = 0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with contextlib.suppress(psutil.Error):  # it has ended meanwhile
            used += process.memory_info().rss
    return min(available, memory_bytes - used)
