"""Programs whose standard streams are closed, have no reader, or lack characters."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from support.few import tiered_cases

FOGCTL = f"{sys.executable} -c 'from fogctl.app import main; main()'"


def typed(line: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["bash", "-c", line], capture_output=True, text=True, check=False, timeout=60, env={**os.environ, **environment}
    )


@pytest.mark.parametrize("closed", tiered_cases([">&-", "<&- >&- 2>&-", "<&-", "2>&-"], 2, 2))
def test_a_command_works_without_a_stream(closed: str):
    ended = typed(f"{FOGCTL} methods {closed}")
    assert (ended.returncode, ended.stderr) == (0, "")
    assert ("fedavg" in ended.stdout) == (">&-" not in closed.replace("2>&-", ""))


def test_a_file_never_takes_the_descriptor_of_a_closed_stream():
    program = (
        "from fog_common.cli import standard_streams as streams; streams.ensure_usable(); import os; "
        "os.write(3, str(os.open(os.devnull, os.O_RDONLY)).encode())"
    )
    ended = typed(f"{sys.executable} -c '{program}' 3>&1 <&- >&- 2>&-")
    assert int(ended.stdout) > 3


def test_a_command_succeeds_when_stderr_has_no_reader():
    program = (
        "from fogctl.show.output import Output; out = Output(); out.note('one'); out.note('two'); "
        "out.result({}, ['done'])"
    )
    reader, writer = os.pipe()
    os.close(reader)
    try:
        ended = subprocess.run(
            [sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=writer, text=True, check=False, timeout=60
        )
    finally:
        os.close(writer)
    assert (ended.returncode, ended.stdout) == (0, "done\n")


def test_a_name_that_the_encoding_lacks_comes_out_escaped():
    ended = typed(f"{FOGCTL} validate h\u00f6st.yaml", PYTHONIOENCODING="ascii")
    assert ended.returncode == 2 and ended.stderr.startswith("error: h\\xf6st.yaml: cannot read")
