"""A long table is answered in batches, with the same result as at once, as text, JSON, CSV and in Python."""

from __future__ import annotations

import csv
import io
import json
import subprocess
import sys

import pytest

import foglearn
from fog_common.wire.data.inputs import InputColumn, Inputs
from foglearn.long_work import listening
from support.cli import run
from support.predicting import predict, write_result

ROWS = 3000
COLUMNS = (InputColumn("at", fill=0.0), InputColumn("site", "word", ("north", "south")))
WITH_WORDS = Inputs((3,), (0.0,), (1.0,), features=("at", "site"), classes=("cold", "=warm"), columns=COLUMNS)


@pytest.fixture
def table(tmp_path):
    """Every seventh label is wrong, and the last rows have an unknown word."""
    lines = [
        f"{row % 5 - 1.5},{'east' if row >= 1000 else 'north'},{'=warm' if (row % 5 > 1) != (row % 7 == 0) else 'cold'}"
        for row in range(ROWS)
    ]
    (file := tmp_path / "long.csv").write_text("\n".join(["at,site,label", *lines, ""]))
    return file


@pytest.fixture
def shorten_batches(monkeypatch):
    def shorten():
        monkeypatch.setattr("fog_learning.data.tables.reader.parts.PART_VALUES", 600)
        monkeypatch.setattr("fog_learning.data.tables.reader.parts.SAMPLE_VALUES", 600)
        monkeypatch.setattr("fog_learning.data.tables.reader.delimited.BLOCK_CHARS", 4000)
        monkeypatch.setattr("foglearn.answers.rows.BATCH_ROWS", 170)
        monkeypatch.setattr("fogctl.show.answer_table.MAX_HELD_ROWS", 300)

    return shorten


def test_batches_give_the_answers_totals_and_notes_of_the_whole_table(tmp_path, capsys, table, shorten_batches):
    result = write_result(tmp_path, WITH_WORDS)

    def outputs():
        return [run(capsys, "predict", result, str(table), *form)[1:] for form in ([], ["--csv"], ["--json"])]

    whole = outputs()
    shorten_batches()
    assert outputs() == whole
    found = predict(capsys, result, table)
    assert (found["rows"], found["accuracy"]) == (ROWS, (ROWS - 429) / ROWS)
    assert len(found["outputs"]["output"]) == ROWS
    (note,) = found["notes"]
    assert "line 1002 and 1999 more, column site: the model does not know 'east'" in note


def test_csv_has_a_line_for_each_row_and_no_formula(tmp_path, capsys, table):
    _, printed, _ = run(capsys, "predict", write_result(tmp_path, WITH_WORDS), str(table), "--csv")
    header, first, *others = csv.reader(io.StringIO(printed))
    assert header == ["row", "answer", "truth", "probability of cold", "probability of =warm"]
    assert (first, len(others)) == (["1", "cold", "'=warm", "0.8176", "0.1824"], ROWS - 1)


def test_csv_of_a_regression_keeps_negative_numbers(tmp_path, capsys):
    inputs = Inputs((2,), (0.0,), (1.0,), (0.0,), (2.0,), ("at", "noise"))
    (tmp_path / "new.csv").write_text("at,noise\n-3,0\n")
    result = write_result(tmp_path, inputs, 1, loss="mse")
    assert run(capsys, "predict", result, str(tmp_path / "new.csv"), "--csv")[1] == "row,answer\n1,-6\n"


def test_csv_keeps_the_digits_of_a_large_number(tmp_path, capsys):
    inputs = Inputs((2,), (0.0,), (1.0,), (1.7e9,), (2.0,), ("at", "noise"))
    (tmp_path / "new.csv").write_text("at,noise\n1.25,0\n")
    result = write_result(tmp_path, inputs, 1, loss="mse")
    assert run(capsys, "predict", result, str(tmp_path / "new.csv"), "--csv")[1] == "row,answer\n1,1700000002.5\n"


@pytest.mark.parametrize(("name", "cell"), [("-1", "-1"), ("-0.5", "-0.5"), ("+", "+"), ("-1+A1", "'-1+A1")])
def test_csv_keeps_a_class_that_is_a_signed_number(tmp_path, capsys, name, cell):
    inputs = Inputs((2,), (0.0,), (1.0,), features=("at", "noise"), classes=(name, "1"))
    (tmp_path / "new.csv").write_text("at,noise\n-3,0\n")
    _, printed, _ = run(capsys, "predict", write_result(tmp_path, inputs), str(tmp_path / "new.csv"), "--csv")
    assert printed.splitlines()[1].split(",")[1] == cell


def test_answers_come_before_a_late_row_is_read(tmp_path, capsys, table, shorten_batches):
    shorten_batches()
    table.write_text(table.read_text() + "hot,north,cold\n")
    result = write_result(tmp_path, WITH_WORDS)
    code, printed, error = run(capsys, "predict", result, str(table), "--csv")
    assert code == 2 and printed.count("\n") > ROWS // 2 and f"line {ROWS + 2}, column at" in error
    assert json.loads(run(capsys, "predict", result, str(table), "--json")[1])["status"] == "error"


def test_a_row_of_totals_is_refused_in_batches_too(tmp_path, capsys, table, shorten_batches):
    table.write_text(table.read_text() + f"{ROWS / 2},,\n")
    command = ("predict", write_result(tmp_path, WITH_WORDS), str(table))
    code, _, error = whole = run(capsys, *command)
    assert code == 2 and f"line {ROWS + 2}: the row holds the totals" in error
    shorten_batches()
    assert run(capsys, *command) == whole


def test_python_gets_the_answers_of_the_command_and_hears_of_the_progress(tmp_path, capsys, table, shorten_batches):
    shorten_batches()
    result, reports = write_result(tmp_path, WITH_WORDS), []
    expected = predict(capsys, result, table)
    with listening(reports.append):
        answers = foglearn.predict(result, table)
        assert list(answers) == expected["answers"]
    assert answers.report()["accuracy"] == expected["accuracy"]
    done = [report.done / report.total for report in reports if report]
    assert len(done) > 10 and done == sorted(done) and done[-1] == pytest.approx(1, abs=0.01)


@pytest.mark.thorough
def test_a_built_in_model_runs_without_torch_although_that_is_installed(tmp_path, table):
    code = "import sys, foglearn; foglearn.predict(*sys.argv[1:]).report(); sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code, write_result(tmp_path, WITH_WORDS), table], check=True, timeout=120)
