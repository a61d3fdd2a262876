"""No model is tested on a copy of a file that it was trained on."""

import os
import wave

import numpy as np
import pytest
from PIL import Image

from fog_learning.data import LoadOptions
from fog_learning.data.copies import equal_files
from fog_learning.data.loading import load_dataset


def write(file, number):
    file.parent.mkdir(parents=True, exist_ok=True)
    values = np.random.default_rng(number).integers(0, 256, (100, 320), np.uint8)
    if file.suffix == ".bmp":
        Image.fromarray(values[:8, :8]).save(file)
        return
    with wave.open(str(file), "wb") as recording:
        recording.setparams((1, 2, 16_000, 0, "NONE", ""))
        recording.writeframes(values.tobytes())


def load(path, suffix, **numbers_by_folder):
    for folder, numbers in numbers_by_folder.items():
        for place, number in enumerate(numbers):
            write(path / folder.replace("_", "/") / f"{folder}-{place}.{suffix}", number)
    dataset = load_dataset("parts", {"parts": str(path)}, {}, LoadOptions())
    train, test = ([row.tobytes() for row in np.asarray(x)] for x in (dataset.train_x, dataset.test_x))
    return train, test, [note for note in dataset.notes if "copies" in note]


@pytest.mark.parametrize("suffix", ["bmp", "wav"])
@pytest.mark.parametrize(
    ("folders", "counts", "copies"),
    [
        ({"good": [*range(10)] * 3, "worn": range(10, 20)}, (16, 4), 20),
        ({"train_good": range(10), "train_worn": range(10, 20), "test_good": [0, 1, 2, 30]}, (20, 1), 3),
        ({"train_good": range(10), "train_worn": range(10, 20), "test_good": [0, 1]}, (16, 4), 2),
    ],
)
def test_copies_are_left_out_and_named(tmp_path, suffix, folders, counts, copies):
    train, test, (note,) = load(tmp_path, suffix, **folders)
    assert (len(train), len(test)) == counts and not {*train} & {*test}
    assert f"as copies of other files: {copies} files" in note


def test_a_class_that_would_become_too_small_keeps_its_copies(tmp_path):
    train, test, notes = load(tmp_path, "bmp", good=range(10), worn=[20, 21] * 5)
    assert (len(train) + len(test), notes) == (20, [])


def test_only_files_with_all_the_same_bytes_are_equal(tmp_path):
    contents = {"a": b"1" + bytes(20_000), "b": b"2" + bytes(20_000), "c": b"1" + bytes(20_000), "d": b"1"}
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
    os.mkfifo(tmp_path / "pipe")
    files = [tmp_path / name for name in (*contents, "pipe", "pipe", "gone")]
    assert equal_files(files) == [[tmp_path / "a", tmp_path / "c"]]
