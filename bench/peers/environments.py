"""Installs the peers, the systems that foglearn is compared with, into virtual environments."""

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
_TRAINING: Final = ("systems", ("torch", "numpy"))
_SERVING: Final = ("serving", ("onnxruntime", "numpy", "pillow"))
PEERS: Final = {"flower": _TRAINING, "flare": _TRAINING, "litserve": _SERVING, "bentoml": _SERVING}
"""For each peer, the folder with its list of versions, and the libraries that it shares with foglearn."""


def pinned_requirements(peer: str) -> list[str]:
    """Return every package of a peer as NAME==VERSION. Shared libraries get the versions that foglearn runs with."""
    folder, libraries = PEERS[peer]
    lines = (Path(__file__).parent / folder / f"{peer}.txt").read_text().splitlines()
    shared = [f"{name}=={metadata.version(name).partition('+')[0]}" for name in libraries]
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
