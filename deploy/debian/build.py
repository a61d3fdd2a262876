"""Build the wheel and the Debian packages, for any of the two architectures, from wheels alone: `make packages`. Needs pip and dpkg-deb.

The packages fill one private environment. A package is its folder beside this file, with @NAME@ replaced, and the libraries of its row in PACKAGES.
"""

from __future__ import annotations

import argparse
import email.utils
import gzip
import hashlib
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Final

HERE: Final = Path(__file__).resolve().parent
ROOT: Final = HERE.parents[1]
PYPROJECT: Final = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
PROJECT: Final = PYPROJECT["project"]
VERSION: Final[str] = runpy.run_path(str(ROOT / PYPROJECT["tool"]["hatch"]["version"]["path"]))["VERSION"]
PINS: Final = [
    line.partition(";")[0]
    for line in (ROOT / "constraints.txt").read_text(encoding="utf-8").split()
    if "python_version>=" not in line
]
"""Where a library has two, the one for Python 3.11, which installs on every board."""
VENV: Final = "usr/lib/foglearn"
LOCAL: Final = "/usr/local/lib/foglearn"
"""Folder of the administrator's own Python packages, which the environment also sees."""
MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
GLIBC: Final = 34
"""Minor version of the oldest C library on which the packages run."""
MAINTAINER: Final = "foglearn maintainers <maintainers@foglearn.example>"
UNUSED: Final = (
    "bin",
    "share",
    "**/tests",
    "*/test",
    "onnx/backend/test",
    "onnxruntime/transformers",
    "torch/include",
    "pyarrow/include",
    "pyarrow/src",
    "pyarrow/*flight*",
    "*.dist-info/direct_url.json",
)
"""Parts of the libraries that no program here uses."""


@dataclass(frozen=True, slots=True)
class Package:
    libraries: tuple[str, ...]
    """Requirements for pip; {wheel} is foglearn's."""
    programs: tuple[str, ...] = ()
    units: tuple[str, ...] = ()


AGENT: Final = "foglearn-agent"
TORCH: Final = "foglearn-agent-torch"
PACKAGES: Final = {
    AGENT: Package(("{wheel}[serve,export,tables]", "pillow"), ("fog-agent",), ("fog-agent.service",)),
    TORCH: Package(
        tuple(name for name in PROJECT["optional-dependencies"]["torch"] if not name.startswith(("torch", "foglearn[")))
    ),
    "foglearn-coordinator": Package(
        tuple(
            name
            for extra in ("coordinator", "cluster", "notify", "ui")
            for name in PROJECT["optional-dependencies"][extra]
            if not name.startswith("foglearn[")
        ),
        ("fog-coordinator", "fogctl"),
        ("fog-coordinator.service", "fog-broker.service"),
    ),
}


