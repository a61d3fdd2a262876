"""The script with which a Learner's or a Strategy's process starts: `python launch.py PACKAGES_JSON PARENT_PID SOCKET_FD STACK_FD`.

The interpreter need not have foglearn installed. It gets the worker's own packages, and nothing else of the worker's environment.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any


class _Packages:
    def __init__(self, folders: dict[str, str]) -> None:
        self._folders = folders

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, [self._folders[name]]) if name in self._folders else None


def _open_code(setup: Mapping[str, Any]) -> Any:
    if setup["section"] == "strategy":
        from fog_learning.training.strategy_child import StrategyCode

        return StrategyCode(setup)
    from fog_learning.training.child import Learners

    return Learners(setup)


if __name__ == "__main__":
    sys.meta_path.insert(0, _Packages(json.loads(sys.argv[1])))
    from fog_learning.training.child import main

    main(_open_code, *map(int, sys.argv[2:]))
