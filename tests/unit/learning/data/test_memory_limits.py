"""Small files that become large in memory are refused with their cause, and ordinary ones are read."""

import gzip
import json
import zipfile
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from fog_common.disclosure import problem_of
from fog_common.wire.data.inputs import InputColumn
from fog_learning.data import arrays
from fog_learning.data.errors import DataError
from fog_learning.data.loading import load_dataset
from fog_learning.data.tables.encoding import encode_raw_rows
from fog_learning.data.tables.reader import delimited, open_table, records, source

FREE_BYTES = 10_000_000
NO_MEMORY = r"needs .* of memory.* free; .* memory_mb"


@pytest.fixture(autouse=True)
def little_memory(monkeypatch):
    monkeypatch.setattr(arrays, "memory_bytes", lambda: FREE_BYTES)


@pytest.fixture
def no_parsing(monkeypatch):
    """Fail the test if rows are parsed, since the refusal must come before that."""
    for reader in (delimited.DelimitedSource, records.JsonLinesSource, records.ParquetSource):
        monkeypatch.delattr(reader, "batches")


def read(*files: Path, positions=None):
    table = open_table(files)
    return table.read(dict.fromkeys(positions or range(len(table.names))))


def write(file: Path, text: str, encoding: str = "utf-8") -> Path:
    content = text.encode(encoding)
    file.write_bytes(gzip.compress(content, 1) if file.suffix == ".gz" else content)
    return file


def write_workbook(file: Path, rows: str, text: str) -> Path:
    """Write a workbook whose shared strings are `a`, `b` and `text`, with the first two as its header."""
    main = 'xmlns="http://schemas.openxmlformats.org/spreadsheetml/2006/main"'
    kinds = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    header = '<row r="1"><c r="A1" t="s"><v>0</v></c><c r="B1" t="s"><v>1</v></c></row>'
    with zipfile.ZipFile(file, "w") as archive:
        for name, kind, target in (
            ("_rels/.rels", "officeDocument", "xl/workbook.xml"),
            ("xl/_rels/workbook.xml.rels", "worksheet", "worksheets/sheet1.xml"),
        ):
            relation = f'<Relationship Id="r1" Type="{kinds}/{kind}" Target="{target}"/>'
            archive.writestr(name, f"<Relationships>{relation}</Relationships>")
        sheets = '<sheets><sheet name="S" sheetId="1" r:id="r1"/></sheets>'
        archive.writestr("xl/workbook.xml", f'<workbook {main} xmlns:r="{kinds}">{sheets}</workbook>')
        strings = "".join(f"<si><t>{string}</t></si>" for string in ("a", "b", text))
        archive.writestr("xl/sharedStrings.xml", f"<sst {main}>{strings}</sst>")
        sheet = f"<worksheet {main}><sheetData>{header}{rows}</sheetData></worksheet>"
        archive.writestr("xl/worksheets/sheet1.xml", sheet)
    return file


@pytest.mark.parametrize(
    ("name", "header", "row", "rows"),
    [
        ("t.csv", "a,b\n", "1,2\n", 200_000),
        ("t.csv", "a,b\r", "1,2\r", 200_000),
        ("t.csv.gz", "a,b\n", "1,2\n", 200_000),
        ("t.csv.gz", "a,b\n", "x" * 4000 + ",2\n", 3000),
        ("t.jsonl.gz", "", '{"a": 1, "b": 2, "c": 3, "d": 4}\n', 110_000),
    ],
    ids=["csv", "carriage returns", "gzip", "long texts", "json lines"],
)
def test_a_text_file_that_does_not_fit_is_refused_before_it_is_parsed(tmp_path, no_parsing, name, header, row, rows):
    with pytest.raises(DataError, match=NO_MEMORY) as raised:
        read(write(tmp_path / name, header + row * rows))
    assert str(tmp_path) not in problem_of(raised.value).public


def test_files_that_fit_one_by_one_are_counted_together(tmp_path):
    files = [write(tmp_path / f"{index}.csv.gz", "a,b\n" + "1,2\n" * 50_000) for index in range(3)]
    assert read(*files[:2]).rows == 100_000
    with pytest.raises(DataError, match="with 2 more files " + NO_MEMORY):
        read(*files)


def test_columns_that_are_left_out_and_empty_lines_do_not_count(tmp_path):
    assert read(write(tmp_path / "t.csv", "a,b\n" + ("x" * 4000 + ",2\n") * 3000), positions=[1]).rows == 3000
    header = ",".join(f"c{index}" for index in range(100))
    assert read(write(tmp_path / "t.csv", header + ("\n1" + ",2" * 99) * 10 + "\n" * 50_000)).rows == 10


def test_text_that_only_shows_while_parsing_is_counted_then(tmp_path):
    file = write(tmp_path / "t.csv", "a,b,c\n" + ("x" * 4000 + ",2,unused\n") * 3000)
    with pytest.raises(DataError, match=NO_MEMORY):
        read(file, positions=[0, 1])


def test_distinct_words_count_and_repeated_ones_do_not(tmp_path):
    def rows(distinct):
        return write(tmp_path / "t.csv", "a,b\n" + "".join(f"part {row % distinct},1\n" for row in range(60_000)))

    assert len(read(rows(5)).columns[0].words) == 5
    with pytest.raises(DataError, match="column a, " + NO_MEMORY):
        read(rows(60_000))


