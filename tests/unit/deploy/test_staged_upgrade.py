"""apt and the script of docs/how-to/upgrade.md tell two builds between the same releases apart."""

import json
import os
import re
import runpy
import shutil
import subprocess
from itertools import pairwise

import pytest

from support.broker import require_program
from support.paths import ROOT

OLD, NEW = "1.2.0.dev0+gffffffff", "1.2.0.dev1+g00000000"


def test_apt_sorts_builds_by_the_time_of_their_commit_and_before_their_release(tmp_path):
    dpkg = require_program("dpkg", shutil.which("dpkg"))
    debian_version = runpy.run_path(str(ROOT / "deploy/debian/build.py"))["debian_version"]
    git = [
        "git",
        "-C",
        tmp_path,
        "-c",
        "user.name=test",
        "-c",
        "user.email=test@example.org",
        "-c",
        "commit.gpgsign=false",
    ]
    subprocess.run([*git, "init", "--quiet"], check=True)
    versions = []
    for day, version in enumerate(["1.1.0", "1.2.0.dev0", OLD, NEW, "1.2.0"], 1):
        on_that_day = {**os.environ, "GIT_COMMITTER_DATE": f"2027-01-0{day}T12:00:00Z"}
        subprocess.run(
            [*git, "commit", "--quiet", "--allow-empty", "--no-verify", "--message", "A change"],
            env=on_that_day,
            check=True,
        )
        versions.append(debian_version(version, tmp_path))
    assert versions[3:] == ["1.2.0~dev20270104120000+g00000000", "1.2.0"]
    for earlier, later in pairwise(versions):
        assert subprocess.call([dpkg, "--compare-versions", earlier, "lt", later]) == 0, (earlier, later)


@pytest.mark.parametrize(("running", "exit_code", "error"), [(NEW, 0, ""), (OLD, 1, f"pi-1 is not back with {NEW}\n")])
def test_the_script_waits_until_the_node_runs_the_build_that_it_installed(tmp_path, running, exit_code, error):
    require_program("jq", shutil.which("jq"))
    (script,) = re.findall(
        r"^```sh\n(#!/bin/bash.*?)^```", (ROOT / "docs/how-to/upgrade.md").read_text(), re.MULTILINE | re.DOTALL
    )
    node = {"node": "pi-1", "state": "online", "labels": {"stage": "1"}, "version": running}
    stand_ins = f"""
        fogctl() {{ echo '{json.dumps({"data": {**node, "nodes": [node]}})}'; }}
        ssh() {{ if [ "$2" = fog-agent ]; then echo 'fog-agent {NEW}'; fi; }}
        dpkg-deb() {{ echo 1.2.0~dev20270104120000+g00000000; }}
        seq() {{ echo 1 2; }}
        scp() {{ :; }}
        sleep() {{ :; }}
    """
    done = subprocess.run(
        ["bash", "-c", stand_ins + script, "upgrade", "1"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (exit_code, error)
