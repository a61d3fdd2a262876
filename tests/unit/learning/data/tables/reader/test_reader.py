"""The reader of tables: what it makes of each way to write a file, and what it refuses."""

from __future__ import annotations

import csv
import gzip
import io
import random
import sys
import zipfile
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from fog_learning.data.base import AmbiguousDataError, DataError
from fog_learning.data.tables.reader import Column, Table, delimited, open_table, parts, records, source
from fog_learning.job.table_format import TableFormat

HEADER = "heat,speed,label\n"
ROWS = "".join(f"{17.25 + row},{1200 + 7 * row},{('idle', 'worn bearing')[row % 2]}\n" for row in range(12))
CLEAN = {
    "heat": [17.25 + row for row in range(12)],
    "speed": [1200 + 7 * row for row in range(12)],
    "label": ["idle", "worn bearing"] * 6,
}
NOON = datetime(2026, 3, 14, 12, 30, 5, tzinfo=UTC)


def plain(column: Column) -> list[Any]:
    values = [column.words[code] for code in column.values.clip(0)] if column.words else column.values.tolist()
    return [None if missing else value for value, missing in zip(values, column.missing, strict=True)]


def read_files(
    *files: Path, kind: Any = None, expected: tuple[str, ...] = (), **format: Any
) -> tuple[dict[Any, list[Any]], Table]:
    opened = open_table(files, TableFormat(**format), expected)
    table = opened.read(dict.fromkeys(range(len(opened.names)), kind))
    return {opened.names[at] or at: plain(column) for at, column in table.columns.items()}, table


@pytest.fixture
def read(tmp_path: Path) -> Any:
    def read(content: str | bytes, name: str = "t.csv", **options: Any) -> Any:
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return read_files(tmp_path / name, **options)

    return read


def column(*texts: str, separator: str = ",") -> str:
    return f"n{separator}v\n" + "".join(f'{row}{separator}"{text}"\n' for row, text in enumerate(texts))


# -- layout --------------------------------------------------------------------------------

