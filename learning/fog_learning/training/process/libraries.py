"""Finds the versions of Python and of the libraries that a user's training code has imported, for the node to report.

It runs in that code's process, and reads the names of the .dist-info and .egg-info folders directly. importlib.metadata
takes about a second to match modules to packages, and misses most of them on Python 3.10.
"""

from __future__ import annotations

import contextlib
import os
import platform
import re
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cache, lru_cache
from pathlib import Path
from typing import Final, NamedTuple

FOGLEARN_PACKAGES: Final = ("fog_common", "fog_learning", "foglearn")
_METADATA_FOLDER: Final = re.compile(r"([^-]+)-([^-]+)(-py[\d.]+)?\.(dist|egg)-info")


class _Package(NamedTuple):
    name: str
    version: str
    metadata: Path


def imported_libraries() -> dict[str, str]:
    """Return the versions by pip package name: Python first, then the libraries with the most loaded modules."""
    return _versions(len(sys.modules))


@lru_cache(maxsize=1)
def _versions(module_count: int) -> dict[str, str]:
    """Collect the versions. `module_count` is only the cache key, so that a new import refreshes the result."""
    versions = {"python": platform.python_version()}
    for module, _ in Counter(name.partition(".")[0] for name in list(sys.modules)).most_common():
        is_library = (
            module not in sys.stdlib_module_names and module not in FOGLEARN_PACKAGES and not module.startswith("_")
        )
        if is_library and (package := _package_of(module)) is not None:
            versions.setdefault(package.name, package.version)
    return versions


@cache
def _package_of(module: str) -> _Package | None:
    """Return the package that has installed a top-level module; None for the user's own code."""
    try:
        # An ordinary attribute access would make a lazy module load itself.
        file = Path(object.__getattribute__(sys.modules[module], "__file__"))
    except (AttributeError, KeyError, TypeError):  # a namespace, or an object that stands for a module
        return None
    installed = file.parent if file.stem == "__init__" else file
    sibling_packages = _packages_in(str(installed.parent))
    for package in sibling_packages:
        if package.name == _normalise_name(module):
            return package
    for package in sibling_packages:
        if installed.name in _top_level_names(package) or module in _top_level_names(package):
            return package
    return None


@cache
def _packages_in(folder: str) -> list[_Package]:
    return sorted(_scan_packages(folder))


def _scan_packages(folder: str) -> Iterator[_Package]:
    with contextlib.suppress(OSError):
        for name in os.listdir(folder):
            if match := _METADATA_FOLDER.fullmatch(name):
                package_name, version = match[1], match[2]
                yield _Package(_normalise_name(package_name), version, Path(folder, name))


@cache
def _top_level_names(package: _Package) -> frozenset[str]:
    """Return the names of the modules, files or folders that a package has installed."""
    for listing in ("top_level.txt", "RECORD"):
        with contextlib.suppress(OSError):
            return frozenset(
                re.findall(r"^[^/,\s]+", (package.metadata / listing).read_text("utf-8", "replace"), re.MULTILINE)
            )
    return frozenset()


def _normalise_name(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()
