"""A job that finds defects reads good photos that lie in no class folder."""

import pytest
from PIL import Image

from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.loading import load_dataset


def write_photos(folder, count):
    folder.mkdir(exist_ok=True)
    for number in range(count):
        Image.new("RGB", (8, 8), (number, count, 0)).save(folder / f"{number}.png")


def load(folder, labelled=False):
    return load_dataset("parts", {"parts": str(folder)}, {}, LoadOptions(labelled=labelled, input_shape=(3, 8, 8)))


def test_photos_directly_in_the_folder_are_read(tmp_path):
    write_photos(tmp_path, 10)
    dataset = load(tmp_path)
    assert len(dataset.train_x) + len(dataset.test_x) == 10


def test_photos_directly_in_train_and_test_stay_apart(tmp_path):
    write_photos(tmp_path / "train", 7)
    write_photos(tmp_path / "test", 4)
    dataset = load(tmp_path)
    assert (len(dataset.train_x), len(dataset.test_x)) == (7, 4)


def test_a_job_with_labels_still_needs_class_folders(tmp_path):
    write_photos(tmp_path, 10)
    with pytest.raises(DataError, match="no folder of images per class"):
        load(tmp_path, labelled=True)
