"""`fogctl model` with real files, against a simulated coordinator."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fog_common.wire.data.inputs import Scale
from support.cli import completions, data_of
from support.exported import small_export, small_result
from support.operated import OperatedFleet
from support.terminal import Terminal


@pytest.fixture
def terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    monkeypatch.chdir(tmp_path)
    Path("m.onnx").write_bytes(small_export().full_model_bytes)
    terminal = Terminal(monkeypatch, 200, OperatedFleet(0))
    assert run_model_command(terminal, "push m.onnx") == "m.onnx is m:1"
    return terminal


def run_model_command(terminal: Terminal, command: str, code: int = 0) -> str:
    terminal.run_commands(f"model {command}", request_delay_s=0.3, code=code)
    return terminal.screens[-1][1]


def run_in_sequence(files: list[str]) -> np.ndarray:
    from onnxruntime import InferenceSession

    rows = np.arange(8, dtype=np.float32).reshape(2, 4)
    for session in map(InferenceSession, files):
        (rows,) = session.run(None, {session.get_inputs()[0].name: rows})
    return rows


def test_a_pushed_file_is_pulled_unchanged_and_a_second_push_adds_no_version(
    terminal: Terminal, capsys: pytest.CaptureFixture[str]
):
    assert run_model_command(terminal, "pull m --out new/folder") == "new/folder/m.v1.onnx"
    assert data_of(run_model_command(terminal, "push new/folder/m.v1.onnx --json")) == {
        "model": "m:1",
        "repeated": True,
    }
    assert (
        run_model_command(terminal, "tag m stable")
        == run_model_command(terminal, "tag m stable")
        == "m:1 is tagged stable"
    )
    assert completions(capsys, "model show m") == ["m", "m:1", "m:stable"]
    assert run_model_command(terminal, "tag m:stable stable --remove") == "m:1 has no tag"


def test_a_model_with_a_scale_for_each_node_is_pulled_for_one_of_them(terminal: Terminal):
    scales = {"pi-1": Scale((0.5,), (2.0,)), "pi-2": Scale((9.0,), (1.0,))}
    Path("m.safetensors").write_bytes(small_result(scale="per_node", scales=scales))
    run_model_command(terminal, "push m.safetensors")
    assert "per_node, known for pi-1, pi-2" in run_model_command(terminal, "show m")
    assert Path(run_model_command(terminal, "pull m")).read_bytes() == Path("m.safetensors").read_bytes()
    assert "--node pi-1" in run_model_command(terminal, "pull m --onnx", 2)
    assert "no input scaling for 'pi-3'" in run_model_command(terminal, "pull m --node pi-3", 2)
    assert "has no int8 export" in run_model_command(terminal, "pull m --node pi-1 --precision int8", 1)
    full, blocks, other = (
        run_model_command(terminal, f"pull m --node {more}").split() for more in ("pi-1", "pi-1 --blocks", "pi-2")
    )
    assert len(blocks) == 2
    assert (
        run_in_sequence(full).tolist()
        == run_in_sequence(blocks).tolist()
        == run_in_sequence(["m.onnx"]).tolist()
        != run_in_sequence(other).tolist()
    )


def test_bad_input_is_explained_and_changes_nothing(terminal: Terminal):
    Path("Cut Off.onnx").write_bytes(Path("m.onnx").read_bytes()[:-40])
    before = run_model_command(terminal, "list")
    for command, reason in {
        "push 'Cut Off.onnx'": "pass --name",
        "push 'Cut Off.onnx' --name m": "no version of m was made: the file",
        "push m.onnx --name ../m": "is not allowed",
        "push m.pt": "expected a .onnx or .safetensors",
        "push other.onnx": "no such file",
        "pull m:2": "has no version 2; it has 1",
        "pull m --node pi-1": "same for all nodes",
        "pull m --precision int4": "float16",
        "pull m --out m.onnx": "is not a folder",
        "show lenet5": "`fogctl architectures show lenet5`",
        "tag m latest": "newest version",
        "tag m 7": "beginning with a letter",
        "rm m --yes": "as in m:1",
    }.items():
        assert reason in run_model_command(terminal, command, 2)
    assert (run_model_command(terminal, "list"), len([*Path().iterdir()])) == (before, 2)
