"""`make test-floors` can read every floor, and the tested versions are no older."""

from __future__ import annotations

import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from floors.run import floors
from support.paths import ROOT


def versions(pins: list[str]) -> dict[str, Version]:
    return {canonicalize_name(each.name): Version(str(each.specifier).removeprefix("==")) for each in map(Requirement, pins)}


def test_every_library_has_a_floor_at_or_below_its_tested_version() -> None:
    oldest = versions([*floors(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]).values()])
    tested = versions((ROOT / "constraints.txt").read_text().split())
    assert {"msgspec", "uvicorn", "mlflow-skinny"} <= oldest.keys() and "ruff" not in oldest
    assert [name for name, floor in oldest.items() if floor > tested[name]] == []


@pytest.mark.parametrize(("line", "words"), [("rich", "expected NAME>=VERSION"), ("numpy>=2", "two floors")])
def test_a_missing_or_second_floor_is_refused(line: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        floors({"name": "foglearn", "dependencies": ["numpy>=1.26"], "optional-dependencies": {"more": [line]}})


@pytest.mark.parametrize(
    ("machine", "version", "allowed"), [("aarch64", "2.10.0+cpu", False), ("aarch64", "2.11.0", True), ("x86_64", "2.10.0", True)]
)
def test_the_torch_that_crashes_on_a_pi_4_is_excluded_there(machine: str, version: str, allowed: bool) -> None:
    lines = map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["torch"])
    apply = [each for each in lines if each.name == "torch" and (each.marker is None or each.marker.evaluate({"platform_machine": machine}))]
    assert all(version in each.specifier for each in apply) == allowed
