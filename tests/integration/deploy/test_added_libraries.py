"""The how-to's commands that add libraries to the Debian packages, with pip on a tiny environment and a folder of tiny
wheels.
"""

from __future__ import annotations

import os
import subprocess
import sys
import venv
import zipfile

import pytest

from support.pages import DOCS, blocks


def metadata(name, version, *lines):
    head = "\n".join(["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *lines])
    files = {"METADATA": head, "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any", "RECORD": ""}
    return {f"{name}-{version}.dist-info/{file}": text for file, text in files.items()}


@pytest.mark.parametrize("has_torch", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_only_what_is_missing_is_added_and_never_torch(tmp_path, has_torch):
    packaged, local, wheels = tmp_path / "packaged", tmp_path / "local", tmp_path / "wheels"
    venv.create(packaged, symlinks=True)
    (site,) = packaged.glob("lib/python*/site-packages")
    installed = metadata(
        "foglearn", "0.3", "Provides-Extra: models", "Requires-Dist: peft; extra == 'models'"
    ) | metadata("numpy", "1")
    for name, text in (installed | (metadata("torch", "2.13.0+cpu") if has_torch else {})).items():
        (site / name).parent.mkdir(exist_ok=True)
        (site / name).write_text(text)
    wheels.mkdir()
    offered = {
        ("torch", "3"): (),
        ("numpy", "2"): (),
        ("peft", "1"): ("torch>=2", "numpy"),
        ("peft", "2"): ("torch>=2", "numpy>=2"),
    }
    for (name, version), requirements in offered.items():
        with zipfile.ZipFile(wheels / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
            for file, text in metadata(name, version, *(f"Requires-Dist: {each}" for each in requirements)).items():
                wheel.writestr(file, text)

    (script,) = (block.text for block in blocks(DOCS / "how-to/install.md") if "foglearn[models]" in block.text)
    for old, new in {
        "/usr/lib/foglearn": packaged,
        "/usr/local/lib/foglearn": local,
        "sudo ": "",
        "python3 -m": f"{sys.executable} -m",
    }.items():
        script = script.replace(old, str(new))
    pip = {
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": str(wheels),
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    }
    ended = subprocess.run(
        ["sh", "-c", script],
        env={"PATH": os.defpath, **pip},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )

    assert [path.name for path in local.glob("*")] == (["peft-1.dist-info"] if has_torch else []), ended.stderr
    assert (site / "numpy-1.dist-info").is_dir()
    assert has_torch or "depends on torch" in ended.stdout
