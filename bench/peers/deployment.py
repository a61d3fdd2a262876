"""Starts, kills and measures the processes of a system that is being benchmarked.

All of them run on this computer. Each is assigned to the "machine" on which it would run in production, which is a node
or the server side, so that memory can be summed and processes can be killed by machine.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import psutil

from fog_common.system.logs import last_lines

SERVER: Final = "server"
"""The name of the machine that runs everything except the nodes."""
POLL_S: Final = 0.1
TIMEOUT_S: Final = 300.0
"""The longest wait for a start, a command or a round."""


class Failed(Exception):
    """A system could not be installed or measured."""


class Deployment:
    """The processes of one system. They work in `folder`, log to `logs`, and get no variables but `environment`."""

    def __init__(self, folder: Path, logs: Path, environment: dict[str, str]) -> None:
        self.folder = folder
        self._logs = logs
        self._environment = environment
        self._machines: dict[str, dict[str, subprocess.Popen[bytes]]] = {}

    def start(self, machine: str, name: str, *command: str | Path, **variables: str) -> None:
        """Start a daemon that logs to `name`.log. `variables` are added to its environment."""
        with self._log_file(name).open("ab") as log:
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self._environment | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._machines.setdefault(machine, {})[name] = process

    def run(self, name: str, *command: str | Path) -> str:
        """Run a command to its end, log its output to `name`.log, and return its stdout.

        Raise Failed if it exits with an error, and TimeoutExpired after TIMEOUT_S.
        """
        completed = subprocess.run(
            command,
            cwd=self.folder,
            env=self._environment,
            input="",
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        self._log_file(name).write_text(completed.stdout + completed.stderr)
        if completed.returncode:
            raise self._exit_error(name, completed.returncode)
        return completed.stdout

    def daemon(self, machine: str, name: str) -> subprocess.Popen[bytes]:
        """Return the process that was last started under this name."""
        return self._machines[machine][name]

    def has_logged(self, name: str, text: str) -> bool:
        return text in self._log_file(name).read_text(errors="replace")

    def has_ended(self, machine: str) -> bool:
        """Return whether any of a machine's daemons has exited."""
        return any(daemon.poll() is not None for daemon in self._machines[machine].values())

    def wait(self, description: str, condition: Callable[[], bool], timeout_s: float = TIMEOUT_S) -> None:
        """Wait for a condition. Raise TimeoutError after `timeout_s`, and Failed if a daemon exits."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            for daemons in self._machines.values():
                for name, process in daemons.items():
                    if process.poll() is not None:
                        raise self._exit_error(name, process.returncode)
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {timeout_s:.0f} s for {description}")
            time.sleep(POLL_S)

    def kill(self, machine: str) -> None:
        """Send SIGKILL to all processes of a machine. All are suspended first, so none reacts to another's end."""
        processes = self._processes(machine)
        for send_signal in (psutil.Process.suspend, psutil.Process.kill):
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    send_signal(process)
        for daemon in self._machines.pop(machine, {}).values():
            daemon.wait(TIMEOUT_S)

    def cpu_s(self, *machines: str) -> float:
        """Return the user and system seconds of these machines, or of all. Exited descendants of daemons count too."""
        seconds = 0.0
        for machine in machines or self._machines:
            for process in self._processes(machine):
                with contextlib.suppress(psutil.NoSuchProcess):
                    times = process.cpu_times()
                    seconds += times.user + times.system + times.children_user + times.children_system
        return seconds

    def memory_mb(self) -> dict[str, float]:
        """Return the sum of the processes' RSS for each machine, in units of 10^6 bytes."""
        memory = dict.fromkeys(self._machines, 0.0)
        for machine in memory:
            for process in self._processes(machine):
                with contextlib.suppress(psutil.NoSuchProcess):
                    memory_info = process.memory_info()
                    # Between vfork and exec a child shows the memory of its parent.
                    if memory_info != psutil.Process(process.ppid()).memory_info():
                        memory[machine] += memory_info.rss / 1e6
        return memory

    def pss_mb(self, machine: str) -> float:
        """Return the summed PSS that a machine's processes would have on a computer of their own, in 10^6 bytes.

        The kernel's PSS of a library shrinks if the benchmark or a coordinator maps it too, which would favour foglearn.
        So only anonymous memory is taken from it, and each mapped file counts once, with the most that a process holds.
        """
        anonymous_bytes = 0
        bytes_by_file: dict[str, int] = {}
        for process in self._processes(machine):
            with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):
                rollup = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
                anonymous_bytes += sum(1024 * int(kib) for kib in re.findall(r"Pss_Anon:\s+(\d+)", rollup))
                for mapped in process.memory_maps():
                    bytes_by_file[mapped.path] = max(bytes_by_file.get(mapped.path, 0), mapped.rss - mapped.anonymous)
        return (anonymous_bytes + sum(bytes_by_file.values())) / 1e6

    def _processes(self, machine: str) -> list[psutil.Process]:
        daemons = [
            psutil.Process(daemon.pid)
            for daemon in self._machines.get(machine, {}).values()
            if daemon.returncode is None
        ]
        return [process for daemon in daemons for process in (daemon, *daemon.children(recursive=True))]

    def _log_file(self, name: str) -> Path:
        return self._logs / f"{name}.log"

    def _exit_error(self, name: str, code: int) -> Failed:
        return Failed(f"{name} ended with code {code}: {last_lines(self._log_file(name), 3)}")
