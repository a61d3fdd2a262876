"""The entry script of the child process in which a job's worker process runs a user's training or aggregation code.

    python launch.py PACKAGES_JSON PARENT_PID SOCKET_FD STACK_FD

PACKAGES_JSON maps foglearn's packages to their folders in the worker's installation, so the interpreter need not have
foglearn installed. No other package is imported from there. Requests arrive on SOCKET_FD, and STACK_FD takes the stack
dump of a crash.

This file must be valid Python 3.6, so that an old interpreter reports its version instead of crashing.
"""

import json
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from typing import Any

MIN_PYTHON = (3, 10)
BAD_INTERPRETER_PREFIX = "unfit interpreter: "
"""The prefix of the text written to STACK_FD when the interpreter cannot run the process."""


class _PackageFinder:
    """An import finder that loads only the listed packages, each from its given folder."""

    def __init__(self, folders: "dict[str, str]") -> None:
        self._folders = folders

    def find_spec(self, name: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        return PathFinder.find_spec(name, [self._folders[name]]) if name in self._folders else None


def _interpreter_problem() -> "str | None":
    if sys.version_info < MIN_PYTHON:
        found, minimum = (".".join(map(str, version[:2])) for version in (sys.version_info, MIN_PYTHON))
        return f"is Python {found}; use {minimum} or newer"
    return "has no numpy; install it there" if find_spec("numpy") is None else None


def _run(packages: str, parent_pid: int, socket_fd: int, stack_fd: int) -> None:
    # Take this script's folder off the path, where its modules could shadow others. Python 3.10 ignores PYTHONSAFEPATH.
    if sys.path[0] == os.path.dirname(os.path.realpath(__file__)):
        del sys.path[0]
    problem = _interpreter_problem()
    if problem is not None:
        os.write(stack_fd, (BAD_INTERPRETER_PREFIX + problem).encode())
        sys.exit(1)
    sys.meta_path.insert(0, _PackageFinder(json.loads(packages)))
    from fog_learning.training.process import breakpoints, child

    def open_host(setup: Any) -> child.UserCodeHost:
        """Return the object that loads the user's code and answers requests, given the worker's first message."""
        # Let pdb read its commands through the parent process, if that has a terminal.
        breakpoints.install(socket_fd, setup["terminal"])
        if setup["section"] == "strategy":  # this section of the job file names aggregation code
            from fog_learning.training.process.strategy_child import StrategyHost

            return StrategyHost(setup)
        return child.LearnerHost(setup)

    child.main(open_host, parent_pid, socket_fd, stack_fd)


if __name__ == "__main__":
    _run(sys.argv[1], *map(int, sys.argv[2:]))