def test_the_unpacked_size_of_utf_16_counts_in_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr(source, "MAX_TABLE_BYTES", 1000)
    with pytest.raises(DataError, match="more than 1,000 bytes when it is unpacked"):
        read(write(tmp_path / "t.csv.gz", "a,b\n" + "1,2\n" * 200, "utf-16"))


def test_too_many_rows_are_refused_whatever_the_memory(tmp_path, monkeypatch, no_parsing):
    monkeypatch.setattr(source, "MAX_ROWS", 100)
    with pytest.raises(DataError, match="more than 100 rows"):
        read(write(tmp_path / "t.csv", "a,b\n" + "1,2\n" * 200))


def test_a_wide_table_keeps_its_marks_of_missing_values(tmp_path):
    header = ",".join(f"c{index}" for index in range(600))
    table = read(write(tmp_path / "t.csv", header + ("\n1" + ",2" * 599) * 9 + "\nNA" + ",2" * 599 + "\n"))
    assert table.columns[0].missing.tolist() == [False] * 9 + [True]


def test_json_lines_that_share_few_keys_are_refused(tmp_path, monkeypatch, no_parsing):
    monkeypatch.setattr(source, "MAX_SPARSE_VALUES", 10_000)
    file = write(tmp_path / "t.jsonl", "".join(json.dumps({f"k{row}": 1}) + "\n" for row in range(500)))
    with pytest.raises(DataError, match="nearly all of them missing"):
        read(file)


def test_a_long_json_key_is_not_repeated_for_each_item_of_its_list(tmp_path):
    with pytest.raises(DataError, match="line 1: the keys above a value have more than 500 characters"):
        read(write(tmp_path / "t.jsonl", json.dumps({"k" * 1000: [0] * 1000})))


def test_parquet_rows_are_counted_from_the_metadata(tmp_path, no_parsing):
    parquet.write_table(pa.table({"a": np.zeros(200_000, "int8")}), file := tmp_path / "t.parquet")
    with pytest.raises(DataError, match=NO_MEMORY):
        read(file)


@pytest.mark.parametrize(
    "options",
    [{}, {"use_dictionary": False}, {"use_dictionary": False, "column_encoding": {"a": "DELTA_BYTE_ARRAY"}}],
    ids=["dictionary", "plain", "delta"],
)
def test_repeated_parquet_text_counts_in_every_row(tmp_path, options):
    file = tmp_path / "t.parquet"
    parquet.write_table(pa.table({"a": ["x" * 4000] * 3000, "b": np.arange(3000)}), file, **options)
    with pytest.raises(DataError, match=NO_MEMORY):
        read(file)
    assert read(file, positions=[1]).rows == 3000


def test_the_limit_on_repeated_text_spares_short_words(tmp_path, monkeypatch):
    monkeypatch.setattr(source, "MAX_REPEATED_TEXT_BYTES", 1000)
    parquet.write_table(pa.table({"a": ["idle", None] * 1000}), file := tmp_path / "t.parquet")
    assert read(file).columns[0].words == ("idle",)
    parquet.write_table(pa.table({"a": ["x" * 1000] * 1000}), file)
    with pytest.raises(DataError, match="more than 1,000 bytes of repeated text"):
        read(file)


@pytest.mark.parametrize(
    "row",
    ['<row r="{0}"><c r="A{0}" t="s"><v>2</v></c><c r="B{0}"><v>1</v></c></row>', "<row><c t='s'><v>2</v></c></row>"],
)
def test_a_shared_string_of_a_workbook_counts_in_every_cell(tmp_path, row):
    rows = "".join(row.format(number) for number in range(2, 1002))
    assert read(write_workbook(tmp_path / "t.xlsx", rows, "idle")).rows == 1000
    with pytest.raises(DataError, match=NO_MEMORY):
        open_table([write_workbook(tmp_path / "t.xlsx", rows, "x" * 10_000)])


def test_a_sheet_counts_as_a_rectangle_even_if_its_cells_name_no_place(tmp_path):
    rows = '<row r="100000">' + "<c><v>1</v></c>" * 1000 + "</row>"
    with pytest.raises(DataError, match="more than 20,000,000 cells"):
        open_table([write_workbook(tmp_path / "t.xlsx", rows, "")])


def test_one_hot_encoding_counts_a_value_for_each_word():
    columns = [InputColumn("part", "word", tuple(map(str, range(1000))))]
    encoded = encode_raw_rows(columns, columns, np.arange(2000.0)[:, None] % 1000, "float32")
    assert encoded.argmax(1).tolist() == [*range(1000)] * 2
    with pytest.raises(DataError, match=r"3,000 rows and 1,000 inputs .* leave columns with many words out"):
        encode_raw_rows(columns, columns, np.zeros((3000, 1)), "float32")


def test_an_npz_array_counts_with_the_type_that_it_is_converted_to(tmp_path):
    file = tmp_path / "t.npz"
    np.savez_compressed(file, x=np.zeros((2000, 1000), "int16"), y=np.arange(2000) % 2)
    assert len(load_dataset("t", {"t": str(file)}, {}).train_y) == 1600
    np.savez_compressed(file, x=np.zeros((2000, 1000), "float16"), y=np.arange(2000) % 2)
    with pytest.raises(DataError, match="array x " + NO_MEMORY):
        load_dataset("t", {"t": str(file)}, {})
