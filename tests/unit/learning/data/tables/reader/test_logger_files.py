"""The files of data loggers: TOA5, the exports of InfluxDB and Home Assistant, and `.dat` and `.log` files."""

import gzip

import numpy as np
import pytest

from fog_learning.data import DataError
from fog_learning.data.tables.reader import open_table
from fog_learning.data.tables.reader.logger_files import holds_table, logger_suffix

TOA5 = '"TOA5","mast","CR300","1","os","CPU:mast","1","TenMin"\r\n"TIMESTAMP","RECORD","AirT","RH"\r\n'
UNITS = '"TS","RN","Deg C","%"\r\n"","","Avg","Smp"\r\n'
ROWS = '"2026-03-14 00:00:00",0,20.5,"NAN"\r\n"2026-03-14 00:10:00",1,21.5,60\r\n'
INFLUX = (
    "#group,false,false,false,false,true,true\n#datatype,string,long,dateTime:RFC3339,double,string,string\n"
    "#default,_result,,,,,\n,result,table,_time,_value,_field,{tag}\n"
    ",,0,2026-03-14T00:00:00Z,20.5,t,a\n,,0,2026-03-14T00:10:00Z,21.5,t,a\n\n"
)


def read_column(tmp_path, text, name):
    file = tmp_path / "a.dat"
    file.write_bytes(text.encode())
    assert holds_table(file)
    source = open_table([file])
    position = source.names.index(name)
    return source.read({position: "number"}).columns[position].values.tolist()


@pytest.mark.parametrize(
    "units",
    [
        UNITS,
        '"TS","RN","",""\r\n"","","Smp","Smp"\r\n',
        '"TS","RN","1","10^-3 m"\r\n"","","Avg","Tot"\r\n',
        '"TS","RN","0-100","degC"\r\n"","","",""\r\n',
        '"","","",""\r\n"","","WVc","Max"\r\n',
        '"TS","RN","unknown","NA"\r\n',
    ],
)
@pytest.mark.parametrize("copies", [1, 3])
def test_toa5_is_read_whatever_its_units_also_from_joined_files(tmp_path, units, copies):
    assert read_column(tmp_path, (TOA5 + units + ROWS) * copies, "AirT") == [20.5, 21.5] * copies


def test_toa5_is_read_without_its_units(tmp_path):
    assert read_column(tmp_path, TOA5 + ROWS, "AirT") == [20.5, 21.5]


def test_toa5_with_one_row_and_nan(tmp_path):
    assert np.isnan(read_column(tmp_path, TOA5 + UNITS + ROWS.splitlines()[0], "RH")).tolist() == [True]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (INFLUX.format(tag="room") * 2, "_value"),
        ((",result,table" + INFLUX.format(tag="room").partition(",result,table")[2]) * 2, "_value"),
        ("#datatype measurement,double,dateTime\nm,t,time\n" + "a,20.5,1\na,21.5,2\n" * 2, "t"),
        ("name,tags,time,t\nm,room=a,1773446400000000000,20.5\nm,room=a,1773447000000000000,21.5\n" * 2, "t"),
        ("name,tags,time,t\n" + 'm,"a=1,b=2",1773446400000000000,20.5\nm,,1773447000000000000,21.5\n' * 2, "t"),
        ("time;t\n" + "08:00;20,5\n08:10;21,5\n" * 2, "t"),
        ("# logger 3\nu t\n" + "1 20.5\n2   21.5\n" * 2, "t"),
        ('{"t": 20.5}\n{"t": 21.5}\n' * 2, "t"),
    ],
)
def test_the_header_of_an_export_is_found(tmp_path, text, name):
    assert read_column(tmp_path, text, name) == [20.5, 21.5] * 2


def test_influx_tables_with_other_columns_are_refused(tmp_path):
    with pytest.raises(DataError, match="line 11: an InfluxDB table with other columns begins here"):
        read_column(tmp_path, INFLUX.format(tag="room") + INFLUX.format(tag="host"), "_value")


@pytest.mark.parametrize("states", [["unavailable", "on", "heat", *["21.5"] * 20], ["21.5", *["cool", "unknown"] * 9]])
def test_the_header_of_home_assistant_is_found_above_mixed_states(tmp_path, states):
    rows = "".join(f"sensor.a,{state},2026-03-14T00:{row:02}:00.000Z\n" for row, state in enumerate(states))
    file = tmp_path / "history.csv"
    file.write_text("entity_id,state,last_changed\n" + rows)
    source = open_table([file])
    assert source.names == ("entity_id", "state", "last_changed")
    assert source.read({1: "word"}).rows == len(states)


def test_a_header_that_is_repeated_in_another_order_is_refused_in_a_wide_table(tmp_path):
    names = [f"c{index}" for index in range(30)]
    row = ",".join(["1.5"] * 30) + "\n"
    with pytest.raises(DataError, match="repeated with its columns in another order"):
        read_column(tmp_path, ",".join(names) + "\n" + row * 9 + ",".join(names[::-1]) + "\n" + row * 30, "c0")


@pytest.mark.parametrize(
    "content",
    [
        b"",
        bytes(4096),
        np.random.default_rng(0).bytes(5000),
        np.arange(3000, dtype="<i2").tobytes(),
        np.linspace(0, 1, 1000).tobytes(),
        gzip.compress(b"a,b\n1,2\n" * 100)[:20],
        b"2026-03-14 10:00:00,123 INFO epoch 1, loss 0.5\n" * 30,
        b"Starting the training\n" + b"epoch 1 loss 0.5 accuracy 0.7\n" * 30,
        b"Mar 14 10:00:00 pi systemd[1]: Started the agent.\nMar 14 10:00:01 pi kernel: eth0 is up\n" * 9,
        b"Copied the photos, then checked each label.\nAll is well.\n",
    ],
    ids=range(10),
)
def test_binary_files_and_prose_are_no_tables(tmp_path, content):
    (tmp_path / "a.log").write_bytes(content)
    assert not holds_table(tmp_path / "a.log")


@pytest.mark.parametrize(
    ("name", "suffix"),
    [("A.DAT", ".dat"), ("a.log.1", ".log"), ("a.log-20260314.gz", ".log.gz"), ("a.log.csv", ""), ("catalog", "")],
)
def test_rotated_names_are_recognised(tmp_path, name, suffix):
    assert logger_suffix(tmp_path / name) == suffix
