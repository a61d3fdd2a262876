"""Simulates a later version of a library that has renamed a private name, for tests of code that relies on one."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import ModuleType

import pytest


def reimport_renamed(monkeypatch: pytest.MonkeyPatch, module: ModuleType, *renamed: str) -> ModuleType:
    """Run a module's source again with these names changed, and let imports find the copy until the test ends."""
    assert module.__file__ is not None
    source = Path(module.__file__).read_text(encoding="utf-8")
    copy = ModuleType(module.__name__)
    for name in renamed:
        source = re.sub(rf"\b{name}\b", f"{name}_renamed", source)
    package, _, leaf = module.__name__.rpartition(".")
    copy.__package__ = package
    monkeypatch.setitem(sys.modules, module.__name__, copy)
    monkeypatch.setattr(sys.modules[package], leaf, copy)
    exec(compile(source, module.__file__, "exec"), vars(copy))
    return copy
