"""The tests' folders mirror the packages."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from support.source import PACKAGES, ROOT

OTHER_AREAS: Final = {"bench", "deploy", "house", "emulation"}
"""Folders of tests/unit that test something other than a package of the product."""


def test_the_folders_of_the_unit_tests_mirror_the_packages() -> None:
    for area in sorted(path for path in (ROOT / "tests" / "unit").iterdir() if path.is_dir() and path.name != "__pycache__"):
        assert area.name in PACKAGES or area.name in OTHER_AREAS, f"tests/unit/{area.name}: no such package, expected one of {', '.join(PACKAGES)}"
        if area.name not in PACKAGES:
            continue
        package = ROOT / area.name / PACKAGES[area.name]
        for folder in sorted(path for path in area.rglob("*") if path.is_dir() and any(path.glob("test_*.py"))):
            inside: Path = package / folder.relative_to(area)
            there = inside.is_dir() or inside.with_suffix(".py").is_file()
            assert there, (
                f"{folder.relative_to(ROOT)} tests nothing: there is no {inside.relative_to(ROOT)}; name the folder as the module or package"
            )