LAYOUTS = {
    "plain": (HEADER + ROWS, ""),
    "no last line end": ((HEADER + ROWS).rstrip(), ""),
    "sep line": ("sep=:\n" + (HEADER + ROWS).replace(",", ":"), ""),
    "spaces": ((HEADER + ROWS).replace("worn bearing", '"worn bearing"').replace(",", "   "), "separated by spaces"),
    "decimal commas": ((HEADER + ROWS).replace(",", ";").replace(".", ","), "the decimal mark is a comma"),
    "title": ("Pump 7, hall 2\nExported,2026-03-01,\n,,\n" + HEADER + ROWS, "begins in line 4"),
    "influx": ("#group,false,false\n#datatype,double,long\n#default,,\n" + HEADER + ROWS, "begins in line 4"),
    "units": (HEADER + "°C,1/min,\n" + ROWS, "line 2 is taken as the units"),
    "no units": (HEADER + "-,-,\n" + ROWS, "line 2 is taken as the units"),
    "comments": (HEADER + '# a 5" pipe, new\n' + ROWS + "# end, of, file\n", "2 comments are left out"),
    "empty rows": (HEADER + "\n" + ROWS + ',,\n"","",""\n', "2 empty rows are left out"),
    "repeated header": (HEADER + ROWS.replace("19.25", "\ufeff" + HEADER + "19.25"), "1 repeated header is left out"),
    "trailing commas": (HEADER + ROWS.replace("\n", ",\n"), ""),
    "trailing commas everywhere": ((HEADER + ROWS).replace("\n", ",\n"), ""),
    "nul tail": (HEADER + ROWS + "\0" * 5000, "NUL bytes"),
    "space before quote": (HEADER + ROWS.replace(",idle", ', "idle"'), ""),
    "code fence": (f"```csv\n{HEADER}{ROWS}```\n", "1 comment is left out"),
    "utf-16 without a mark": ((HEADER + ROWS).encode("utf-16-be"), "UTF-16"),
    "gzip": (gzip.compress((HEADER + ROWS).encode()), ""),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_file_layout_gives_the_same_values_and_the_expected_note(read: Any, layout: str):
    content, note = LAYOUTS[layout]
    values, table = read(content)
    assert values == CLEAN
    assert note in " ".join(table.notes) and bool(table.notes) == bool(note)


@pytest.mark.parametrize(
    ("content", "options", "values"),
    [
        ("1.5,2,idle\n", {}, {0: [1.5], 1: [2], 2: ["idle"]}),
        ("1.5,2,y\n2.5,3,n\n3.5,4,y\n", {}, {0: [1.5, 2.5, 3.5], 1: [2, 3, 4], 2: ["y", "n", "y"]}),
        ("1,5;2,5\n3,5;4,5\n", {}, {0: [1.5, 3.5], 1: [2.5, 4.5]}),
        ("heat\n1,5\n2,5\n", {}, {"heat": [1.5, 2.5]}),
        ("heat\n1.5\n2.5\n", {}, {"heat": [1.5, 2.5]}),
        ("my room\nroom 1\nroom 2\n", {"expected": ("my room",)}, {"my room": ["room 1", "room 2"]}),
        ("0,1\n1.5,2\n", {}, {"0": [1.5], "1": [2]}),
        ("0,1\n1.5,2\n", {"header": False}, {0: [0, 1.5], 1: [1, 2]}),
        ("4,5\n1.5,2\n", {"header": True}, {"4": [1.5], "5": [2]}),
        ("400,410,label\n1,2,oak\n", {}, {"400": [1], "410": [2], "label": ["oak"]}),
        ("400,410,tree\n1,2,oak\n", {"expected": ("tree",)}, {"400": [1], "410": [2], "tree": ["oak"]}),
        ("# a,b\n1,2\n", {"expected": ("a", "b")}, {"a": [1], "b": [2]}),
        ("9,9\n8,8\na,b\n1,2\n", {"skip_rows": 2}, {"a": [1], "b": [2]}),
        ("id,a\n#1,5\n#2,6\n", {}, {"id": ["#1", "#2"], "a": [5, 6]}),
        ("a,b\n#N/A,5\n2,6\n", {}, {"a": [None, 2], "b": [5, 6]}),
        ("colour,size\nred,big\nblue,small\n", {}, {"colour": ["red", "blue"], "size": ["big", "small"]}),
        ('a,b\n1,"two\nlines, with, commas"\n2,x\n', {}, {"a": [1, 2], "b": ["two\nlines, with, commas", "x"]}),
        ('a,b\n#N/A,"x\ny"\n2,z\n', {}, {"a": [None, 2], "b": ["x\ny", "z"]}),
        ("on,label\n5,label\n6,other\n", {}, {"on": [5, 6], "label": ["label", "other"]}),
        ("a,b\n", {}, {"a": [], "b": []}),
    ],
)
def test_the_header_is_distinguished_from_data_rows(
    read: Any, content: str, options: dict[str, Any], values: dict[Any, Any]
):
    assert read(content, **options)[0] == values


@pytest.mark.parametrize(
    ("content", "error"),
    [
        ("", "is empty"),
        (HEADER + ROWS.replace(",idle", ',"idle', 1), r"line 2: a quote \(\"\) is opened and never closed"),
        ('"heat,speed,label\n' + ROWS, "line 1: .*quote.* never closed"),
        (HEADER + ROWS + '1,2,"a\n3,4,b\n5,6,c"\n', "line 14: a quote .* not closed before line 16"),
        (HEADER + ROWS + "1,2\n", "line 14: 2 fields, the header has 3"),
        (HEADER + "1,5,2,idle\n2,5,3,idle\n", "line 2: 4 fields, the header has 3"),
        (HEADER + ROWS + "speed,heat,label\n" + ROWS, "line 14: the header is repeated .* another order"),
        (HEADER + ROWS + "18.5,12\0\0\0" + ROWS, "line 14: NUL bytes"),
        (HEADER + ROWS + "18.5,1200,worn b", "line 14, column label: .* cut off, since 'worn b'"),
        ("speed\n" + "1200\n" * 11 + "17", "line 13, column speed: .* cut off, since 17"),
        (HEADER + ROWS + "\n1O.5,1200,idle\n", "line 15, column heat: '1O.5' is not a number"),
        (HEADER + "x,1200,idle\n" + ROWS, "line 2, column heat: 'x' is not a number"),
        (HEADER + ROWS + f"{sum(CLEAN['heat'])},{sum(CLEAN['speed'])},Total\n", "line 14: the row holds the totals"),
        (column("1.5 bar", "2.5 bar"), "line 2, column v: '1.5 bar' is not a number"),
        (column("1.5", "2.5", "3,5"), "line 4, column v: '3,5' is not a number"),
        (column("2026-03-01", "2026-03-02", "2026-02-30"), "line 4, column v: '2026-02-30' is not a time"),
        (gzip.compress(ROWS.encode())[:-12], "cannot be read"),
        (b"PK\x03\x04rest", "not text but a workbook"),
    ],
    ids=lambda value: value[-24:] if isinstance(value, str) else "bytes",
)
def test_a_broken_file_is_refused_with_its_line(read: Any, content: str | bytes, error: str):
    with pytest.raises(DataError, match=error):
        read(content)


@pytest.mark.parametrize("labels", [("ham", "spam"), (0, 1)])
@pytest.mark.parametrize("row", ["{text},{label}\n", "{label},{text}\n"])
def test_a_multiline_text_is_distinguished_from_rows_between_stray_quotes(read: Any, row: str, labels: tuple[Any, Any]):
    def table(*texts: str) -> str:
        return row.format(text="text", label="label") + "".join(
            row.format(text=text, label=labels[at % 2]) for at, text in enumerate(texts)
        )

    texts = [
        "fine",
        "Hello,\nit leaks",
        "It hums, then\nstops",
        "It hums\nand, later\n\nstops",
        "Hi\nyes, it does",
        "2,000,000 turns\nso far",
    ]
    texts.append("Hello, all\n\nfine")
    assert read(table(*(f'"{text}"' for text in texts)))[0]["text"] == texts
    stray = table("fine", "loud", '"hot', 'a pipe of 5"', "dry")
    with pytest.raises(AmbiguousDataError, match=r"line 4: a quote .* data\.format\.multiline"):
        read(stray)
    assert len(read(stray, multiline=True)[0]["text"]) == 4


def test_a_terminated_last_line_with_an_unusual_value_is_read(read: Any):
    assert read(HEADER + ROWS + "18.5,17,worn b\n")[0]["label"][-1] == "worn b"


# -- values --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("texts", "kind", "values"),
    [
        (["1,234.5", "2,000"], "number", [1234.5, 2000]),
        (["1.234,5", "2.000"], "number", [1234.5, 2000]),
        (["1 234,5", "1'000", "\u22122"], "number", [1234.5, 1000, -2]),
        (["1.234", "2.000"], "number", [1.234, 2]),
        (["1", "#N/A", "NA", "null", "?", "\\N", "unavailable", "NaN", "-", "None", ""], "number", [1, *[None] * 10]),
        (["TRUE", "no", "On", "off", "n/a", "1"], "boolean", [1, 0, 1, 0, None, 1]),
        (["on", "off", "standby"], "word", ["on", "off", "standby"]),
        (["None", " Na ", "NA", "#N/A", "07", "Ko\u0308ln"], "word", ["None", "Na", None, None, "07", "Köln"]),
        (["1.2.10", "1.3.11"], "word", ["1.2.10", "1.3.11"]),
    ],
)
def test_a_column_has_the_kind_of_its_values(read: Any, texts: list[str], kind: str, values: list[Any]):
    found, table = read(column(*texts))
    assert (table.columns[1].kind, found["v"]) == (kind, values)


