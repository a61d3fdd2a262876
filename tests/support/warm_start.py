"""Speeds up tests of local fleets by forking their programs from "warm" processes that have already imported them.

Imports are most of the cost of a short-lived fleet. Each program gets one warm process with only that program's
modules. A fork of it runs `main` with the arguments, environment and folder of the real command. Agents get their
workers from the fleet's spawner, which is the product's own fork server.

A test needs the mark `cold_start` if it reads the command line or the initial environment of a process, or if it is
about an agent's own children. `--cold` starts everything cold. The mark `worker_imports(MODULE, ...)` names heavy
libraries that several workers of a test need.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from functools import cache, partial
from importlib import import_module

from fog_agent.shared.spawner_connection import ForkedProcess
from fog_agent.worker.spawner import Spawner, warm_up
from fog_common.system.child_process import child_environment

SPAWNER = "fog_agent.worker.spawner"
LAZY_IMPORTS = {
    "fog_agent.app": ("fog_common.bus.mqtt",),
    "fog_coordinator.shell.app": ("fog_coordinator.shell.leadership", "sqlalchemy.dialects.sqlite"),
    SPAWNER: (),
}
"""The programs that can be forked, each with the modules that it imports only once it runs."""
STARTUP_VARIABLES = ("PYTHON", "LD_")
"""Prefixes of the environment variables that Python reads only at its start, so that a fork cannot change them."""


@contextlib.contextmanager
def warm_starts(worker_imports=()):
    """Make every LocalFleet fork its programs. A command with anything before `python -m` is started normally.

    Args:
        worker_imports: Modules that the fleet's spawner imports once, so that its workers need not.
    """
    from foglearn.fleet.local_fleet import LocalFleet  # not at the top, since a warm process runs this file

    cold_spawn = LocalFleet.spawn
    cold_forks_workers = LocalFleet._uses_spawner

    def spawn(fleet, name, command, **options):
        if (
            command[:2] != [sys.executable, "-m"]
            or command[2] not in LAZY_IMPORTS
            or options not in ({}, {"stdin": subprocess.PIPE})
        ):
            cold_spawn(fleet, name, command, **options)
            return
        env = child_environment(OMP_NUM_THREADS="1", PYTHONUNBUFFERED="1")
        imports = worker_imports if command[2] == SPAWNER else ()
        with (fleet.folder / f"{name}.log").open("ab") as log:
            fleet.processes[name] = WarmProcess(command, env, imports, log.fileno())

    def forks_workers(fleet):
        """Use the spawner even for workers without torch, because a warm one costs nothing to start."""
        return type(fleet).spawn is spawn or cold_forks_workers(fleet)

    LocalFleet.spawn = spawn
    LocalFleet._uses_spawner = forks_workers
    try:
        yield
    finally:
        LocalFleet.spawn = cold_spawn
        LocalFleet._uses_spawner = cold_forks_workers


class WarmProcess:
    """A fork of a warm process, with the part of the interface of `subprocess.Popen` that fleets use."""

    def __init__(self, command, env, imports, log_fd):
        self.args = command
        self.returncode = None
        program = command[2]  # the command is `python -m PROGRAM …`
        startup_variables = frozenset(
            (name, value) for name, value in env.items() if name.startswith(STARTUP_VARIABLES)
        )
        path = _warm_process(program, startup_variables)
        self.stdin, child_end = socket.socketpair()
        with child_end:
            forked = ForkedProcess(path, child_end, log_fd)
        self.pid = forked.pid
        self.stdin.sendall(
            json.dumps({"argv": command[2:], "env": env, "cwd": os.getcwd(), "imports": imports}).encode() + b"\n"
        )
        self._waiter = threading.Thread(target=lambda: setattr(self, "returncode", forked.wait()), daemon=True)
        self._waiter.start()

    def poll(self):
        return self.returncode

    def wait(self, timeout=None):
        self._waiter.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def send_signal(self, number):
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self):
        self.send_signal(signal.SIGKILL)


@cache
def _warm_process(program, variables):
    """Start a program's warm process, and return the path of its socket. It and its forks end with this process."""
    folder = tempfile.TemporaryDirectory(prefix="foglearn-warm-")
    path = f"{folder.name}/socket"
    env = os.environ | dict(variables)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    process = subprocess.Popen(
        [sys.executable, __file__, program, path], env=env, start_new_session=True, text=True, **pipes
    )
    atexit.register(folder.cleanup)
    atexit.register(process.communicate)
    output_lines = []
    for line in process.stdout:
        if line == "ready\n":
            return path
        output_lines.append(line)
    raise OSError(f"{program} cannot be imported: {''.join(output_lines)}")


def _run(set_by_imports, fd):
    """Run the requested program in the fork. The socket `fd` brings the request, and then serves as standard input.

    `set_by_imports` holds the environment variables that the program's imports have added.
    """
    os.dup2(fd, 0)
    os.close(fd)
    request = json.loads(sys.stdin.buffer.readline())
    os.environ.clear()
    os.environ.update(set_by_imports | request["env"])
    os.chdir(request["cwd"])
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.argv = request["argv"]
    _import_all(request["imports"])
    return sys.modules[sys.argv[0]].main() or 0


def _import_all(modules):
    gc.disable()
    for module in modules:
        import_module(module)
    gc.freeze()
    gc.enable()


def _serve(program, path):
    """Act as the warm process: import the program, and fork once for each connection to the socket `path`."""
    inherited = set(os.environ)
    _import_all([program, *LAZY_IMPORTS[program]])
    if program == SPAWNER:
        warm_up()
    set_by_imports = {name: value for name, value in os.environ.items() if name not in inherited}
    spawner = Spawner(path, partial(_run, set_by_imports), sys.stdin.fileno())
    sys.stdout.write("ready\n")
    spawner.run()
    os._exit(0)


if __name__ == "__main__":
    _serve(*sys.argv[1:])
