"""Unpacks past releases from the git history, for tests of upgrades.

The headings of CHANGELOG.md name the commit of each release.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

import pytest

ROOT: Final = Path(__file__).parents[2]
_HEADING: Final = re.compile(r"## (\d+\.\d+\.\d+) \(\d{4}-\d\d-\d\d, commit ([0-9a-f]{12})\)")

RUN_ALL: Final = "import sys; from fogctl import app; sys.exit(max(app.run(line.split()) for line in sys.argv[1:]))"
"""A program that runs each of its arguments as a command of fogctl."""


class PastRelease(NamedTuple):
    version: str
    commit: str

    def unpack(self, folder: Path) -> list[str]:
        """Unpack the sources, and return the words to put before a Python command so that it runs this version.

        The test is skipped if the checkout lacks the git history.
        """
        if not (ROOT / ".git").exists() or _git("rev-parse", "--is-shallow-repository").strip() == b"true":
            pytest.skip(
                f"version {self.version} is built from commit {self.commit}, "
                "and this is not a clone with the whole history"
            )
        pyproject = tomllib.loads(_git("show", f"{self.commit}:pyproject.toml").decode())
        sources = pyproject["tool"]["hatch"]["build"]["dev-mode-dirs"]
        metadata = folder / f"foglearn-{self.version}.dist-info" / "METADATA"
        metadata.parent.mkdir(parents=True)
        metadata.write_text(f"Metadata-Version: 2.1\nName: foglearn\nVersion: {self.version}\n")
        subprocess.run(["tar", "-x", "-C", folder], input=_git("archive", self.commit, *sources), check=True)
        return ["env", "PYTHONPATH=" + ":".join(str(folder / name) for name in (".", *sources))]

    def run(self, program: str) -> None:
        """Run Python code with this version and today's tests, in a temporary folder."""
        with tempfile.TemporaryDirectory() as folder:
            env, python_path = self.unpack(Path(folder))
            subprocess.run(
                [env, f"{python_path}:{ROOT / 'tests'}", sys.executable, "-c", program], cwd=folder, check=True
            )


AFTER_0_3_0: Final = PastRelease("0.4.0.dev0", "11be9a0f7")
"""It counts as released too. It is 0.3.0 with one fix of the web page, and with the next version's number."""
AFTER_0_4_0: Final = PastRelease("0.5.0.dev0", "3eb31fd6b")
"""It counts as released too, and is the last commit without a protocol number."""


def last_release() -> PastRelease:
    return _parse(_headings()[0])


def release(version: str) -> PastRelease:
    (heading,) = (line for line in _headings() if line.startswith(f"## {version} "))
    return _parse(heading)


def _headings() -> list[str]:
    return [
        line
        for line in (ROOT / "CHANGELOG.md").read_text().splitlines()
        if line.startswith("## ") and line != "## Unreleased"
    ]


def _parse(heading: str) -> PastRelease:
    match = _HEADING.fullmatch(heading)
    assert match is not None, f"CHANGELOG.md: expected '## X.Y.Z (DATE, commit 12 HEX DIGITS)', got {heading!r}"
    return PastRelease(*match.groups())


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", "-C", ROOT, *arguments], stdout=subprocess.PIPE, check=True).stdout