def test_a_column_is_read_as_the_kind_that_is_asked_for(read: Any):
    assert read(column("07", "7.0", "1e3"), kind="word")[0]["v"] == ["07", "7.0", "1e3"]
    assert read(column("yes", "no"), kind="number")[0]["v"] == [1, 0]
    assert read(column(str(int(NOON.timestamp()) * 1000)), kind="time")[0]["v"] == [NOON.timestamp()]
    with pytest.raises(DataError, match="line 3, column v: '2' is not true or false"):
        read(column("1", "2"), kind="boolean")


@pytest.mark.parametrize(
    "text",
    [
        "2026-03-14T12:30:05Z",
        "2026-03-14 13:30:05+01:00",
        "2026/03/14 12:30:05",
        "2026-03-14 13:30:05 CET",
        "14.03.2026 12:30:05,000",
        "3/14/26 12:30:05 PM",
        "14-Mar-2026 12:30:05",
        "March 14, 2026, 7:30:05 am -0500",
        "Sat, 14 Mar 2026 12:30:05 GMT",
        "Sat Mar 14 12:30:05 2026",
        "20260314T123005Z",
    ],
)
def test_each_spelling_of_a_time_gives_the_same_second(read: Any, text: str):
    assert read(column(text, ""))[0]["v"] == [NOON.timestamp(), None]


