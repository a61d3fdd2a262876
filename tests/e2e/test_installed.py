"""foglearn as pip installs it, from the wheel and from a git URL, in an environment that cannot see the checkout.

The libraries are those of the tests' environment. pip fetches the build backend from the package index.
"""

from __future__ import annotations

import json
import os
import shutil
import site
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from fog_common.compat.version import VERSION
from foglearn.bundled_files import bundled_files
from support.broker import require_program
from support.paths import ROOT
from support.tutorials import follow_to_a_sensors_alarm, reading_in

PIP = (sys.executable, "-m", "pip", "--quiet")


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


def install(source: str, tmp_path: Path) -> tuple[Path, Path]:
    """Install from the "wheel" or from "git", and return the installed fogctl and an empty folder to work in."""
    if source == "wheel":
        output(*PIP, "wheel", "--no-deps", ROOT, cwd=tmp_path)
        requirement = str(next(tmp_path.glob("foglearn-*.whl")))
        assert Path(requirement).name.startswith(f"foglearn-{VERSION}-")
    else:
        require_program("git", shutil.which("git"))
        if not (ROOT / ".git").exists():
            pytest.skip("the source is not a git checkout")
        url = ROOT.as_uri().replace("file://", "file://localhost")  # older versions of pip want a host
        requirement = f"foglearn[demo] @ git+{url}@{output('git', 'rev-parse', 'HEAD', cwd=ROOT).strip()}"
    venv.create(tmp_path / "venv", symlinks=True)
    python, fogctl = tmp_path / "venv/bin/python", tmp_path / "venv/bin/fogctl"
    output(*PIP, "--python", python, "install", "--no-deps", requirement, cwd=tmp_path)
    # Python does not read the .pth files of a folder that a .pth file names, so the editable install stays hidden.
    (next(tmp_path.glob("venv/lib/*/site-packages")) / "libraries.pth").write_text("\n".join(site.getsitepackages()))
    (work := tmp_path / "work").mkdir()
    assert Path(output(python, "-c", "import foglearn; print(foglearn.__file__)", cwd=work).strip()).is_relative_to(
        tmp_path
    )
    return fogctl, work


@pytest.mark.slow
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_demo_and_the_tutorial_on_a_sensor_run_outside_the_checkout(source: str, tmp_path: Path) -> None:
    fogctl, work = install(source, tmp_path)
    with reading_in(work, PATH=os.pathsep.join([str(fogctl.parent), os.environ["PATH"]]), PYTHONPATH="") as reader:
        assert json.loads(reader.run("fogctl demo --json"))["data"]["accuracy"] > 0.9
        follow_to_a_sensors_alarm(reader)


@pytest.mark.slow
@pytest.mark.parametrize(("source", "template"), [("wheel", "torch"), ("git", "sklearn")])
def test_a_new_project_and_an_example_run_outside_the_checkout(source: str, template: str, tmp_path: Path) -> None:
    fogctl, work = install(source, tmp_path)
    for program in ("fogctl", "fog-agent", "fog-coordinator"):
        assert output(fogctl.with_name(program), "--version", cwd=work).split()[-1] == VERSION
    if ".dev" in VERSION and (ROOT / ".git").exists():  # between releases
        assert VERSION.endswith("+g" + output("git", "rev-parse", "HEAD", cwd=ROOT)[:8])

    assert "`fogctl examples`" in output(fogctl, "sim", "examples/digits.yaml", cwd=work, code=2)
    assert output(fogctl, "docs", "tls", cwd=work) == (ROOT / "docs/how-to/tls.md").read_text(encoding="utf-8")
    written = json.loads(output(fogctl, "examples", "--json", cwd=work))["data"]["written"]
    assert {"examples/digits.yaml", "deploy/prometheus/alerts.yml", "deploy/grafana/dashboards/job.json"} < set(written)
    assert set(map(Path, written)) <= bundled_files().keys()
    output(fogctl, "new", "mine", "--template", template, cwd=work)
    for job in ("examples/digits.yaml", "mine/job.yaml"):
        data = json.loads(output(fogctl, "sim", job, "--set", "train.rounds=2", "--out", "out", "--json", cwd=work))[
            "data"
        ]
        assert data["rounds"] == 2 and (work / data["result"]["weights"]).is_file()
