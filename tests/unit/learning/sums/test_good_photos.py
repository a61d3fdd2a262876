"""A job that finds defects reads good photos that lie in no class folder."""

import pytest
from PIL import Image

from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.contents import describe_dataset
from fog_learning.data.images.rows import DEFAULT_SIZE
from fog_learning.data.loading import load_dataset
from fog_learning.data.stats.measure import read_dataset_columns
from fog_learning.job.table_format import TableFormat


def write_photos(folder, count):
    folder.mkdir(exist_ok=True)
    for number in range(count):
        Image.new("RGB", (8, 8), (number, count, 0)).save(folder / f"{number}.png")


def load(folder, labelled=False, **keys):
    options = LoadOptions(labelled=labelled, input_shape=(3, 8, 8), **keys)
    return load_dataset("parts", {"parts": str(folder)}, {}, options)


def test_photos_directly_in_the_folder_are_read(tmp_path):
    write_photos(tmp_path, 10)
    dataset = load(tmp_path)
    assert len(dataset.train_x) + len(dataset.test_x) == 10


def test_photos_directly_in_train_and_test_stay_apart(tmp_path):
    write_photos(tmp_path / "train", 7)
    write_photos(tmp_path / "test", 4)
    dataset = load(tmp_path)
    assert (len(dataset.train_x), len(dataset.test_x)) == (7, 4)


@pytest.mark.parametrize("headers_only", [False, True])
def test_a_node_announces_such_photos_without_a_problem(tmp_path, headers_only):
    write_photos(tmp_path, 10)
    contents = describe_dataset("parts", str(tmp_path), headers_only)
    assert not contents.problem and contents.rows + contents.test_rows == 10
    assert "only to find anomalies" in contents.notes[0]


def test_large_photos_are_described_at_the_default_size(tmp_path):
    for number in range(5):
        Image.new("RGB", (1600, 1200), (number, 0, 0)).save(tmp_path / f"{number}.jpg")
    contents = describe_dataset("parts", str(tmp_path))
    assert not contents.problem and contents.shape == (3, *DEFAULT_SIZE)


def test_their_statistics_have_no_label(tmp_path):
    write_photos(tmp_path, 10)
    columns = read_dataset_columns("parts", tmp_path, "", TableFormat())
    assert (columns.label, [*columns.columns]) == ("", ["channel 1", "channel 2", "channel 3"])


def test_a_job_with_labels_still_needs_class_folders(tmp_path):
    write_photos(tmp_path, 10)
    with pytest.raises(DataError, match="put the images into a folder for each class, or find anomalies"):
        load(tmp_path, labelled=True)
