"""`make test-floors`: install the oldest versions that pyproject.toml allows into build/floors, and run the product
with them.

torch stays at its tested version, and pip chooses the libraries that foglearn does not name. amqtt, the embedded broker
of the demo, needs newer versions of typer, psutil and PyYAML than foglearn does, so it is installed and tested last.
Needs only the standard library.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import subprocess
import sys
import tomllib
import venv
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[2]
VENV: Final = ROOT / "build" / "floors"
TESTED: Final = ("torch", "pytest", "hypothesis")
"""Installed in the versions of constraints.txt."""
EMBEDDED_BROKER: Final = "amqtt"
TESTS: Final = (
    "tests/floors",
    "tests/broker/test_source_check.py",
    "tests/unit/fogctl/test_help.py",
    "tests/unit/learning/data/tables/reader",
    "tests/unit/learning/data/test_tokens.py",
    "tests/integration/common/test_threads.py",
    "tests/integration/fogctl/web/test_access.py",
)
_REQUIREMENT: Final = re.compile(r"(?P<name>[\w.-]+)>=(?P<floor>[\d.]+)(,<[\d.]+)?(?P<marker>;.*)?")
_EXCLUSION: Final = re.compile(r"[\w.-]+!=[\d.]+;.*")


def floors(project: Mapping[str, Any]) -> dict[str, str]:
    """Pin the dependencies and all extras but `dev` and `models`, whose floors are the tested releases, to their
    floors.

    Args:
        project: The table `project` of pyproject.toml.

    Returns:
        For each library a requirement with `==`.

    Raises:
        ValueError: A library has no floor, or two different ones.
    """
    extras = [
        line
        for name, lines in project["optional-dependencies"].items()
        if name not in ("dev", "models")
        for line in lines
    ]
    pins: dict[str, str] = {}
    for line in (*project["dependencies"], *extras):
        if line.startswith(f"{project['name']}[") or _EXCLUSION.fullmatch(line):
            continue
        if (found := _REQUIREMENT.fullmatch(line)) is None:
            raise ValueError(f"pyproject.toml: expected NAME>=VERSION, got {line!r}")
        pin = f"{found['name']}=={found['floor']}{found['marker'] or ''}"
        if pins.setdefault(found["name"], pin) != pin:
            raise ValueError(f"pyproject.toml: {found['name']} has two floors, {pins[found['name']]} and {pin}")
    return pins


def tested_versions() -> dict[str, str]:
    """Return the lines of constraints.txt by the name of their library."""
    return {line.partition("==")[0]: line for line in (ROOT / "constraints.txt").read_text(encoding="utf-8").split()}


def project_table() -> dict[str, Any]:
    """Return the table `project` of pyproject.toml."""
    return dict(tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"])


def parse_options(description: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--pip-args", type=shlex.split, default=[], help="further arguments for pip")
    parser.add_argument("pytest_args", nargs="*", help="further arguments for pytest")
    return parser.parse_args()


class Environment:
    """A new, empty virtual environment. Its methods end this program if their command fails.

    Args:
        folder: Its place. What is there is deleted.
        pip_args: Further arguments for each installation.
        installer: The environment whose pip installs into this one. Without it, this one gets a pip of its own.
    """

    def __init__(self, folder: Path, pip_args: Sequence[str], installer: Environment | None = None) -> None:
        venv.create(folder, clear=True, symlinks=True, with_pip=installer is None)
        self.python = folder / "bin" / "python"
        (self.site_packages,) = folder.glob("lib/python*/site-packages")
        self._pip_args, self._installer = pip_args, installer

    def install(self, *arguments: str | Path) -> None:
        install = ("install", "--quiet", "--no-compile", "--only-binary=:all:", *self._pip_args, *arguments)
        if self._installer is None:
            self.run("-m", "pip", *install)
        else:
            self._installer.run("-m", "pip", "--python", self.python, *install)

    def run(self, *arguments: str | Path) -> None:
        """Run its Python. With CI set, a test fails instead of being skipped when mosquitto is missing."""
        command = [str(self.python), *map(str, arguments)]
        sys.stderr.write(shlex.join(command) + "\n")
        if code := subprocess.run(command, cwd=ROOT, env={**os.environ, "CI": "true"}, check=False).returncode:
            sys.exit(code)


def main() -> None:
    options = parse_options("Run foglearn with the oldest versions of its libraries.")
    pins = floors(project_table()) | {name: tested_versions()[name] for name in TESTED}
    broker = pins.pop(EMBEDDED_BROKER)
    oldest = Environment(VENV, options.pip_args)
    oldest.install(*pins.values(), "--editable", ".")
    oldest.run("-m", "pytest", *TESTS, "--ignore", "tests/floors/test_embedded_broker.py", *options.pytest_args)
    oldest.install(broker)
    oldest.run("-m", "pytest", "tests/floors/test_embedded_broker.py")


if __name__ == "__main__":
    main()
