"""Debian's own check of the packages."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from support.debian_machines import debs

pytestmark = pytest.mark.slow


def test_lintian_finds_no_error_and_no_warning() -> None:
    if shutil.which("lintian") is None:
        pytest.skip("needs: apt install lintian")
    done = subprocess.run(
        ["lintian", "--allow-root", "--fail-on", "error,warning", *debs()], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
