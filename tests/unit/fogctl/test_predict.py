"""`fogctl predict`: a finished model answers to files as people have them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fog_common.wire.data.inputs import Inputs
from support.cli import run
from support.paths import ROOT
from support.predicting import predict, predict_error, write_result


def test_columns_are_found_by_name_and_labels_are_not_needed(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    table = tmp_path / "new.csv"
    table.write_text("noise,other,at\n0,x,100000002\n0,y,99999999\n")
    found = predict(capsys, write_result(tmp_path), table)
    assert [(answer["row"], answer["answer"]) for answer in found["answers"]] == [("1", "warm"), ("2", "cold")]
    assert found["answers"][0]["scores"]["warm"] == pytest.approx(1 / (1 + np.exp(-2)))
    assert found["accuracy"] is None
    table.write_text("noise,when\n0,1\n")
    assert "has no column at, on which the model was trained (found: noise, when)" in predict_error(
        capsys, write_result(tmp_path), table
    )


def test_with_labels_the_answer_ends_with_the_accuracy(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (tmp_path / "new.csv").write_text("label,noise,at\nwarm,0,100000002\nwarm,0,99999999\n")
    assert predict(capsys, write_result(tmp_path), tmp_path / "new.csv")["accuracy"] == 0.5
    code, printed, _ = run(capsys, "predict", write_result(tmp_path), str(tmp_path / "new.csv"))
    assert code == 0
    assert printed.splitlines()[-1] == "accuracy 0.5000 on 2 samples"
    (tmp_path / "own.csv").write_text("kind,noise,at\nwarm,0,100000002\n")
    assert predict(capsys, write_result(tmp_path, label="kind"), tmp_path / "own.csv")["accuracy"] == 1.0


def test_arrays_are_predicted_with_and_without_labels(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    x = np.array([[1e8 + 2, 0], [1e8 - 1, 0]])
    np.savez(tmp_path / "alone.npz", rows=x)
    np.savez(tmp_path / "both.npz", x=x, y=np.array(["warm", "cold"]))
    assert [
        answer["answer"] for answer in predict(capsys, write_result(tmp_path), tmp_path / "alone.npz")["answers"]
    ] == ["warm", "cold"]
    assert predict(capsys, write_result(tmp_path), tmp_path / "both.npz")["accuracy"] == 1.0
    np.savez(tmp_path / "wide.npz", x=np.ones((2, 3)))
    assert "has samples of shape (3,), but the model takes (2,)" in predict_error(
        capsys, write_result(tmp_path), tmp_path / "wide.npz"
    )


def test_an_image_a_folder_of_images_and_class_folders_are_predicted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    model = write_result(tmp_path, Inputs((1, 2, 2), (100.0,), (10.0,), classes=("dark", "light")))
    for name, grey in (("flat/a.png", 200), ("flat/b.png", 10), ("sorted/dark/c.png", 10), ("sorted/light/d.png", 20)):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), grey).save(tmp_path / name)
    assert [answer["answer"] for answer in predict(capsys, model, tmp_path / "flat" / "a.png")["answers"]] == ["light"]
    flat = predict(capsys, model, tmp_path / "flat")
    assert [(answer["row"], answer["answer"]) for answer in flat["answers"]] == [("a.png", "light"), ("b.png", "dark")]
    assert (flat["accuracy"], predict(capsys, model, tmp_path / "sorted")["accuracy"]) == (None, 0.5)


def test_a_regression_answers_in_its_unit_and_says_its_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    inputs = Inputs((2,), (0.0,), (1.0,), (50.0,), (2.0,), ("at", "noise"))
    (tmp_path / "new.csv").write_text("at,noise,target\n3,0,55\n1,0,52\n")
    found = predict(capsys, write_result(tmp_path, inputs, 1, loss="mse"), tmp_path / "new.csv")
    assert [answer["answer"] for answer in found["answers"]] == pytest.approx([56.0, 52.0])
    assert found["rmse"] == pytest.approx(0.5**0.5)
    np.savez(tmp_path / "two.npz", x=np.ones((3, 2)), y=np.ones((3, 2)))
    assert "has 2 target values per sample, but the model outputs 1" in predict_error(
        capsys, write_result(tmp_path, inputs, 1, loss="mse"), tmp_path / "two.npz"
    )


def test_files_of_other_kinds_and_missing_ones_are_refused_in_a_sentence(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    (tmp_path / "notes.pdf").write_text("hello")
    assert "a JSON, npy or npz file nor an image" in predict_error(
        capsys, write_result(tmp_path), tmp_path / "notes.pdf"
    )
    assert "none.csv cannot be read" in predict_error(capsys, write_result(tmp_path), tmp_path / "none.csv")
    assert "none.safetensors cannot be read" in predict_error(
        capsys, tmp_path / "none.safetensors", tmp_path / "notes.pdf"
    )
    assert "if it has a CSV or npz file, name that file" in predict_error(capsys, write_result(tmp_path), tmp_path)


def test_the_body_of_an_http_request_is_read_as_infer_reads_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    seven, digits = ROOT / "examples/seven.json", Inputs((1, 8, 8), (1.0,), (1.0,), classes=("dark", "bright"))
    assert [answer["answer"] for answer in predict(capsys, write_result(tmp_path, digits), seven)["answers"]] == [
        "dark"
    ]
    assert "has shape [1, 1, 8, 8], the model takes [-1, 2]" in predict_error(capsys, write_result(tmp_path), seven)
    (short := tmp_path / "short.json").write_text(
        '{"inputs": [{"name": "input", "datatype": "FP32", "shape": [1, 2], "data": [1]}]}'
    )
    assert predict_error(capsys, write_result(tmp_path), short).startswith(f"{short}: ")
