"""`fogctl predict` and `fogctl infer` show the mistakes first if the data has labels."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fog_common.wire.data.inputs import Inputs
from fogctl.show.mistakes import Mistakes
from support.cli import run
from support.predicting import predict, write_result

PHOTO_INPUTS = Inputs((1, 2, 2), (100.0,), (100.0,), classes=("dark", "light"))


def write_photos(folder: Path, greys: dict[str, int]) -> Path:
    for name, grey in greys.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), grey).save(folder / name)
    return folder


def test_a_table_shows_the_surest_mistake_first_and_json_keeps_its_order(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    table = tmp_path / "new.csv"
    rows = ["warm,0,100000002", "warm,0,99999999", ",0,100000001", "cold,0,100000003", "WARM,0,99999998"]
    table.write_text("\n".join(["label,noise,at", *rows]))
    _, printed, _ = run(capsys, "predict", write_result(tmp_path), str(table))
    assert printed.splitlines() == [
        "1 of 4 test examples right (25 %; likely 5 to 70 %).",
        "Most confused: warm taken for cold (2 times), cold taken for warm (once).",
        "With so few test examples, this result means little. Add more before you rely on it.",
        "",
        "Wrong, the surest first:",
        "row  truth  answer  probability",
        "4    cold   warm    0.9526",
        "5    warm   cold    0.8808",
        "2    warm   cold    0.7311",
        "",
        "Right:",
        "row  answer  probability",
        "1    warm    0.8808",
        "",
        "Without a label:",
        "row  answer  probability",
        "3    warm    0.7311",
        "",
        "accuracy 0.2500 on 4 samples",
    ]
    answers = predict(capsys, write_result(tmp_path), table)["answers"]
    assert [answer.get("truth") for answer in answers] == ["warm", "warm", None, "cold", "warm"]


def test_arrays_with_labels_name_the_wrong_row(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    np.savez(tmp_path / "new.npz", x=np.array([[1e8 + 2, 0], [1e8 - 1, 0]]), y=np.array(["warm", "warm"]))
    _, printed, _ = run(capsys, "predict", write_result(tmp_path), str(tmp_path / "new.npz"))
    assert printed.startswith("1 of 2 test examples right") and "\n2    warm   cold    0.7311\n" in printed


def test_class_folders_name_the_wrong_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    photos = write_photos(tmp_path / "photos", {"dark/a.png": 0, "dark/b.png": 250, "light/c.png": 200})
    lines = run(capsys, "predict", write_result(tmp_path, PHOTO_INPUTS), str(photos))[1].splitlines()
    assert lines[0].startswith("2 of 3 test photos right")
    assert lines[lines.index("Wrong, the surest first:") + 2].split()[:3] == ["dark/b.png", "dark", "light"]


def test_folders_that_are_not_classes_are_no_labels(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    photos = write_photos(tmp_path / "photos", {"monday/a.png": 0, "07/b.png": 250})
    found = predict(capsys, write_result(tmp_path, PHOTO_INPUTS), photos)
    assert (found["accuracy"], found["labelled"]) == (None, 0)
    assert "no folder is named after a class (dark, light), so the answers are not checked" in found["notes"]
    assert run(capsys, "predict", write_result(tmp_path, PHOTO_INPUTS), str(photos))[1].split()[:2] == ["row", "answer"]


def test_a_terminal_keeps_the_result_in_sight_and_a_pipe_gets_every_row(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [
        {"row": f"r{row}", "answer": "a", "truth": "a" if row < 86 else "b\x1b[2J", "scores": {}} for row in range(100)
    ]
    (mistakes := Mistakes()).add(answers)
    lines = [*mistakes.lines()][:-1]
    assert lines[0] == "86 of 100 test examples right (86 %; likely 78 to 91 %)."
    assert sum(line.startswith("r") for line in lines) == 102 and "\x1b" not in "".join(lines)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    lines = [*mistakes.lines()][:-1]
    assert len(lines) == 28 and lines[-1] == "(and 81 more; `| cat` shows all)"
