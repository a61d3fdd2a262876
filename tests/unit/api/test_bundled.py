"""The files that come with the package are written out without loss of a user's changes."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from fog_common.errors import ConfigError
from foglearn.bundled_files import BUNDLED_PATHS, write_examples
from support.paths import ROOT


def test_the_wheel_and_the_image_take_the_bundled_files() -> None:
    wheel = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert tuple(path for path in wheel["only-include"] if wheel["sources"][path.split("/")[0]]) == (
        *BUNDLED_PATHS,
        "docs",
    )
    allowed = tuple(
        line[1:] for line in (ROOT / "deploy/coordinator.Dockerfile.dockerignore").read_text().split() if line[0] == "!"
    )
    assert [path for path in wheel["only-include"] if not path.startswith(allowed)] == []


def test_a_changed_file_is_kept_unless_it_is_forced(tmp_path: Path) -> None:
    digits, link, mine = tmp_path / "examples/digits.yaml", tmp_path / "examples/fog.yaml", tmp_path / "mine.yaml"
    first = write_examples(tmp_path)
    assert set(first.values()) == {"written"} and set(first) == {path for path in tmp_path.rglob("*") if path.is_file()}
    assert {tmp_path / "examples/links/cell.yaml", tmp_path / "deploy/grafana/dashboards/job.json"} < set(first)
    for file in (digits, mine):
        file.write_text("name: mine\n")
    link.unlink()
    link.symlink_to(mine)
    assert {path: outcome for path, outcome in write_examples(tmp_path).items() if outcome != "unchanged"} == {
        digits: "kept",
        link: "kept",
    }
    assert digits.read_text() == "name: mine\n"
    assert write_examples(tmp_path, force=True)[digits] == "written"
    assert digits.read_bytes() == (ROOT / "examples/digits.yaml").read_bytes() and mine.read_text() == "name: mine\n"


def test_a_file_in_place_of_the_folder_is_named(tmp_path: Path) -> None:
    (tmp_path / "examples").touch()
    with pytest.raises(ConfigError, match=r"cannot write .*examples"):
        write_examples(tmp_path)
