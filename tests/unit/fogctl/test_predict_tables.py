"""`fogctl predict` reads tables and JSON in their common forms, and reports what it had to assume."""

from __future__ import annotations

import io
import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from fog_common.wire.data.inputs import InputColumn, Inputs
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.requests.prediction_inputs import load_prediction_inputs
from fog_learning.data.tables.encoding import encode_columns
from support.cli import run
from support.predicting import predict, predict_error, write_result

PUMP = Inputs(
    (3,),
    (1200.0, 0.0, 0.0),
    (100.0, 1.0, 1.0),
    features=("pressure", "speed", "temperature"),
    classes=("idle", "worn bearing"),
)
BOTH = ["idle", "worn bearing"]
BODY = (
    '{"inputs": [{"name": "input", "shape": [2, 3], "datatype": "FP32", "data": [1034, 1296, 17.8, 1400, 1800, 50]}]}'
)
BY_COLUMNS = {"temperature": [17.8, 50], "pressure": [1034, 1400], "speed": [1296, 1800]}


@pytest.fixture
def ask(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    def answers(
        content: str | bytes, suffix: str = "csv", inputs: Inputs = PUMP, outputs: int = 2, **card: Any
    ) -> dict[str, Any]:
        (file := tmp_path / f"new.{suffix}").write_bytes(content.encode() if isinstance(content, str) else content)
        found = predict(capsys, write_result(tmp_path, inputs, outputs, **card), file)
        return found | {
            "predicted": [answer["answer"] for answer in found["answers"]],
            "notes_text": "\n".join(found["notes"]),
        }

    return answers


def labelled(first: str, second: str) -> str:
    return (
        f"date,temperature,pressure,speed,label\n2026-03-01,17.8,1034,1296,{first}\n2026-03-02,50,1400,1800,{second}\n"
    )


@pytest.mark.parametrize(
    ("content", "suffix"),
    [
        ("1034,1296,17.8\n1400,1800,50\n", "csv"),
        ("0,1,2\n1034,1296,17.8\n1400,1800,50\n", "csv"),
        (",0,1,2\n0,1034,1296,17.8\n1,1400,1800,50\n", "csv"),
        ("[[1034, 1296, 17.8], [1400, 1800, 50]]", "json"),
        (BODY, "json"),
        (BODY.encode("utf-8-sig"), "json"),
        (BODY.encode("utf-16"), "json"),
    ],
    ids=["no header", "pandas", "pandas with index", "lists", "body", "BOM", "UTF-16"],
)
def test_unnamed_values_are_predicted_and_the_assumed_column_order_is_reported(ask, content: str | bytes, suffix: str):
    found = ask(content, suffix)
    assert (found["predicted"], found["column_order"]) == (BOTH, ["pressure", "speed", "temperature"])


def test_the_order_is_printed_with_the_answers_also_from_standard_input(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch
):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"0,1,2\n1034,1296,17.8\n")))
    code, out, notes = run(capsys, "predict", write_result(tmp_path, PUMP), "-")
    assert (code, out.splitlines()[2:]) == (
        0,
        ["the values have no names, and were taken in the order pressure, speed, temperature"],
    )
    assert (
        "standard input: line 1 is taken as a header that numbers the columns (--format header overrides this)" in notes
    )


def test_an_ambiguous_first_line_is_taken_as_a_sample_with_a_note(ask):
    two = ask("0,1\n1,0\n", inputs=Inputs((2,), (0.0,), (1.0,), features=("a", "b"), classes=("off", "on")))
    assert two["rows"] == 2 and "line 1 is taken as values, though it may be a header" in two["notes_text"]
    assert ask("0,1,2\n")["rows"] == 1
    assert ask("0.0,1,2\n1,2,3\n")["rows"] == 2


@pytest.mark.parametrize(
    "value",
    [
        BY_COLUMNS,
        {name: dict(enumerate(values)) for name, values in BY_COLUMNS.items()},
        {"columns": [*BY_COLUMNS], "index": [0, 1], "data": [*zip(*BY_COLUMNS.values(), strict=True)]},
        {str(row): {name: values[row] for name, values in BY_COLUMNS.items()} for row in range(2)},
    ],
    ids=["lists", "columns", "split", "index"],
)
def test_json_is_read_by_columns_and_in_the_pandas_layouts(ask, value: Any):
    found = ask(json.dumps(value), "json")
    assert (found["predicted"], found["column_order"]) == (BOTH, None)


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.json", json.dumps(BY_COLUMNS | {"speed": [1]}), "the columns have different lengths"),
        ("a.json", json.dumps(BY_COLUMNS | {"speed": [1, None]}), "a.json, row 2: a value is missing"),
        ("a.csv", "1,2,3,4\n", "has 4 columns without names, but the model takes 3 (pressure, speed, temperature)"),
        ("a.csv", "pressure,speed,temperature\n1,2,3\n1,,3\n", "a.csv, line 3, column speed: the value is missing"),
    ],
)
def test_rows_that_do_not_fit_are_refused_with_their_place(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, content: str, message: str
):
    (tmp_path / name).write_text(content)
    assert message in predict_error(capsys, write_result(tmp_path, PUMP), tmp_path / name)


