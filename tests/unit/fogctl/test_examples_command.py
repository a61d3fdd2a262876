"""`fogctl examples` ends with a command to try."""

import shlex

import pytest

from fogctl.app import run


@pytest.mark.parametrize("name", ["my folder", "it's $HOME"])
def test_the_command_can_be_pasted(tmp_path, capsys, name):
    assert run(["examples", str(tmp_path / name)]) == 0
    command = capsys.readouterr().out.splitlines()[-1].removeprefix("try: ")
    assert shlex.split(command) == ["fogctl", "sim", str(tmp_path / name / "examples/digits.yaml")]
