"""`make test-floors`: install the oldest versions that pyproject.toml allows into build/floors, and run the product with them.

torch stays at its tested version, and pip chooses the libraries that foglearn does not name. amqtt, the embedded broker of the demo, needs
newer versions of typer, psutil and PyYAML than foglearn does, so it is installed and tested last. Needs only the standard library.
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
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[2]
VENV: Final = ROOT / "build" / "floors"
TESTED: Final = ("torch", "pytest", "hypothesis")
"""Installed in the versions of constraints.txt."""
EMBEDDED_BROKER: Final = "amqtt"
TESTS: Final = (
    "tests/floors",
    "tests/unit/fogctl/test_help.py",
    "tests/unit/learning/data/table_reader",
    "tests/integration/fogctl/web/test_access.py",
)
_REQUIREMENT: Final = re.compile(r"(?P<name>[\w.-]+)>=(?P<floor>[\d.]+)(,<[\d.]+)?(?P<marker>;.*)?")
_EXCLUSION: Final = re.compile(r"[\w.-]+!=[\d.]+;.*")


def floors(project: Mapping[str, Any]) -> dict[str, str]:
    """Pin the dependencies and all extras but `dev` and `models`, whose floors are the tested releases, to their floors.

    Args:
        project: The table `project` of pyproject.toml.

    Returns:
        For each library a requirement with `==`.

    Raises:
        ValueError: A library has no floor, or two different ones.
    """
    extras = [line for name, lines in project["optional-dependencies"].items() if name not in ("dev", "models") for line in lines]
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


def main() -> None:
    parser = argparse.ArgumentParser(description="Run foglearn with the oldest versions of its libraries.")
    parser.add_argument("--pip-args", type=shlex.split, default=[], help="further arguments for pip")
    parser.add_argument("pytest_args", nargs="*", help="further arguments for pytest")
    options = parser.parse_args()

    def install(requirements: Iterable[str]) -> None:
        _python("-m", "pip", "install", "--quiet", "--no-compile", "--only-binary=:all:", *options.pip_args, *requirements)

    pins = floors(tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"])
    tested = {line.partition("==")[0]: line for line in (ROOT / "constraints.txt").read_text(encoding="utf-8").split()}
    pins |= {name: tested[name] for name in TESTED}
    broker = pins.pop(EMBEDDED_BROKER)
    venv.create(VENV, clear=True, symlinks=True, with_pip=True)
    install([*pins.values(), "--editable", "."])
    _python("-m", "pytest", *TESTS, "--ignore", "tests/floors/test_embedded_broker.py", *options.pytest_args)
    install([broker])
    _python("-m", "pytest", "tests/floors/test_embedded_broker.py")


def _python(*arguments: str) -> None:
    """Run the new environment's Python, and exit if it fails. With CI set, a test fails instead of being skipped when mosquitto is missing."""
    command = [str(VENV / "bin" / "python"), *arguments]
    sys.stderr.write(shlex.join(command) + "\n")
    if code := subprocess.run(command, cwd=ROOT, env={**os.environ, "CI": "true"}, check=False).returncode:
        sys.exit(code)


if __name__ == "__main__":
    main()
