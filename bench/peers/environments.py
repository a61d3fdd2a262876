"""Installs the peers, the systems that foglearn is compared with (Flower and FLARE), into virtual environments."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Sequence
from importlib import metadata
from pathlib import Path
from typing import Final

from bench.peers.deployment import Failed
from fog_common.system.logs import last_lines

INSTALL_TIMEOUT_S: Final = 1800.0


def pinned_requirements(peer: str) -> list[str]:
    """Return every package of a peer as NAME==VERSION. torch and numpy get the versions that foglearn runs with."""
    lines = (Path(__file__).parent / "systems" / f"{peer}.txt").read_text().splitlines()
    shared = [f"{name}=={metadata.version(name).partition('+')[0]}" for name in ("torch", "numpy")]
    return [line for line in lines if not line.startswith("#")] + shared


def install(peer: str, folder: Path, pip_args: Sequence[str], report: Callable[[str], None]) -> None:
    """Install a peer into `folder`, unless the same versions are already there. Raise Failed if pip fails."""
    ready_marker = folder / ".ready"
    log = folder / "install.log"
    requirements = pinned_requirements(peer)
    if ready_marker.exists() and ready_marker.read_text().split() == requirements:
        return
    report(f"installing {peer} into {folder}")
    folder.mkdir(parents=True, exist_ok=True)
    ready_marker.unlink(missing_ok=True)
    with log.open("wb") as output:
        for command in (
            [sys.executable, "-m", "venv", str(folder)],
            [str(folder / "bin/python"), "-m", "pip", "install", *pip_args, *requirements],
        ):
            try:
                subprocess.run(command, stdout=output, stderr=output, timeout=INSTALL_TIMEOUT_S, check=True)
            except subprocess.SubprocessError:
                raise Failed(f"could not install it, see {log}: {last_lines(log, 2)}") from None
    ready_marker.write_text("\n".join(requirements))


def version(folder: Path, package: str) -> str:
    """Return the version of a package in a virtual environment, or '' if it is not installed."""
    paths = [str(path) for path in folder.glob("lib/python*/site-packages")]
    return next((found.version for found in metadata.distributions(name=package, path=paths)), "")
