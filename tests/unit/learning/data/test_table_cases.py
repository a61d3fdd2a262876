"""One table as different programs save it: either every row is read, or the problem is named."""

from __future__ import annotations

import gzip
import json
import re
import zipfile
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fog_learning.data import DataError, Dataset, LoadOptions
from fog_learning.data.contents import describe_dataset
from fog_learning.data.loading import load_dataset
from fog_learning.data.requests.prediction_inputs import load_prediction_inputs

NAMES = ("temperature", "pressure", "speed", "label")
CLASSES = ("idle", "running", "worn bearing")
ROWS = [
    (17.25 + 16 * (row % 3) + row / 8, 1034.5 + 190 * (row % 3) + row, 1296 + 230 * (row % 3) + row, CLASSES[row % 3])
    for row in range(60)
]
LINES = [",".join(map(str, row)) for row in (NAMES, *ROWS)]


def text(lines: list[str]) -> str:
    return "\n".join(lines) + "\n"


PUMP = text(LINES)


def saved(folder: Path, files: dict[str, str | bytes]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder


def read(folder: Path, files: dict[str, str | bytes], columns: LoadOptions = LoadOptions()) -> Dataset:
    return load_dataset("pump", {"pump": str(saved(folder, files))}, {}, columns)


def rows_of(dataset: Dataset) -> list[tuple[object, ...]]:
    x, y = np.concatenate([dataset.train_x, dataset.test_x]).tolist(), np.concatenate([dataset.train_y, dataset.test_y])
    return sorted(
        (temperature, pressure, speed, dataset.class_names[at])
        for (pressure, speed, temperature), at in zip(x, y, strict=True)
    )


def notes_or_error(folder: Path, content: str | bytes) -> str:
    """The notes on a table, or why it is refused."""
    try:
        return "\n".join(read(folder, {"data.csv": content}).notes)
    except DataError as error:
        return str(error)


def part(first: int, end: int) -> str:
    return text([LINES[0], *LINES[1 + first : 1 + end]])


# -- dialects ------------------------------------------------------------------------------

INFLUX = [
    "#group,false,false,false,false,false,false",
    "#datatype,string,long,double,double,long,string",
    "#default,_result,,,,,",
]
DIALECTS: dict[str, str | bytes] = {
    "semicolons and decimal commas": PUMP.replace(",", ";").replace(".", ","),
    "Windows-1252": PUMP.replace("temperature", "temperature °C").encode("cp1252"),
    "UTF-16": PUMP.encode("utf-16"),
    "tabs": PUMP.replace(",", "\t"),
    "title": "Pump 3, hall 2\nExported on Monday\n\n" + PUMP,
    "sep line": "sep=;\n" + PUMP.replace(",", ";"),
    "InfluxDB": text([*INFLUX, ",result,table," + LINES[0], *(",,0," + line for line in LINES[1:])]),
    "empty rows": text([*LINES[:9], ",,,", "", *LINES[9:], ",,,"]),
    "NUL tail": PUMP + "\0" * 300,
    "repeated header": part(0, 30) + part(30, 60),
    "trailing comma": text([LINES[0], *(line + "," for line in LINES[1:])]),
    "space before quote": text([LINES[0], *('{}, {}, {}, "{}"'.format(*row) for row in ROWS)]),
}


@pytest.mark.parametrize("name", DIALECTS)
def test_each_dialect_gives_the_same_rows(tmp_path: Path, name: str):
    columns = LoadOptions(ignore=("result", "table") if name == "InfluxDB" else ())
    assert rows_of(read(tmp_path, {"data.csv": DIALECTS[name]}, columns)) == sorted(ROWS)


def test_true_and_false_are_1_and_0(tmp_path: Path):
    dataset = read(tmp_path, {"data.csv": "on,label\n" + "True,b\nFalse,a\n" * 10})
    assert dataset.train_x[:, 0].tolist() == dataset.train_y.tolist()


def test_a_quote_that_is_never_closed_is_refused_with_its_line(tmp_path: Path):
    lines = [
        LINES[0] + ",note",
        *(line + (',"5 inch pipe' if number == 11 else ",fine") for number, line in enumerate(LINES[1:], 2)),
    ]
    with pytest.raises(DataError, match=r"line 11\b.*quot"):
        read(tmp_path, {"data.csv": text(lines)}, LoadOptions(ignore=("note",)))


@pytest.mark.parametrize(
    "content",
    [PUMP[:-7], text(["{3},{0},{1},{2}".format(*row) for row in (NAMES, *ROWS)])[:-3]],
    ids=["label", "number"],
)
def test_a_last_line_that_is_cut_is_named(tmp_path: Path, content: str):
    assert "line 61" in notes_or_error(tmp_path, content)


def write_sheet(file: Path) -> None:
    def cell(value: object) -> str:
        return f'<c t="inlineStr"><is><t>{value}</t></is></c>' if isinstance(value, str) else f"<c><v>{value}</v></c>"

    rows = "".join(f"<row>{''.join(map(cell, row))}</row>" for row in (NAMES, *ROWS))
    kinds = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    relation = '<Relationships><Relationship Id="a" Type="' + kinds + '/{}" Target="{}"/></Relationships>'
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("_rels/.rels", relation.format("officeDocument", "xl/workbook.xml"))
        archive.writestr(
            "xl/workbook.xml",
            f'<workbook xmlns:r="{kinds}"><sheets><sheet name="pump" sheetId="1" r:id="a"/></sheets></workbook>',
        )
        archive.writestr("xl/_rels/workbook.xml.rels", relation.format("worksheet", "worksheets/sheet1.xml"))
        archive.writestr("xl/worksheets/sheet1.xml", f"<worksheet><sheetData>{rows}</sheetData></worksheet>")


@pytest.mark.parametrize("suffix", ["parquet", "jsonl", "xlsx"])
def test_parquet_jsonl_and_xlsx_load_as_data_sets_and_as_prediction_inputs(tmp_path: Path, suffix: str):
    import pyarrow.parquet

    file, records = tmp_path / f"data.{suffix}", [dict(zip(NAMES, row, strict=True)) for row in ROWS]
    if suffix == "parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), file)
    elif suffix == "jsonl":
        file.write_text(text([*map(json.dumps, records)]))
    else:
        write_sheet(file)
    assert rows_of(read(tmp_path, {"README.txt": "The pump, in hall 2\n", f"~$data.{suffix}": "lock"})) == sorted(ROWS)
    inputs = load_prediction_inputs(file, LoadOptions(features=NAMES[:3]), (3,))
    assert [(*x, label) for x, label in zip(inputs.x.tolist(), inputs.labels, strict=True)] == ROWS


# -- labels --------------------------------------------------------------------------------


@pytest.mark.parametrize("mark", ["#N/A", "NA", "null", "?", "\\N", "unavailable"])
def test_a_mark_for_a_missing_value_is_no_class(tmp_path: Path, mark: str):
    with pytest.raises(DataError, match="line 6: the label is empty or marked as missing"):
        read(tmp_path, {"data.csv": text([*LINES[:5], f"1,2,3,{mark}", *LINES[6:]])})


@pytest.mark.parametrize(
    ("written", "classes"),
    [
        ({"Worn": "worn", "worn": "worn", "WORN": "worn", "\uff57orn": "worn", "good": "good"}, ("good", "worn")),
        ({"ok": "OK", "OK": "OK", "not_ok": "Not OK", "Not OK": "Not OK"}, ("Not OK", "OK")),
        *(({name: name for name in names}, names) for names in (("B", "b"), ("CO", "Co"), ("AaBb", "aabb"))),
        ({"año": "año", "ano": "ano"}, ("ano", "año")),
    ],
)
def test_spellings_of_a_word_are_one_class_under_the_commonest_and_codes_are_not(tmp_path: Path, written, classes):
    labels = [*written, *written.values()] * 10
    dataset = read(
        tmp_path, {"data.csv": "row,label\n" + "".join(f"{row},{name}\n" for row, name in enumerate(labels))}
    )
    assert dataset.class_names == classes and dataset.classes == len(classes)
    for x, y in ((dataset.train_x, dataset.train_y), (dataset.test_x, dataset.test_y)):
        assert [classes[number] for number in y] == [written[labels[int(row)]] for row in x[:, 0]]


def test_labels_that_are_read_alike_are_named(tmp_path: Path):
    assert "read alike (Idle as idle)" in notes_or_error(tmp_path, PUMP.replace("idle", "Idle", 5))
    assert "read alike (idle. as idle)" in notes_or_error(tmp_path, PUMP.replace("idle", "idle.", 1))
    assert not notes_or_error(tmp_path, PUMP)


def test_classes_that_only_the_test_part_has_are_named(tmp_path: Path):
    dataset = read(tmp_path, {"train.csv": part(0, 40), "test.csv": part(40, 60).replace("idle", "idel")})
    assert "only the test part has the classes idel, which are never trained" in dataset.notes[0]


# -- folders -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("names", "tested"),
    [
        ("2026-03-01 2026-03-02 2026-03-03", 12),
        ("day-1 day-2 latest", 12),
        ("test-rig-1 test-rig-2 test-rig-3", 12),
        ("2026-03-01 2026-03-02 test", 20),
        ("days/1 days/2 test", 20),
        ("train/1 train/2 test/1", 20),
        ("train_1_latest train_2_latest test_latest", 20),
        ("testRigTrain1 testRigTrain2 testRigTest", 20),
    ],
)
def test_a_folder_of_files_is_one_table_with_the_test_part_that_it_names(tmp_path: Path, names: str, tested: int):
    dataset = read(tmp_path, {f"{name}.csv": part(20 * at, 20 * at + 20) for at, name in enumerate(names.split())})
    assert (rows_of(dataset), len(dataset.test_y)) == (sorted(ROWS), tested)
    assert "files are read as one table" in dataset.notes[0]


