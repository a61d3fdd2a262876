"""Installs a minimal third-party training method named `dice`, for tests of how plug-ins are found and allowed.

The method only declares itself, and trains nothing.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from support.extension import install_method

METHOD_SOURCE = """
from msgspec import Struct
from fog_common.runtime.machine import Machine
from fog_learning.core.method import PrimaryMetric, Method, Role

class Plan(Struct, frozen=True, forbid_unknown_fields=True):
    turns: int = 3

class Dice(Machine):
    pass

METHOD = Method(
    name="dice", title="Dice", source="none", plan=Plan, roles=(Role("dice", Dice, bound="free"),), messages=(), ops=(), root="dice",
    build=lambda job, plan, peer: Dice(), headline=(PrimaryMetric("sum", "sum of the dice"),), rounds=lambda job, plan: plan.turns,
)
"""


def install_dice(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write the package into `folder`, and make it importable until the test ends."""
    module = folder / "dice_method.py"
    module.write_text(METHOD_SOURCE)
    install_method(folder / "site", monkeypatch, "dice", module, "METHOD")
    monkeypatch.delitem(sys.modules, "dice_method", raising=False)
    importlib.invalidate_caches()
