"""Runs the seeded jobs with the code of one source tree, and hashes the models that they produce.

The tree is the working tree or an extracted commit. The jobs run through that tree's own command line: `fogctl sim` for
the simulator, or `fogctl demo` for a fleet of real processes. Equal digests from two trees mean equal weights.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from blake3 import blake3

from bench.digests.jobs import TIMING_DEPENDENT_JOBS, TIMING_DEPENDENT_LINKS, node_count_of, spec_of
from fog_common.wire import tensors

ROOT: Final = Path(__file__).resolve().parents[2]
DRIVER: Final = Path(__file__).with_name("driver.py")


class Outcome(NamedTuple):
    """The result of a job: the contents of its safetensors files, or an error."""

    shared: bytes = b""
    """The model that all nodes share. It is empty if the training method has none."""
    personalised: tuple[bytes, ...] = ()
    """Each node's personalised model, in the order of the nodes' names."""
    error: str = ""

    @property
    def digests(self) -> tuple[str, ...]:
        """The digest of the shared model ('' if there is none), followed by that of each personalised model."""
        return (digest_of(self.shared) if self.shared else "", *map(digest_of, self.personalised))

    @property
    def digest(self) -> str:
        """One digest of all models. Without personalised models, it is that of the shared model."""
        if not self.personalised:
            return self.digests[0]
        return str(blake3(" ".join(self.digests).encode()).hexdigest())


def digest_of(content: bytes) -> str:
    """Hash the tensors of a safetensors file with BLAKE3, in the order of their names.

    The file's header is left out, because it holds version numbers.
    """
    hasher = blake3()
    for tensor in sorted(tensors.unpack(content), key=lambda tensor: tensor.name):
        hasher.update(json.dumps([tensor.name, tensor.dtype, list(tensor.shape)]).encode())
        hasher.update(bytes(tensor.buffer))
    return str(hasher.hexdigest())


def extract_commit(commit: str, folder: Path) -> None:
    """Write the files of a commit of this repository into a folder.

    Raises:
        ValueError: git does not know the commit.
    """
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", "--end-of-options", commit], capture_output=True, check=False
    )
    if archive.returncode:
        raise ValueError(archive.stderr.decode(errors="replace").strip())
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)


def run(tree: Path, names: Sequence[str], live: bool = False) -> dict[str, Outcome]:
    """Run jobs with the code of a tree and the libraries of this environment.

    Python starts with -S, which skips the .pth file of an editable installation. A module that the tree lacks is
    therefore not taken from the working tree.

    Args:
        tree: A folder with the project's pyproject.toml.
        names: Keys of JOBS.
        live: Use a fleet of processes over a broker instead of the simulator.

    Returns:
        The outcome of each job. If the process dies, the error of the remaining jobs is its last line on stderr.
    """
    project = tomllib.loads((tree / "pyproject.toml").read_text(encoding="utf-8"))
    path = [
        *(str(tree / folder) for folder in project["tool"]["hatch"]["build"]["dev-mode-dirs"]),
        *(folder for folder in sys.path if Path(folder).name in ("site-packages", "dist-packages")),
    ]
    with tempfile.TemporaryDirectory(prefix="foglearn-digests-") as folder:
        environment = {key: value for key, value in os.environ.items() if not key.startswith("FOGLEARN_")}
        environment |= {
            "PYTHONPATH": os.pathsep.join(path),
            "XDG_CONFIG_HOME": folder,
            "OMP_NUM_THREADS": "1",
            "OPENBLAS_NUM_THREADS": "1",
        }
        Path(folder, "links.json").write_text(json.dumps(TIMING_DEPENDENT_LINKS))
        commands = []
        for name in names:
            Path(folder, f"{name}.json").write_text(json.dumps(spec_of(name)))  # JSON is YAML
            subcommand = ["demo", "--job", f"{name}.json", "--nodes"] if live else ["sim", f"{name}.json", "--nodes"]
            links = ["--links", "links.json"] if name in TIMING_DEPENDENT_JOBS and not live else []
            commands.append([*subcommand, str(node_count_of(name)), *links, "--out", name])
        driver = [sys.executable, "-S", "-P", str(DRIVER), project["project"]["scripts"]["fogctl"]]
        process = subprocess.run(
            driver, input=json.dumps(commands), cwd=folder, env=environment, capture_output=True, text=True, check=False
        )
        errors = dict(zip(names, map(json.loads, process.stdout.splitlines()), strict=False))
        crash_error = f"fogctl ended with {process.returncode}: {' '.join(process.stderr.splitlines()[-1:])}"
        outcomes = {}
        for name in names:
            error = errors.get(name, crash_error)
            outcomes[name] = Outcome(error=error) if error else _read_outcome(Path(folder, name))
        return outcomes


def _read_outcome(folder: Path) -> Outcome:
    shared = b"".join(file.read_bytes() for file in folder.glob("*.safetensors"))
    personalised = tuple(file.read_bytes() for file in sorted(folder.glob("*/*.safetensors")))
    return Outcome(shared, personalised, "" if shared or personalised else "the result has no model")