@pytest.mark.parametrize(("train", "test"), [("train_latest", "test_latest"), ("mytrain", "mytest")])
def test_two_files_are_the_training_and_the_test_part(tmp_path: Path, train: str, test: str):
    dataset = read(tmp_path, {f"{train}.csv": part(0, 40), f"{test}.csv": part(40, 60)})
    assert (len(dataset.train_y), len(dataset.test_y)) == (40, 20)


@pytest.mark.parametrize("other", ["latest", "valve"])
def test_a_file_of_neither_part_beside_a_training_file_is_refused(tmp_path: Path, other: str):
    with pytest.raises(DataError, match=rf"holds {other}\.csv beside train\.csv; put `train` or `test` into the name"):
        read(tmp_path, {"train.csv": PUMP, f"{other}.csv": PUMP})


def test_a_copy_in_another_format_is_not_read_again(tmp_path: Path):
    write_sheet(tmp_path / "data.xlsx")
    dataset = read(tmp_path, {"data.csv": PUMP})
    assert rows_of(dataset) == sorted(ROWS) and "only the .csv files are read, not data.xlsx" in dataset.notes[0]


def test_a_gzipped_file_is_read_unless_its_plain_copy_exists(tmp_path: Path):
    files = {
        "1.csv.gz": gzip.compress(part(0, 30).encode()),
        "2.csv": part(30, 60),
        "2.csv.gz": gzip.compress(part(30, 60).encode()),
    }
    assert rows_of(read(tmp_path, files)) == sorted(ROWS)
    assert len(load_prediction_inputs(tmp_path / "1.csv.gz", LoadOptions(features=NAMES[:3]), (3,)).x) == 30


