"""`make test-floors` can read every floor, and the tested versions are no older."""

from __future__ import annotations

import tomllib
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from floors.run import floors
from support.paths import ROOT

DEBIAN_12_PYTHON = "3.11.2"


def versions(pins: list[str]) -> dict[str, Version]:
    return {
        canonicalize_name(each.name): Version(str(each.specifier).removeprefix("==")) for each in map(Requirement, pins)
    }


def test_every_library_has_a_floor_at_or_below_its_tested_version() -> None:
    oldest = versions([*floors(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]).values()])
    tested = versions((ROOT / "constraints.txt").read_text().split())
    assert {"msgspec", "uvicorn", "mlflow-skinny"} <= oldest.keys() and "ruff" not in oldest
    assert [name for name, floor in oldest.items() if floor > tested[name]] == []


def test_the_embedded_broker_gets_only_the_series_of_amqtt_whose_private_methods_it_overrides() -> None:
    lines = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["sensor-demo"]
    (allowed,) = (each.specifier for each in map(Requirement, lines) if each.name == "amqtt")
    tested = versions((ROOT / "constraints.txt").read_text().split())["amqtt"]
    assert tested in allowed and f"{tested.major}.{tested.minor + 1}" not in allowed


def test_the_tested_versions_install_on_the_python_of_debian_12() -> None:
    pins = [Requirement(line) for line in (ROOT / "constraints.txt").read_text().split()]
    for_debian = versions(
        [str(pin) for pin in pins if not pin.marker or pin.marker.evaluate({"python_version": "3.11"})]
    )
    assert for_debian.keys() == versions([str(pin) for pin in pins]).keys()
    required_pythons = {
        library.name: SpecifierSet(library.metadata.get("Requires-Python", ""))
        for library in metadata.distributions()
        if for_debian.get(canonicalize_name(library.name)) == Version(library.version)
    }
    assert "msgspec" in required_pythons
    assert {name: pythons for name, pythons in required_pythons.items() if DEBIAN_12_PYTHON not in pythons} == {}


@pytest.mark.parametrize(("line", "words"), [("rich", "expected NAME>=VERSION"), ("numpy>=2", "two floors")])
def test_a_missing_or_second_floor_is_refused(line: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        floors({"name": "foglearn", "dependencies": ["numpy>=1.26"], "optional-dependencies": {"more": [line]}})


@pytest.mark.parametrize(
    ("extra", "library", "crashing", "later"),
    [("torch", "torch", "2.10.0+cpu", "2.11.0"), ("tables", "pyarrow", "21.0.0", "22.0.0")],
)
def test_a_release_that_crashes_on_a_pi_4_is_excluded_there(
    extra: str, library: str, crashing: str, later: str
) -> None:
    lines = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"][extra]
    requirements = [each for each in map(Requirement, lines) if each.name == library]

    def allowed(version: str, machine: str) -> bool:
        return all(
            version in each.specifier
            for each in requirements
            if each.marker is None or each.marker.evaluate({"platform_machine": machine})
        )

    assert not allowed(crashing, "aarch64")
    assert allowed(later, "aarch64")
    assert allowed(crashing, "x86_64")
