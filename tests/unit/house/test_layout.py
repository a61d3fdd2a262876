"""The tests' folders mirror the packages."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from support.source import PACKAGES, ROOT

OTHER_AREAS: Final = {"bench", "deploy", "house", "emulation", "testkit"}
"""Folders that test something other than a package of the product."""


@pytest.mark.parametrize("suite", ["unit", "integration"])
def test_the_folders_of_the_tests_mirror_the_packages(suite: str) -> None:
    for area in sorted(path for path in (ROOT / "tests" / suite).iterdir() if any(path.rglob("test_*.py"))):
        assert area.name in PACKAGES or area.name in OTHER_AREAS, (
            f"tests/{suite}/{area.name}: no such package, expected one of {', '.join(PACKAGES)}"
        )
        if area.name not in PACKAGES:
            continue
        package = ROOT / area.name / PACKAGES[area.name]
        for folder in sorted(path for path in area.rglob("*") if path.is_dir() and any(path.glob("test_*.py"))):
            inside: Path = package / folder.relative_to(area)
            there = inside.is_dir() or inside.with_suffix(".py").is_file()
            assert there, (
                f"{folder.relative_to(ROOT)} tests nothing: there is no {inside.relative_to(ROOT)}; "
                "name the folder as the module or package"
            )
