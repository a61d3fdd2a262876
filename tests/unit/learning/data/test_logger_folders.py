"""`.dat` and `.log` files in the folder of a data set."""

import gzip

import pytest

from fog_learning.data import DataError, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.tables.files import find_table_files

TABLE = b"level,label\n" + b"1.5,a\n0.5,b\n" * 10
PROSE = b"The job has started.\nIt went well, and is over.\n"


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)


def load(path):
    return load_dataset("a", {"a": str(path)}, {}, LoadOptions())


@pytest.mark.parametrize("names", ["a.dat", "A.LOG", "a.log a.log.1 a.log.2.gz", "train/a.dat test/a.dat.gz"])
def test_a_table_is_read_whatever_its_suffix(tmp_path, names):
    write(tmp_path, dict.fromkeys(names.split(), TABLE))
    dataset = load(tmp_path)
    assert len(dataset.train_y) + len(dataset.test_y) == 20 * len(names.split())


@pytest.mark.parametrize("log", [TABLE, PROSE], ids=["table", "prose"])
@pytest.mark.parametrize("names", ["a.csv", "a.txt", "train/a.csv test/a.csv"])
def test_a_log_beside_other_tables_is_not_read(tmp_path, names, log):
    write(tmp_path, {**dict.fromkeys(names.split(), TABLE), "train.log": log})
    found = find_table_files(tmp_path)
    assert [*found.train, *found.test] == [tmp_path / name for name in names.split()]


def test_a_table_that_is_not_read_is_named_and_prose_is_not(tmp_path):
    write(tmp_path, {"a.csv": TABLE, "b.dat": TABLE, "train.log": PROSE})
    assert find_table_files(tmp_path).notes == (f"{tmp_path}: only the .csv files are read, not b.dat",)


@pytest.mark.parametrize("names", ["1.png 2.png", "good/1.png good/2.png", "train/a/1.png train/b/1.png"])
def test_a_log_beside_images_is_not_read(tmp_path, names):
    write(tmp_path, {**dict.fromkeys(names.split(), b""), "train.log": TABLE})
    assert find_table_files(tmp_path) is None


def test_a_binary_file_among_tables_is_named(tmp_path):
    write(tmp_path, {"a.dat": TABLE, "b.dat": bytes(range(256))})
    found = find_table_files(tmp_path)
    assert found.train == (tmp_path / "a.dat",)
    assert found.notes == (f"{tmp_path}: left out, because they hold no table: b.dat",)


@pytest.mark.parametrize("name", ["a.log", "a.data"])
def test_the_suffixes_are_named_if_there_is_no_table(tmp_path, name):
    write(tmp_path, {name: PROSE})
    for path in (tmp_path, tmp_path / name):
        with pytest.raises(DataError, match=r"tables are read from \.csv, .* \.dat and \.log files that hold"):
            load(path)