def test_rows_with_empty_labels_are_predicted_but_not_evaluated(ask):
    none, one = ask(labelled("", "")), ask(labelled("idle", ""))
    assert (none["predicted"], none["accuracy"]) == (BOTH, None)
    assert (one["predicted"], one["accuracy"], one["labelled"]) == (BOTH, 1.0, 1)
    regression = {"inputs": Inputs((3,), (0.0,), (1.0,), (0.0,), (1.0,), PUMP.features), "outputs": 1, "loss": "mse"}
    assert [ask(labelled(first, ""), **regression)["rmse"] for first in ("1036", "")] == [2.0, None]


def test_labels_and_columns_match_in_any_case_and_unknown_labels_are_reported(ask):
    cased = ask(labelled("Idle", "WORN bearing").replace("pressure", "Pressure"))
    assert (
        cased["accuracy"] == 1.0
        and "Idle as idle" in cased["notes_text"]
        and "Pressure as pressure" in cased["notes_text"]
    )
    unknown = ask(labelled("idle", "broken"))
    assert unknown["accuracy"] == 0.5 and "does not know the labels 'broken'" in unknown["notes_text"]


def test_an_ambiguous_table_names_the_option_that_settles_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (file := tmp_path / "new.csv").write_text("pressure;speed;temperature\n1,400;2;3\n")
    model = write_result(tmp_path, PUMP)
    assert "set --format decimal" in predict_error(capsys, model, file)
    assert [
        predict(capsys, model, file, "--format", f"decimal={mark}")["answers"][0]["answer"] for mark in ",."
    ] == BOTH
    assert "one of the keys header, separator" in predict_error(capsys, model, file, "--format", "comma=1")


RAW = Inputs(
    (8,),
    (0.5,),
    (1.0,),
    features=("site", "at", "flow", "on"),
    classes=("north", "south"),
    columns=(
        InputColumn("site", "word", ("south", "north")),
        InputColumn("at", "time"),
        InputColumn("flow", fill=2.0),
        InputColumn("on", "boolean"),
    ),
)
RAW_COLUMNS = {"on": [True, False], "flow": [None, 1.5], "at": ["2026-03-01T06:00:00Z"] * 2, "site": ["south", "east"]}
RAW_BODY = [
    {"name": "input", "shape": [2, 3], "datatype": "FP64", "data": [1772344800, None, 1, 1772344800, 1.5, 0]},
    {"name": "words", "shape": [2, 1], "datatype": "BYTES", "data": ["south", "east"]},
]
KINDS = {"on": "BOOL", "flow": "FP64", "at": "BYTES", "site": "BYTES"}
NAMED_BODY = [{"name": name, "shape": [2], "datatype": KINDS[name], "data": data} for name, data in RAW_COLUMNS.items()]


@pytest.mark.parametrize(
    ("content", "suffix", "order"),
    [
        ("on,flow,at,site\nyes,,2026-03-01 06:00,south\nno,1.5,2026-03-01 06:00,east\n", "csv", None),
        ("south,2026-03-01 06:00,,true\neast,2026-03-01 06:00,1.5,false\n", "csv", [*RAW.features]),
        (json.dumps(RAW_COLUMNS), "json", None),
        (json.dumps({"inputs": NAMED_BODY}), "json", None),
        (json.dumps({"inputs": RAW_BODY}), "json", ["at", "flow", "on", "site"]),
    ],
    ids=["table", "no header", "JSON", "body by name", "body"],
)
def test_raw_rows_are_encoded_and_unknown_or_missing_values_are_reported(
    ask, content: str, suffix: str, order: list[str] | None
):
    found = ask(content, suffix, RAW)
    assert (found["predicted"], found["column_order"]) == (["south", "north"], order)
    if '"inputs"' in content:  # it is answered as a node answers it
        assert "column 'site', row 2: the model does not know this word" in found["notes_text"]
        return
    assert (
        "column site: the model does not know 'east'" in found["notes_text"]
        and "column flow: the value is missing" in found["notes_text"]
    )


def test_raw_rows_are_encoded_as_in_training_and_a_gap_without_a_fill_is_refused(tmp_path: Path):
    (file := tmp_path / "new.json").write_text(json.dumps(RAW_COLUMNS))
    loaded = load_prediction_inputs(file, LoadOptions(features=RAW.features), RAW.shape, RAW.columns)
    x = encode_columns(RAW.columns, loaded.raw_columns)
    np.testing.assert_allclose(x[:, [0, 1, 2, 3, 6, 7]], [[1, 0, 1, 0, 2, 1], [0, 0, 1, 0, 1.5, 0]], atol=1e-9)
    file.write_text(json.dumps(RAW_COLUMNS | {"on": [True, None]}))
    with pytest.raises(DataError, match=r"new\.json, row 2, column on: the value is missing"):
        load_prediction_inputs(file, LoadOptions(features=RAW.features), RAW.shape, RAW.columns)


def test_a_grey_image_gets_the_channels_of_the_model_and_other_files_are_counted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    (tmp_path / "new").mkdir()
    Image.new("L", (2, 2), 200).save(tmp_path / "new/a.png")
    (tmp_path / "new/b.heic").touch()
    found = predict(
        capsys,
        write_result(tmp_path, Inputs((3, 2, 2), (100.0,), (10.0,), classes=("dark", "light"))),
        tmp_path / "new",
    )
    assert found["answers"][0]["answer"] == "light" and "1 file (b.heic)" in found["notes"][0]
