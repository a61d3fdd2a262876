"""Gives each simulated node its own copy of the Python modules in a user's project folder, as real nodes have.

In a simulation, one process holds the Learners (instances of the user's training code) of many nodes. This module
imports only the standard library.
"""

from __future__ import annotations

import sys
from collections.abc import Hashable
from pathlib import Path
from types import ModuleType
from typing import Final

_FOGLEARN_PACKAGES: Final = ("foglearn", "fog_common", "fog_learning")


def is_user_file(file: str, folder: str) -> bool:
    """Whether a file is the user's code in that folder, which may also hold a virtual environment."""
    path = Path(file)
    if not path.is_relative_to(folder):
        return False
    return {"site-packages", "fog_learning"}.isdisjoint(path.relative_to(folder).parts)


class ProjectModules:
    """Swaps the project's entries in `sys.modules` according to their owner, which is a Learner instance.

    Scripts keep their loaders and models in globals. If simulated nodes shared those, all would train on one node's
    data.
    """

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._seen_modules = set(sys.modules)
        self._packages: set[str] = set()
        """The project's top-level modules and packages that have been imported."""
        self._project_module_names: set[str] = set()
        self._current_owner: Hashable = None
        self._inactive_modules: dict[Hashable, dict[str, ModuleType]] = {}

    def switch_to(self, owner: Hashable) -> None:
        """Put this owner's modules into `sys.modules`. A new owner has none, so it imports them again."""
        if owner == self._current_owner:
            return
        self._find_new_modules()
        self._inactive_modules[self._current_owner] = {
            name: sys.modules.pop(name) for name in self._project_module_names if name in sys.modules
        }
        sys.modules.update(self._inactive_modules.pop(owner, {}))
        self._current_owner = owner

    def fall_back_to_shared(self) -> bool:
        """Permanently share the first owner's modules, for code that cannot be imported twice.

        Return False if no earlier owner has any.
        """
        first_owner_modules = next((modules for modules in self._inactive_modules.values() if modules), None)
        if first_owner_modules is None:
            return False
        sys.modules.update(first_owner_modules)
        self._folder = ""  # from now on, no module counts as the project's, so none is swapped
        self._packages = set()
        self._project_module_names = set()
        self._inactive_modules = {}
        return True

    def _find_new_modules(self) -> None:
        new_names = sys.modules.keys() - self._seen_modules
        self._seen_modules |= new_names
        if self._folder:
            for name in new_names:
                # Read __dict__, because getattr would load a lazy module.
                file = getattr(sys.modules[name], "__dict__", {}).get("__file__")
                package = name.partition(".")[0]
                if isinstance(file, str) and is_user_file(file, self._folder) and package not in _FOGLEARN_PACKAGES:
                    self._packages.add(package)
        if new_names:  # select by package name, because a package without __init__.py has no file
            self._project_module_names = {
                name for name in self._seen_modules if name.partition(".")[0] in self._packages
            }