class Builder:
    """The packages of one architecture and one minor version of Python. work: an empty folder."""

    def __init__(self, work: Path, wheel: Path, options: argparse.Namespace) -> None:
        self._work, self._wheel, self._options = work, wheel, options
        self.version = debian_version(VERSION, ROOT)
        self._site = Path(VENV, f"lib/python{options.python}/site-packages")
        self._owners: dict[str, str] = {}
        """File of the environment -> the package that has it."""
        self._pins = work / "constraints.txt"
        self._pins.write_text("\n".join(pin for pin in PINS if not pin.startswith("torch==")), encoding="utf-8")

    def build(self, name: str, out: Path) -> Path:
        """The file of the package. The agent's comes first: the others leave out what it has."""
        tree = self._work / name
        self._libraries(name, tree / self._site)
        self._own_files(name, tree)
        self._documents(name, tree)
        self._templates(name, tree)
        _settle(tree)
        file = self._work / f"{name}_{self.version}_{self._options.arch}.deb"
        subprocess.run(
            ["dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", tree, file],
            check=True,
            stdout=subprocess.DEVNULL,
        )
        shutil.rmtree(tree)
        return file.replace(out / file.name)

    def _libraries(self, name: str, site: Path) -> None:
        wanted = [library.format(wheel=self._wheel) for library in PACKAGES[name].libraries]
        if name == TORCH:
            wanted += self._torch(site)
        if not self._pip(site, *wanted):
            raise SystemExit(f"pip could not install the libraries of {name}; see its lines above")
        _trim(site)
        for file in _files(site):
            owner = self._owners.setdefault(str(file.relative_to(site)), name)
            if owner == AGENT != name:
                file.unlink()
            elif owner != name:
                raise SystemExit(
                    f"{owner} and {name} both need {file.relative_to(site)}; add its library to those of {AGENT}"
                )

    def _torch(self, site: Path) -> list[str]:
        """Install torch alone, and return its requirements: pip would choose them for this machine, with CUDA."""
        if self._options.arch == "arm64" and self._options.torch.partition("+")[0] == "2.10.0":
            raise SystemExit("torch 2.10.0 crashes on a Raspberry Pi 4; set TORCH to another version")
        if not self._pip(site, "--no-deps", f"torch=={self._options.torch}"):
            raise SystemExit(
                f"pip finds no torch {self._options.torch} for {self._options.arch}: name PyTorch's CPU index in PIP_ARGS, "
                "or set TORCH=VERSION or TORCH=none (docs/how-to/install.md)"
            )
        if not re.search(r"^cuda\b.*= None$", (site / "torch/version.py").read_text(encoding="utf-8"), re.MULTILINE):
            raise SystemExit(
                f"torch {self._options.torch} is a build for CUDA; the package takes one for the CPU (docs/how-to/install.md)"
            )
        (torch,) = metadata.distributions(name="torch", path=[str(site)])
        return [requirement for requirement in torch.requires or [] if ";" not in requirement]

    def _pip(self, site: Path, *arguments: str) -> bool:
        machine = MACHINES[self._options.arch]
        platforms = [f"manylinux_2_{minor}_{machine}" for minor in range(GLIBC, 16, -1)] + [f"manylinux2014_{machine}"]
        target = [
            "--target",
            str(site),
            "--python-version",
            self._options.python,
            *(f"--platform={platform}" for platform in platforms),
        ]
        command = [
            *_pip("install", self._options),
            "--only-binary=:all:",
            "--no-compile",
            "--upgrade",
            "--ignore-installed",
            "--no-warn-conflicts",
        ]
        return (
            subprocess.run(
                [*command, "--root-user-action=ignore", "-c", self._pins, *target, *arguments], check=False
            ).returncode
            == 0
        )

    def _own_files(self, name: str, tree: Path) -> None:
        venv = tree / VENV
        if name == AGENT:
            _write(venv / "pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = false\n")
            _write(tree / self._site / "local.pth", f"{LOCAL}\n")
            _link(venv / "bin/python", f"../../../bin/python{self._options.python}")
            shutil.copytree(ROOT / "systemd", venv / "share/foglearn/systemd")
        for program in PACKAGES[name].programs:
            module, function = PROJECT["scripts"][program].split(":")
            _write(
                venv / "bin" / program,
                f"#!/{VENV}/bin/python\nfrom {module} import {function}\n\nraise SystemExit({function}())\n",
            )
            _link(tree / "usr/bin" / program, f"../lib/foglearn/bin/{program}")
        for unit in PACKAGES[name].units:
            text = (ROOT / "systemd" / unit).read_text(encoding="utf-8")
            _write(tree / "usr/lib/systemd/system" / unit, text.replace("/opt/foglearn/", f"/{VENV}/"))

    def _documents(self, name: str, tree: Path) -> None:
        folder = tree / "usr/share/doc" / name
        libraries = [
            metadata.Distribution.at(file.parent) for file in sorted((tree / self._site).glob("*.dist-info/METADATA"))
        ]
        listed = "".join(f"  {library.name} {library.version}\n" for library in libraries)
        _write(folder / "copyright", (HERE / "copyright").read_text(encoding="utf-8") + listed)
        date = email.utils.formatdate(int(os.environ.get("SOURCE_DATE_EPOCH", (ROOT / "CHANGELOG.md").stat().st_mtime)))
        entry = f"foglearn ({self.version}) stable; urgency=medium\n\n  * See CHANGELOG.md of the source.\n\n -- {MAINTAINER}  {date}\n"
        (folder / "changelog.gz").write_bytes(gzip.compress(entry.encode(), mtime=0))
        if "fogctl" in PACKAGES[name].programs:
            shutil.copytree(
                ROOT / "examples",
                tree / "usr/share/foglearn/examples",
                ignore=shutil.ignore_patterns("__pycache__", ".*"),
            )

    def _templates(self, name: str, tree: Path) -> None:
        major, minor = self._options.python.split(".")
        values = {
            "VERSION": self.version,
            "ARCH": self._options.arch,
            "MAINTAINER": MAINTAINER,
            "RUNTIME": f"python3 (>= {major}.{minor}~), python3 (<< {major}.{int(minor) + 1}), libc6 (>= 2.{GLIBC}), libgcc-s1, libstdc++6",
            "SIZE": str(sum(file.lstat().st_size for file in _files(tree)) // 1024),
            "PACKAGE": name,
            "UNITS": " ".join(PACKAGES[name].units),
        }
        values |= {
            f"INCLUDE {part.stem}": part.read_text(encoding="utf-8").strip() for part in (HERE / "parts").iterdir()
        }
        for source in _files(HERE / name):
            text, path = source.read_text(encoding="utf-8"), tree / source.relative_to(HERE / name)
            for key in reversed(values):  # The parts have names to replace, too.
                text = text.replace(f"@{key}@", values[key])
            _write(path, text)
            if path.parent.name == "man1":
                path.with_name(f"{path.name}.gz").write_bytes(gzip.compress(text.encode(), mtime=0))
                path.unlink()


def debian_version(version: str, checkout: Path) -> str:
    """Spell a version so that apt sorts builds by the time of their commit, and before the release that they lead to."""
    release, commit = version.partition(".dev")[0], version.partition("+g")[2]
    if not commit:
        return version.replace(".dev", "~dev")
    seconds = subprocess.check_output(["git", "-C", checkout, "log", "-1", "--format=%ct", "HEAD"], text=True)
    return f"{release}~dev{time.strftime('%Y%m%d%H%M%S', time.gmtime(int(seconds)))}+g{commit}"


def _trim(site: Path) -> None:
    """Remove the unused parts of libraries, and make a plain comment of the interpreter that a module names."""
    programs = [
        path for path in site.glob("torch/bin/*") if path.name != "torch_shm_manager"
    ]  # torch looks for this one at its import.
    for path in [*programs, *(path for pattern in UNUSED for path in site.glob(pattern))]:
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
    for path in [*site.rglob("*.py"), *site.rglob("*.pyi")]:
        if (content := path.read_bytes()).startswith(b"#!"):
            path.write_bytes(b"# " + content[2:])


def _settle(tree: Path) -> None:
    """Remove empty folders, set the modes that Debian's policy asks for, and list the checksums."""
    sums = []
    for path in sorted(tree.rglob("*"), reverse=True):
        name = path.relative_to(tree)
        if path.is_symlink():
            continue
        if path.is_dir():
            path.chmod(0o755) if any(path.iterdir()) else path.rmdir()
            continue
        with path.open("rb") as file:
            path.chmod(
                0o755
                if path.parent.name in {"bin", "DEBIAN"} and file.read(4).startswith((b"#!", b"\x7fELF"))
                else 0o644
            )
            file.seek(0)
            if name.parts[0] == "usr":
                sums.append(f"{hashlib.file_digest(file, 'md5').hexdigest()}  {name}\n")
    _write(tree / "DEBIAN/md5sums", "".join(reversed(sums)))
    tree.chmod(0o755)


def _files(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if not path.is_dir())


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")


def _link(path: Path, target: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)


def _pip(verb: str, options: argparse.Namespace) -> list[str]:
    return [sys.executable, "-m", "pip", verb, "--quiet", *shlex.split(options.pip_args)]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the path of each file that is built."""
    tested = next(pin for pin in PINS if pin.startswith("torch==")).removeprefix("torch==")
    parser = argparse.ArgumentParser(description="Build the wheel and the Debian packages.")
    parser.add_argument("--arch", choices=MACHINES, required=True)
    parser.add_argument("--python", default="3.11", metavar="3.N", help="python3 of the machines that get the packages")
    parser.add_argument(
        "--torch", default=f"{tested}+cpu", metavar="VERSION", help=f"a build for the CPU; none leaves out {TORCH}"
    )
    parser.add_argument("--pip-args", default="")
    parser.add_argument("--out", type=Path, default=ROOT / "dist")
    options = parser.parse_args(arguments)
    if shutil.which("dpkg-deb") is None:
        raise SystemExit("dpkg-deb is not installed; build the packages on Debian, Ubuntu or Raspberry Pi OS")
    os.umask(0o022)
    subprocess.run([*_pip("wheel", options), "--no-deps", "--wheel-dir", options.out, ROOT], check=True)
    wheel = options.out / f"foglearn-{VERSION}-py3-none-any.whl"
    sys.stdout.write(f"{wheel}\n")
    out = options.out / f"{options.arch}-python{options.python}"
    out.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=options.out) as work:
        builder = Builder(Path(work), wheel, options)
        for stale in out.glob("foglearn-*.deb"):
            if f"_{builder.version}_" not in stale.name:
                stale.unlink()
        for name in PACKAGES:
            if name != TORCH or options.torch != "none":
                sys.stdout.write(f"{builder.build(name, out)}\n")


if __name__ == "__main__":
    main()