def draw(folder: Path, *classes: str) -> None:
    for name in classes:
        (folder / name).mkdir(parents=True)
        for number in range(5):
            Image.new("L", (2, 2), number).save(folder / name / f"{number}.png")


@pytest.mark.parametrize(
    "beside",
    [
        {"metadata.csv": "n,label\n1,a\n"},
        {"README.txt": "Two kinds\n"},
        {"train.csv": "file,label\na/0.png,a\n"},
        {"sizes.csv": "w,h\n2,2\n"},
    ],
)
def test_a_table_about_images_or_arrays_is_not_the_data_set(tmp_path: Path, beside: dict[str, str | bytes]):
    draw(tmp_path / "images", "a", "b")
    assert read(tmp_path / "images", beside).input_shape == (1, 2, 2)
    np.savez(saved(tmp_path / "arrays", beside) / "data.npz", x=np.eye(10), y=np.arange(10) % 2)
    assert read(tmp_path / "arrays", {}).input_shape == (10,)


def test_plots_beside_a_table_are_not_the_data_set(tmp_path: Path):
    draw(tmp_path, "plots", "photos")
    assert rows_of(read(tmp_path, {"data.csv": PUMP})) == sorted(ROWS)


# -- check ---------------------------------------------------------------------------------


@pytest.mark.parametrize("label", ["label", "state"])
def test_check_names_the_kinds_of_columns_and_what_was_inferred(tmp_path: Path, label: str):
    lines = [
        f"date;site;flow;{label}",
        *(f"2026-03-{day:02};{'north' if day % 2 else 'south'};{day},5;{CLASSES[day % 3]}" for day in range(1, 31)),
    ]
    found = describe_dataset("pump", str(saved(tmp_path, {"data.csv": text(lines)})))
    assert found.open or not found.problem
    assert re.search(r"date \(times?\), site \(words?\)", found.text) and "the decimal mark is a comma" in found.text
