"""Runs commands of fogctl, the command-line client, for tests, and unwraps the JSON that they print.

With `--json`, a command prints an envelope: an object with a schema version, a status, and either `data` or `error`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from fogctl import app as fogctl

JOB = "name: digits\nmethod: {name: fedavg}\nmodel: {name: mlp}\n"


def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    """Run a command in this process, and return (exit code, stdout, stderr)."""
    code = fogctl.run(list(arguments))
    captured = capsys.readouterr()
    return code, captured.out, captured.err


def completions(capsys: pytest.CaptureFixture[str], line: str) -> list[str]:
    """Return the completions that bash is offered for the last word of `fogctl LINE`."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {
            "_FOGCTL_COMPLETE": "complete_bash",
            "COMP_WORDS": f"fogctl {line}",
            "COMP_CWORD": len(line.split()),
        }.items():
            patch.setenv(name, str(value))
        with pytest.raises(SystemExit):
            fogctl.run([])
    captured = capsys.readouterr()
    assert not captured.err
    return captured.out.split()


def error_of(text: str) -> dict[str, Any]:
    envelope = json.loads(text)
    assert envelope["schema_version"] == 1
    assert envelope["status"] == "error"
    return dict(envelope["error"])


def data_of(text: str) -> dict[str, Any]:
    envelope = json.loads(text)
    assert set(envelope) == {"schema_version", "status", "data"}
    assert (envelope["schema_version"], envelope["status"]) == (1, "ok")
    return dict(envelope["data"])


def fogctl_output(port: int, *arguments: str) -> str:
    """Run a command in a child process against the local broker on `port`, and return its output. It must succeed."""
    command = [sys.executable, "-c", "from fogctl.app import main; raise SystemExit(main())", *arguments]
    result = subprocess.run(
        command,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        env={**os.environ, "FOGLEARN_BROKER": f"127.0.0.1:{port}"},
    )
    assert result.returncode == 0, result.stderr
    return result.stdout
