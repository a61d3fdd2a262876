"""Installs foglearn with pip into an environment that cannot see the checkout. pip fetches the build backend."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from fog_common.compat.version import VERSION
from support.broker import require_program
from support.paths import ROOT

_LIST_LIBRARIES = "import sys; print(*(path for path in sys.path if path.endswith('site-packages')), sep='\\n')"


def output(*command: str | Path, cwd: Path, code: int = 0) -> str:
    environment = {
        name: value for name, value in os.environ.items() if name != "PYTHONPATH" and not name.startswith("FOGLEARN_")
    }
    ended = subprocess.run(
        command,
        cwd=cwd,
        env=environment | {"XDG_CONFIG_HOME": str(cwd)},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert ended.returncode == code, ended.stdout + ended.stderr
    return ended.stderr if code else ended.stdout


def install(source: str, tmp_path: Path, host: str = sys.executable) -> tuple[Path, Path]:
    """Install from the "wheel" or from "git", and return the installed fogctl and an empty folder to work in.

    The new environment has the Python and the libraries of the interpreter `host`.
    """
    pip = (sys._base_executable if find_spec("pip") is None else sys.executable, "-m", "pip", "--quiet")
    if source == "wheel":
        output(*pip, "wheel", "--no-deps", ROOT, cwd=tmp_path)
        requirement = str(next(tmp_path.glob("foglearn-*.whl")))
        assert Path(requirement).name.startswith(f"foglearn-{VERSION}-")
    else:
        require_program("git", shutil.which("git"))
        if not (ROOT / ".git").exists():
            pytest.skip("the source is not a git checkout")
        url = ROOT.as_uri().replace("file://", "file://localhost")  # older versions of pip want a host
        requirement = f"foglearn[demo] @ git+{url}@{output('git', 'rev-parse', 'HEAD', cwd=ROOT).strip()}"
    output(host, "-m", "venv", "--without-pip", tmp_path / "venv", cwd=tmp_path)
    python, fogctl = tmp_path / "venv/bin/python", tmp_path / "venv/bin/fogctl"
    output(*pip, "--python", python, "install", "--no-deps", requirement, cwd=tmp_path)
    # Python does not read the .pth files of a folder that a .pth file names, so the editable install stays hidden.
    (next(tmp_path.glob("venv/lib/*/site-packages")) / "libraries.pth").write_text(
        output(host, "-c", _LIST_LIBRARIES, cwd=tmp_path)
    )
    (work := tmp_path / "work").mkdir()
    assert Path(output(python, "-c", "import foglearn; print(foglearn.__file__)", cwd=work).strip()).is_relative_to(
        tmp_path
    )
    return fogctl, work
