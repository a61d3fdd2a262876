"""Runs fogctl and the daemons from shell command lines, as a user would, for end-to-end tests."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import psutil

MARKER_VARIABLE = "FOGLEARN_TEST_MARK"
TIMEOUT_S = 90.0
"""How long a command may take before the test fails."""


class CommandRunner:
    """Runs programs with `home` as their home and working folder, and kills what is left after its `with` block.

    Every descendant inherits a unique marker in its environment. So it is found even if it has moved to another session
    or has got another parent.
    """

    def __init__(self, home: Path, environment: Mapping[str, str] | None = None) -> None:
        self.home = home
        self.marker = uuid.uuid4().hex
        clean = {name: value for name, value in os.environ.items() if not name.startswith(("FOGLEARN_", "XDG_"))}
        path = os.pathsep.join([str(Path(sys.executable).parent), clean["PATH"]])
        tmp = home / "tmp"
        tmp.mkdir(exist_ok=True)
        self.environment = {
            **clean,
            "PATH": path,
            "HOME": str(home),
            "TMPDIR": str(tmp),
            "PYTHONUNBUFFERED": "1",
            **(environment or {}),
        }
        self.environment[MARKER_VARIABLE] = self.marker

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self.live_processes():
            process.kill()

    def start(self, line: str, home: Path | None = None, **options: Any) -> subprocess.Popen[str]:
        """Start a command line without waiting for it. Like a shell's foreground job, it leads a new process group.

        Args:
            home: Another home folder, with which the command acts as if it ran on another machine.
            options: Passed to `subprocess.Popen`.
        """
        home = home or self.home
        environment = {**self.environment, "HOME": str(home)}
        return subprocess.Popen(
            ["bash", "-c", f"exec {line}"],
            cwd=home,
            env=environment,
            stdin=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
            **options,
        )

    def run(self, line: str, timeout_s: float = TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run a shell line, which may contain `&&`, and wait for its end."""
        return subprocess.run(
            ["bash", "-c", line],
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def json(self, line: str) -> tuple[int, dict[str, Any]]:
        """Run a command with `--json`, and return (exit code, its `data` or `error`). It must print nothing else."""
        result = self.run(f"{line} --json")
        envelope = json.loads(result.stdout)
        body_key = "data" if result.returncode == 0 else "error"
        assert set(envelope) == {"schema_version", "status", body_key}, result.stdout
        assert result.stderr == ""
        return result.returncode, envelope[body_key]

    def live_processes(self) -> list[psutil.Process]:
        """Return all processes that carry the marker and have not ended."""
        found = []
        for process in psutil.process_iter():
            try:
                if process.environ().get(MARKER_VARIABLE) == self.marker and process.status() != psutil.STATUS_ZOMBIE:
                    found.append(process)
            except psutil.Error:  # not ours, or gone meanwhile
                continue
        return found

    def leftover_processes(self, timeout_s: float = 10.0) -> list[str]:
        """Return the command lines of the marked processes that do not end within `timeout_s`."""
        end = time.monotonic() + timeout_s
        while (alive := self.live_processes()) and time.monotonic() < end:
            psutil.wait_procs(alive, timeout=0.2)
        return [" ".join(process.cmdline()) for process in alive if process.is_running()]