@pytest.mark.parametrize(
    ("content", "key", "given", "value"),
    [
        (column("1,234", "2,500"), "decimal", ".", 1234),
        (column("1,234", "2,500"), "decimal", ",", 1.234),
        (column("1.234", "2.500", separator=";"), "decimal", ",", 1234),
        (column("01/02/1970", "02/02/1970"), "day_first", True, 31 * 86400),
        (column("01/02/1970", "02/02/1970"), "day_first", False, 86400),
    ],
)
def test_an_ambiguous_value_is_refused_with_the_key_that_resolves_it(
    read: Any, content: str, key: str, given: Any, value: float
):
    with pytest.raises(AmbiguousDataError, match=rf"line 2, column v: .* set data\.format\.{key}"):
        read(content)
    assert read(content, **{key: given})[0]["v"][0] == value


def test_format_keys_set_the_time_format_encoding_and_separator(read: Any):
    assert read(column("197001020100"), time_format="%Y%m%d%H%M")[0]["v"] == [90_000]
    assert read("a:b\n1:Łódź\n".encode("cp1250"), encoding="windows-1250", separator=":")[0] == {
        "a": [1],
        "b": ["Łódź"],
    }
    with pytest.raises(DataError, match="'klingon' is not known"):
        read(HEADER, encoding="klingon")


def test_numbers_are_those_of_pythons_float(read: Any):
    rng = random.Random(1)
    texts = [
        f"{rng.uniform(-1, 1) * 10 ** rng.randint(-30, 30):.{rng.randint(1, 25)}{rng.choice('efg')}}"
        for _ in range(500)
    ]
    for each in (texts, [*texts, "+1", " 2 ", "1_000", ".5", "5.", "-0", "1E5", "9007199254740993", "\u0663"]):
        values = read("v\n" + "\n".join(each) + "\n")[1].columns[0].values
        assert values.tobytes() == np.array([float(text) for text in each]).tobytes()


