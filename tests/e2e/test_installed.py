"""foglearn as pip installs it, from the wheel and from a git URL, in an environment that cannot see the checkout.

The libraries are those of the tests' environment. tests/newest has the README's stories with the newest libraries.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from fog_common.compat.version import VERSION
from foglearn.bundled_files import bundled_files
from support.installed import install, output
from support.paths import ROOT
from support.readme import follow_the_whole_readme
from support.tutorials import follow_to_a_sensors_alarm, reading_in


@pytest.mark.slow
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_readmes_stories_run_outside_the_checkout(source: str, tmp_path: Path) -> None:
    follow_the_whole_readme(*install(source, tmp_path))


@pytest.mark.slow
def test_the_tutorial_on_a_sensor_runs_outside_the_checkout(tmp_path: Path) -> None:
    fogctl, work = install("git", tmp_path)
    with reading_in(work, PATH=os.pathsep.join([str(fogctl.parent), os.environ["PATH"]]), PYTHONPATH="") as reader:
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
