"""Unusual but valid tables keep all their rows and values, while units, rules and totals are not taken for data."""

from __future__ import annotations

from pathlib import Path

import pytest

from fog_common.wire.data.inputs import InputColumn
from fog_learning.data import DataError, Dataset, LoadOptions
from fog_learning.data.requests.prediction_inputs import load_prediction_inputs
from fog_learning.data.tables.dataset import load_table_dataset, read_table_by_position
from fog_learning.job.table_format import TableFormat
from foglearn.answers.files import parse_table_format

ROWS = [f"{100.5 + row},{'ab'[row % 2]}" for row in range(20)]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "data.csv"


def read(file: Path, *lines: str, columns: LoadOptions = LoadOptions(), end: str = "\n") -> Dataset:
    file.write_text("\n".join(lines) + end)
    dataset = load_table_dataset("pump", file, columns)
    assert dataset is not None
    return dataset


def values(dataset: Dataset) -> list[float]:
    return sorted([*dataset.train_x[:, 0].tolist(), *dataset.test_x[:, 0].tolist()])


@pytest.mark.parametrize("name", ["NA", "NAT", "unavailable", "?"])
def test_not_missing_keeps_a_class_that_looks_like_a_missing_value(file: Path, name: str):
    lines = ("heat,label", *(row.replace("a", name) for row in ROWS))
    with pytest.raises(DataError, match=r"line 2: .* add it to data\.format\.not_missing"):
        read(file, *lines)
    assert "data.format.not_missing" in " ".join(read(file, *lines, columns=LoadOptions(missing="drop")).notes)
    columns = LoadOptions(format=parse_table_format([f"not_missing=null,{name}"]))
    assert read(file, *lines, columns=columns).class_names == tuple(sorted([name, "b"]))
    assert read_table_by_position(file)[2][:2] == (name, "b")


def test_a_word_that_the_model_knows_is_not_missing(file: Path):
    file.write_text("region\nNA\nEU\n")
    inputs = load_prediction_inputs(
        file, LoadOptions(features=("region",)), (2,), [InputColumn("region", "word", ("EU", "NA"))]
    )
    assert (inputs.raw_columns[0].words, inputs.notes) == (("NA", "EU"), ())


def test_an_empty_label_stays_missing(file: Path):
    with pytest.raises(DataError, match="line 3: the label is empty"):
        read(file, "heat,label", "1,a", "2,", columns=LoadOptions(format=TableFormat(not_missing=("",))))


def test_a_row_that_begins_with_a_hash_among_numbers_is_no_comment(file: Path):
    rows = [f"{row},{each}" for row, each in enumerate(ROWS)]
    dataset = read(
        file, "lot,heat,label", *rows, "#21,7,a", "# 22,8,a", "#see,the,log", columns=LoadOptions(ignore=("lot",))
    )
    assert values(dataset)[:2] == [7, 100.5]
    with pytest.raises(DataError, match="line 22, column lot: '####' is not a number"):
        read(file, "lot,heat,label", *rows, "####,7,a")


def test_an_error_of_a_spreadsheet_in_another_language_is_no_class(file: Path):
    with pytest.raises(DataError, match="line 22: the label is empty or marked as missing"):
        read(file, "heat,label", *ROWS, "7,#WERT!")


def test_a_comma_in_a_column_that_is_not_read_as_numbers_changes_no_value(file: Path):
    lines = ("heat,valves,label", *(f'{row}.125,"1,2",a' for row in range(1, 9)))
    assert values(read(file, *lines, columns=LoadOptions(ignore=("valves",))))[0] == 1.125
    assert (
        values(read(file, *lines, columns=LoadOptions(label="valves", ignore=("label",)), end="\n9.125,x,a\n"))[0]
        == 1.125
    )
    assert values(read(file, *lines))[0] == 1125


def test_a_final_zero_without_a_newline_is_not_taken_for_truncation(file: Path):
    assert values(read(file, "label,heat", *(f"a,{100 + row}" for row in range(12)), "a,0", end=""))[0] == 0


def test_totals_of_rounded_numbers_are_refused(file: Path):
    with pytest.raises(DataError, match="line 22: the row holds the totals"):
        read(file, "heat,label", *ROWS, "2200.2,Total")


@pytest.mark.parametrize(
    "head",
    [("heat,flow,label", "Deg C,l/s,", ",Avg,Smp"), ("heat,flow,label", "---,---:,-----"), ("# heat flow label",)],
    ids=["TOA5", "rule", "savetxt"],
)
def test_headers_of_loggers_markdown_and_savetxt_are_read(file: Path, head: tuple[str, ...]):
    rows = [f"{row},{each}" for row, each in enumerate(ROWS)]
    dataset = read(file, *head, *(row if "," in head[0] else row.replace(",", " ") for row in rows))
    assert (dataset.features, dataset.class_names, len(values(dataset))) == (("flow", "heat"), ("a", "b"), 20)


@pytest.mark.parametrize("first", ["1,2", "1,2,3,4"])
def test_a_first_row_of_another_length_is_no_title(file: Path, first: str):
    file.write_text(f"{first}\n1,2,3\n4,5,6\n")
    with pytest.raises(DataError, match=r"line 1: \d fields, the table has 3"):
        load_prediction_inputs(file, LoadOptions(features=("a", "b", "c")), (3,))


def test_a_first_row_of_numeric_names_and_y_is_a_header_above_y_n_labels(file: Path):
    dataset = read(file, "400,y", *(row.replace("a", "y").replace("b", "n") for row in ROWS))
    assert (dataset.features, dataset.class_names, len(values(dataset))) == (("400",), ("n", "y"), 20)
    assert "taken as the header" in " ".join(dataset.notes)
    with pytest.raises(DataError, match="has no header"):
        read(file, *ROWS)
