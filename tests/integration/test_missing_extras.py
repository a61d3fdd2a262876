"""With the base package alone, a command that needs a library names its extra."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from support.cli import JOB

PROGRAM = """
import shlex, sys
from fog_common.cli.extras import EXTRA_BY_LIBRARY

sys.modules.update(dict.fromkeys(EXTRA_BY_LIBRARY))  # None makes an import fail
from fog_coordinator.shell.app import main as coordinator
from fogctl.app import main as fogctl

for line in sys.argv[1:]:
    program, *arguments = shlex.split(line)
    try:
        {"fogctl": fogctl, "fog-coordinator": coordinator}[program]([*arguments, "--json"])
    except SystemExit:
        pass
"""
EXTRAS = {
    "fogctl demo": "demo",
    "fogctl loop demo": "demo",
    "fogctl sim job.yaml": "torch",
    "fogctl ui": "ui",
    "fog-coordinator run --state-dir state": "coordinator",
    "fog-coordinator check --state-dir state": "coordinator",
    "fog-coordinator backup fleet.tgz --state-dir state": "coordinator",
    "fog-coordinator restore fleet.tgz --state-dir state --state-only": "coordinator",
    "fog-coordinator migrate --state-dir state": "coordinator",
}


@pytest.fixture(scope="module")
def errors(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    (folder / "job.yaml").write_text(JOB)
    ended = subprocess.run(
        [sys.executable, "-c", PROGRAM, *EXTRAS], cwd=folder, capture_output=True, text=True, timeout=120, check=False
    )
    assert ended.stderr == ""
    return {command: json.loads(line)["error"] for command, line in zip(EXTRAS, ended.stdout.splitlines(), strict=True)}


@pytest.mark.parametrize("command", EXTRAS)
def test_the_error_names_the_extra(errors, command):
    assert errors[command]["message"].endswith(f"pip install 'foglearn[{EXTRAS[command]}]'")
    assert errors[command]["exit_code"] == 2