def test_late_rows_also_decide_the_column_types_and_the_encoding(read: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(delimited, "BLOCK_CHARS", 4096)
    values, table = read(
        ("a,b,c\n" + "1,07,x\n" * 10_000 + "2,room,x\n" * 11_000 + '"1,234.5",room,Köln\n').encode("cp1252")
    )
    assert (values["a"][-1], values["b"][0], values["c"][-1]) == (1234.5, "07", "Köln")
    assert "Windows-1252" in table.notes[0] and table.locate_row(21_000).endswith("line 21002")


# -- files and formats ---------------------------------------------------------------------


def test_several_files_are_matched_by_the_names_of_their_columns(tmp_path: Path):
    files = [tmp_path / f"{day}.csv" for day in range(4)]
    for file, text in zip(files, ["a,b\n1.5,01/02/2026\n", "", "b;a\n\n13/02/2026;2,5\n", "a,c\n1,2\n"], strict=True):
        file.write_text(text)
    values, table = read_files(*files[:3])
    assert values["a"] == [1.5, 2.5] and values["b"][1] - values["b"][0] == 12 * 86400
    assert table.locate_row(1) == f"{files[2]}, line 3" and table.notes[0] == f"{files[1]} is empty, and is left out"
    with pytest.raises(DataError, match=r"3\.csv has no column 'b', which .*0\.csv has"):
        read_files(*files)


def test_parquet_is_read_by_its_types(tmp_path: Path, read: Any):
    stamps = pa.array([NOON, None], pa.timestamp("ms", "Europe/Berlin"))
    columns = {
        "n": [7, None],
        "f": pa.array([0.1, 2], pa.float32()),
        "b": [True, None],
        "t": stamps,
        "w": pa.array(["x", None]).dictionary_encode(),
    }
    parquet.write_table(pa.table(columns), file := tmp_path / "t.parquet")
    values, table = read_files(file)
    assert values == {
        "n": [7, None],
        "f": [np.float32(0.1), 2],
        "b": [1, None],
        "t": [NOON.timestamp(), None],
        "w": ["x", None],
    }
    assert table.locate_row(1) == f"{file}, row 2" and read_files(file, kind="word")[0]["n"] == ["7", None]
    parquet.write_table(pa.table({"l": [[1], [2]]}), file)
    with pytest.raises(DataError, match="column l: values of type list"):
        read_files(file)
    with pytest.raises(DataError, match="cannot be read as Parquet"):
        read(HEADER, "t.parquet")


def test_json_lines_are_flattened(read: Any):
    values, _ = read('{"a": 1.5, "in": {"on": true}, "v": [1, 2]}\n\n{"w": "x", "a": null, "v": [3, 4]}\n', "t.jsonl")
    assert values == {"a": [1.5, None], "in.on": [1, None], "v.0": [1, 3], "v.1": [2, 4], "w": [None, "x"]}
    with pytest.raises(DataError, match="line 2: not JSON"):
        read('{"a": 1}\n{"a": ', "t.jsonl")


def workbook(**sheets: dict[str, Any]) -> bytes:
    """An xlsx file of sheets that map cells, such as A1, to their values."""
    office, content = "http://schemas.openxmlformats.org/officeDocument/2006/relationships", io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        listed = "".join(f'<sheet name="{name}" sheetId="{at}" r:id="{name}"/>' for at, name in enumerate(sheets, 1))
        links = "".join(
            f'<Relationship Id="{name}" Type="{office}/worksheet" Target="worksheets/{name}.xml"/>' for name in sheets
        )
        book = f'<Relationship Id="book" Type="{office}/officeDocument" Target="xl/workbook.xml"/>'
        archive.writestr("_rels/.rels", f"<Relationships>{book}</Relationships>")
        archive.writestr("xl/workbook.xml", f'<workbook xmlns:r="{office}"><sheets>{listed}</sheets></workbook>')
        archive.writestr("xl/_rels/workbook.xml.rels", f"<Relationships>{links}</Relationships>")
        for name, cells in sheets.items():
            xml = "".join(
                f'<c r="{at}" t="inlineStr"><is><t>{value}</t></is></c>'
                if isinstance(value, str)
                else f'<c r="{at}"><v>{value}</v></c>'
                for at, value in cells.items()
            )
            archive.writestr(
                f"xl/worksheets/{name}.xml", f"<worksheet><sheetData><row>{xml}</row></sheetData></worksheet>"
            )
    return content.getvalue()


def test_a_workbook_is_read_from_its_only_sheet_or_the_named_one(read: Any):
    cells = {"B2": "Pump 7", "B4": "a", "C4": "label", "B5": 1.234, "C5": "idle", "B6": 2, "C6": "worn"}
    values, table = read(workbook(empty={}, pump=cells), "t.xlsx")
    assert values == {"a": [1.234, 2], "label": ["idle", "worn"]} and table.locate_row(1).endswith(
        "t.xlsx, sheet pump, row 6"
    )
    assert "sheet about holds no table" in read(workbook(about={"A1": "hello"}, pump=cells), "t.xlsx")[1].notes[0]
    both = workbook(notes={"A1": "by", "B2": "me"}, pump=cells)
    with pytest.raises(AmbiguousDataError, match=r"sheets notes, pump; set data\.format\.sheet"):
        read(both, "t.xlsx")
    assert read(both, "t.xlsx", sheet="pump")[0] == values
    with pytest.raises(DataError, match="cannot be read as a workbook"):
        read(HEADER, "t.xlsx")


def test_numbers_that_are_stored_as_text_have_a_decimal_mark_too(read: Any):
    cells = {"A1": "a", "B1": "b", "A2": 1.234, "B2": "1.296"}
    assert read(workbook(pump=cells | {"C1": "c", "C2": "1.034,7"}), "t.xlsx")[0] == {
        "a": [1.234],
        "b": [1296],
        "c": [1034.7],
    }
    assert read(workbook(pump=cells), "t.xlsx", decimal=",")[0] == {"a": [1.234], "b": [1296]}
    with pytest.raises(AmbiguousDataError, match="decimal"):
        read('{"a": 1.234, "b": "1,296"}', "t.jsonl")
    assert read('{"a": 1.234, "b": "1,296"}', "t.jsonl", decimal=",")[0] == {"a": [1.234], "b": [1.296]}


def test_durations_are_seconds_whatever_unit_parquet_stores(tmp_path: Path):
    spans = {unit: pa.array([timedelta(seconds=1.5), None], pa.duration(unit)) for unit in ("ms", "ns")}
    parquet.write_table(pa.table(spans), file := tmp_path / "t.parquet")
    assert read_files(file)[0] == {"ms": [1.5, None], "ns": [1.5, None]}


def test_dates_that_seem_to_begin_with_a_short_year_are_refused(read: Any):
    content = column("26/03/14 12:30:05", "26/03/15 12:30:05")
    with pytest.raises(
        AmbiguousDataError, match=r"line 2, column v: .* may begin with the year; set data\.format\.time_format"
    ):
        read(content)
    assert read(content, time_format="%y/%m/%d %H:%M:%S")[0]["v"][0] == NOON.timestamp()


def test_a_file_beyond_a_size_limit_is_refused_before_reading(
    tmp_path: Path, read: Any, monkeypatch: pytest.MonkeyPatch
):
    with (sparse := tmp_path / "large.csv").open("wb") as stream:
        stream.write((HEADER + ROWS * 1000).encode())
        stream.truncate(source.MAX_TABLE_BYTES + 1)
    with pytest.raises(DataError, match="more than 2,000,000,000 bytes"):
        read_files(sparse)
    with pytest.raises(DataError, match="more than 20,000,000 cells"):
        read(workbook(far={"A1": 1, "XFD1048576": 2}), "t.xlsx")
    for limit, content, unit in (
        ("COLUMNS", "a," * 1001, "columns"),
        ("LINE_CHARS", "a" * 1001, "characters"),
        ("TABLE_BYTES", gzip.compress(b"1\n" * 501), "bytes"),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(source, f"MAX_{limit}", 1000)
            with pytest.raises(DataError, match=f"more than 1,000 {unit}"):
                read(content)


def test_a_missing_library_is_named_with_its_extra(read: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delitem(sys.modules, delimited.__name__)
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(DataError, match="needs the package pyarrow; install foglearn with the extra `tables`"):
        read(HEADER + ROWS)


@pytest.mark.parametrize(
    ("text", "is_local"),
    [
        ("2026-03-14 12:30:05", True),
        ("14.03.2026", True),
        ("2026-03-14T12:30:05Z", False),
        ("14.03.2026 12:30 CET", False),
    ],
)
def test_a_time_without_a_zone_is_local(read: Any, text: str, is_local: bool):
    assert read(column("", text))[1].columns[1].is_local == is_local


def test_a_parquet_time_without_a_zone_is_local(tmp_path: Path):
    times = {str(zone): pa.array([NOON], pa.timestamp("s", zone)) for zone in (None, "Europe/Berlin")}
    parquet.write_table(pa.table(times), file := tmp_path / "t.parquet")
    assert [column.is_local for column in read_files(file)[1].columns.values()] == [True, False]


# -- parts ---------------------------------------------------------------------------------


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delimited, "BLOCK_CHARS", 100)
    monkeypatch.setattr(records, "_BLOCK_CHARS", 100)
    monkeypatch.setattr(records, "_PARQUET_BATCH_ROWS", 10)
    monkeypatch.setattr(parts, "PART_VALUES", 10)
    monkeypatch.setattr(source, "MAX_TABLE_BYTES", 10)
    monkeypatch.setattr(source, "MAX_PARQUET_VALUES", 10)


def read_parts(file: Path, kind: Any = None) -> list[list[Any]]:
    return [plain(part.read({0: kind}).columns[0]) for part in open_table([file]).parts()]


@pytest.mark.parametrize(("name", "place"), [("t.csv", "line 52"), ("t.jsonl", "line 51"), ("t.parquet", "row 51")])
def test_parts_have_no_limit_on_the_file_and_name_the_line(tmp_path: Path, small_parts: None, name: str, place: str):
    def write(values: list[str]) -> Path:
        if name.endswith(".parquet"):
            parquet.write_table(pa.table({"a": values, "unused": [[1]] * len(values)}), tmp_path / name)
        else:
            header, row = ("a,b\n", "{},x\n") if name.endswith(".csv") else ("", '{{"a": "{}"}}\n')
            (tmp_path / name).write_text(header + "".join(map(row.format, values)))
        return tmp_path / name

    values = [f"{row}.5" for row in range(60)]
    found = read_parts(write(values))
    assert len(found) > 2 and [value for part in found for value in part] == list(map(float, values))
    values[50] = "x"
    with pytest.raises(DataError, match=f"{place}, column a: 'x' is not a number"):
        read_parts(write(values), "number")


def test_the_end_of_a_part_is_not_taken_for_a_row_of_totals(tmp_path: Path, small_parts: None):
    parquet.write_table(pa.table({"a": ([1] * 9 + [9]) * 3}), file := tmp_path / "t.parquet")
    assert read_parts(file) == [[1] * 9 + [9]] * 3


@pytest.mark.parametrize(
    ("text", "refusal"),
    [
        ("a,b\n" + "1.5,2\n" * 90 + "135,180\n", "line 92: the row holds the totals"),
        ("a,b\n" + "1.5,2\n" * 90 + "999,999\n", ""),
        ("a,b\n" + ",\n200,200\n" + "1.5,2\n" * 90 + "335,380\n", ""),
        ("a,b\n" + "1,3\n" + "1,1200\n" * 90 + "1,12", ""),
        ("a,b\n" + "1,1100\n" + "1,1200\n" * 90 + "1,12", "the smallest is 1100"),
        ("a,b\n" + "1,worn\n" + "1,worn out\n" * 90 + "1,worn", ""),
        ("a,b\n" + "1,worn out\n" * 2 + "1,idle\n" * 90 + "1,worn", "is the beginning of 'worn out'"),
        ("a;b\n" + "1;1,500\n" * 400 + "1;1,5\n" + "1;1,500\n" * 50, ""),
        ("a;b\n" + "1;1.500\n" * 400 + "1;1.5\n", ""),
        ("a;b\n" + "1;1.500\n" * 400 + "1;1.500,5\n", ""),
        ("a;b\n" + "1;1,500\n" * 400, "line 2, column b: '1,500' may be 1500 or 1.5"),
    ],
    ids=lambda text: repr(text[-16:]),
)
def test_parts_give_the_rows_or_the_error_of_the_whole_table(
    tmp_path: Path, request: pytest.FixtureRequest, text: str, refusal: str
):
    def outcome(tables: Any) -> Any:
        try:
            columns = (table.read({0: None, 1: None}).columns.values() for table in tables)
            return [row for pair in columns for row in zip(*map(plain, pair), strict=True)]
        except DataError as error:
            return str(error)

    (file := tmp_path / "t.csv").write_text(text)
    whole = outcome([open_table([file])])
    assert refusal in whole if refusal else isinstance(whole, list)
    request.getfixturevalue("small_parts")
    assert outcome(open_table([file]).parts()) == whole


def test_parts_never_read_a_point_in_two_ways(tmp_path: Path, small_parts: None):
    (file := tmp_path / "t.tsv").write_text("a\tb\n" + "1\t1.500\n" * 3000 + "1\t2,5\n")
    with pytest.raises(DataError, match=r"set data\.format\.decimal"):
        [part.read({1: None}) for part in open_table([file]).parts()]
    for part in open_table([file], TableFormat(decimal=",")).parts():
        assert part.read({1: None}).columns[1].values[0] == 1500


def test_all_parts_read_day_and_month_in_the_order_that_a_later_one_shows(tmp_path: Path, small_parts: None):
    (file := tmp_path / "t.csv").write_text("time,a\n" + "01/02/1970,1\n" * 40 + "13/02/1970,1\n")
    assert read_parts(file)[0][0] == 31 * 86400


def test_parts_with_years_of_two_digits_are_never_read_in_two_orders(tmp_path: Path, small_parts: None):
    (file := tmp_path / "t.csv").write_text("time,a\n" + "01.02.70 08:00,1\n" * 40 + "01.13.70 08:00,1\n")
    with pytest.raises(AmbiguousDataError, match=r"other way round; set data\.format\.day_first"):
        read_parts(file)


# -- one table in random dialects ----------------------------------------------------------


def check_random_dialect(seed: int, read: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(delimited, "BLOCK_CHARS", rng.choice([64, 300, 1 << 20]))
    separator, decimal, mark = rng.choice(",;\t|"), rng.choice(".,"), rng.choice(["", "NA", "#N/A", "null"])
    clock = rng.choice(["%Y-%m-%dT%H:%M:%SZ", "%d.%m.%Y %H:%M:%S", "%m/%d/%Y %I:%M:%S %p", "%d %b %Y %H:%M:%S"])
    truth, grouped = rng.choice([("false", "true"), ("NO", "YES"), ("Off", "On")]), rng.choice(["", ","])
    swap = str.maketrans(".,", ",.") if decimal == "," else {}
    count = rng.randint(6, 40)
    columns: dict[str, tuple[list[Any], Any]] = {
        "heat °C": (
            [rng.randint(-500_000, 500_000) / 100 for _ in range(count)],
            lambda value: f"{value:{grouped}.2f}".translate(swap),
        ),
        "speed": ([rng.choice([None, 0, 1, 250, 999]) if row else 5 for row in range(count)], str),
        "valve": ([rng.randrange(2) for _ in range(count)], truth.__getitem__),
        "when": (
            [(NOON + timedelta(hours=row)).timestamp() for row in range(count)],
            lambda value: f"{datetime.fromtimestamp(value, UTC):{clock}}",
        ),
        "state": (rng.choices(["idle", "Köln, süd", 'a 5" pipe', "a;b|c", "two\nlines"], k=count), str),
    }
    names = rng.sample(list(columns), rng.randint(2, 5))
    names += ["heat °C"] * ("heat °C" not in names)
    out, tail = io.StringIO(), [""] * (rng.random() < 0.2)
    writer = csv.writer(
        out, delimiter=separator, lineterminator="\n", quoting=rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    )
    out.write(
        rng.choice(
            [
                "",
                "",
                f"sep={separator}\n",
                "Pump 7, export\n\n",
                "# logger 2\n",
                "Report" + separator * (len(names) - 1) + "\n",
            ]
        )
    )
    writer.writerow(names)
    lines = []
    for row in range(count):
        if row and rng.random() < 0.1:
            writer.writerow(rng.choice([[], [""] * len(names), names]))
        lines.append(out.getvalue().count("\n") + 1)
        writer.writerow(
            [mark if columns[name][0][row] is None else columns[name][1](columns[name][0][row]) for name in names]
            + tail
        )
    text = out.getvalue().replace("\n", rng.choice(["\n", "\r\n", "\r"])) + "\0" * rng.choice([0, 0, 100])
    values, table = read(text.encode(rng.choice(["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])))
    assert values == {name: columns[name][0] for name in names}, seed
    assert [int(table.locate_row(row).rpartition(" ")[2]) for row in range(count)] == lines, seed


@pytest.mark.parametrize(
    "seeds", [range(40), pytest.param(range(40, 1000), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_a_table_in_a_random_dialect_is_read_back(seeds: range, read: Any, monkeypatch: pytest.MonkeyPatch):
    for seed in seeds:
        check_random_dialect(seed, read, monkeypatch)
