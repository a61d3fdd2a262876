"""Folders of images as cameras, systems and archives leave them."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fog_learning.data import DataError, Dataset, LoadOptions, arrays
from fog_learning.data.loading import load_dataset


def picture(path: Path, value: int = 7, size: tuple[int, int] = (6, 4), mode: str = "L", **options: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new(mode, size, value).save(path, **options)


def pictures(folder: Path, *classes: str, suffix: str = "png", count: int = 5) -> Path:
    for at, name in enumerate(classes):
        for number in range(count):
            picture(folder / name / f"{number}.{suffix}", 10 * at + number)
    return folder


def read(folder: Path, columns: LoadOptions = LoadOptions()) -> Dataset:
    return load_dataset("mine", {"mine": str(folder)}, {}, columns)


def test_hidden_folders_are_not_classes_but_an_empty_folder_is(tmp_path: Path):
    pictures(tmp_path, "ant", "cat")
    for hidden in (".thumbnails", ".ipynb_checkpoints", "__MACOSX", "lost+found", "@eaDir"):
        pictures(tmp_path, hidden, count=1)
    (tmp_path / "ant" / "._0.png").write_bytes(b"\0\5\x16\7")
    (tmp_path / "bee").mkdir()
    (tmp_path / "papers").mkdir()
    (tmp_path / "papers" / "licence.txt").write_text("free")
    dataset = read(tmp_path)
    assert (dataset.class_names, np.unique(dataset.train_y).tolist()) == (("ant", "bee", "cat"), [0, 2])


def test_sixteen_bit_images_keep_their_range(tmp_path: Path):
    for number in range(10):
        (tmp_path / "ab"[number % 2]).mkdir(exist_ok=True)
        Image.fromarray(np.full((4, 6), 6000 * number, dtype=np.uint16)).save(
            tmp_path / "ab"[number % 2] / f"{number}.png"
        )
    dataset = read(tmp_path)
    assert {*dataset.train_x.ravel().tolist(), *dataset.test_x.ravel().tolist()} == {
        6000 * number for number in range(10)
    }
    picture(tmp_path / "a" / "8bit.png")
    mixed = read(tmp_path)
    assert max(mixed.train_x.max(), mixed.test_x.max()) == 54_000 >> 8 and "read as 16 bits" in " ".join(mixed.notes)


def test_images_are_rotated_by_their_exif_orientation(tmp_path: Path):
    upright = np.arange(24, dtype=np.uint8).reshape(4, 6) * 10
    (tmp_path / "a").mkdir()
    Image.fromarray(upright).save(tmp_path / "a" / "0.png")
    exif = Image.Exif()
    exif[0x0112] = 6  # to be turned by 90 degrees clockwise
    Image.fromarray(np.rot90(upright).copy()).save(tmp_path / "a" / "1.png", exif=exif)
    dataset = read(tmp_path)
    assert all(np.array_equal(pixels[0], upright) for pixels in (*dataset.train_x, *dataset.test_x))


@pytest.mark.parametrize("suffix", ["PNG", "JPG", "tif", "TIFF", "webp", "bmp"])
def test_all_common_image_formats_are_read(tmp_path: Path, suffix: str):
    assert read(pictures(tmp_path, "a", "b", suffix=suffix)).input_shape[1:] == (4, 6)


@pytest.mark.parametrize(("inside", "test"), [("", "test"), ("animals", "Test"), ("animals/data", "val"), ("", "")])
def test_train_and_test_folders_are_found_in_the_folders_of_an_archive(tmp_path: Path, inside: str, test: str):
    pictures(tmp_path / inside / "train", "ant", "cat")
    if test:
        pictures(tmp_path / inside / test, "cat", count=3)
    dataset = read(tmp_path)
    assert (dataset.class_names, len(dataset.train_y), dataset.test_y.tolist()) == (
        ("ant", "cat"),
        10 if test else 8,
        [1, 1, 1] if test else [0, 1],
    )


def test_a_class_may_be_called_train(tmp_path: Path):
    assert read(pictures(tmp_path, "plane", "train")).class_names == ("plane", "train")
    assert read(pictures(tmp_path / "one", "cat")).class_names == ("cat",)


def test_numeric_folder_names_can_be_regression_targets(tmp_path: Path):
    assert set(read(pictures(tmp_path, "20", "35.5"), LoadOptions(regression=True)).train_y.tolist()) == {20, 35.5}
    pictures(tmp_path, "old")
    with pytest.raises(DataError, match="class 'old' is not a number"):
        read(tmp_path, LoadOptions(regression=True))


def test_a_folder_name_that_is_not_utf8_is_refused_with_a_printable_message(tmp_path: Path):
    pictures(tmp_path, "a")
    os.rename(tmp_path / "a", os.fsencode(tmp_path) + b"/caf\xe9")
    with pytest.raises(DataError, match=r"caf\?: the name of the folder, which is a class, is not readable text"):
        read(tmp_path)


def test_the_error_for_unsupported_files_lists_the_files_found(tmp_path: Path):
    (tmp_path / "rows.hdf5").write_bytes(b"HDF")
    with pytest.raises(
        DataError,
        match=r"holds no idx or npz file, no table and no folder of images per class, png, .* \(found: rows\.hdf5\)",
    ):
        read(tmp_path)
    with pytest.raises(DataError, match=r"rows\.hdf5 holds no .* \(it is another kind of file\)"):
        read(tmp_path / "rows.hdf5")
    for label in "ab":
        (tmp_path / label).mkdir()
        (tmp_path / label / "1.cr2").write_bytes(b"GIF89a")
    with pytest.raises(DataError, match=r"\(found: a/1\.cr2, b/1\.cr2, rows\.hdf5\)"):
        read(tmp_path)


def test_colour_images_that_exceed_the_memory_are_refused_before_decoding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    for number in range(10):
        picture(tmp_path / "ab"[number % 2] / f"{number}.png", size=(10, 10), mode="RGB")
    monkeypatch.setattr(arrays, "memory_bytes", lambda: 2000)
    with pytest.raises(DataError, match=r"10 images of 10 x 10 needs at least"):
        read(tmp_path)


def test_jfif_files_and_subfolders_are_read_and_what_is_left_out_is_counted(tmp_path: Path):
    pictures(tmp_path, "ant", count=3)
    pictures(tmp_path / "ant", "day2", count=2)
    pictures(tmp_path, "bee", suffix="jfif")
    (tmp_path / "ant" / "up").symlink_to(tmp_path)
    picture(tmp_path / "stray.png")
    (tmp_path / "cat").mkdir()
    for name in ("0.cr2", "1.cr2", "Thumbs.db"):
        (tmp_path / "cat" / name).write_bytes(b"?")
    dataset = read(tmp_path)
    assert (dataset.class_names, np.bincount([*dataset.train_y, *dataset.test_y]).tolist()) == (("ant", "bee"), [5, 5])
    assert [note.rpartition(": ")[2] for note in dataset.notes] == [
        "2 files (cat/0.cr2, cat/1.cr2)",
        "1 file (stray.png)",
    ]


def test_two_levels_that_could_both_be_the_classes_are_refused(tmp_path: Path):
    for site in ("north", "south"):
        pictures(tmp_path / site, "ant", "bee")
    with pytest.raises(DataError, match="the classes may be north, south or the folders inside them, ant, bee"):
        read(tmp_path)


@pytest.mark.parametrize(
    ("train", "test"), [("Training", "Testing"), ("seg_train", "seg_test"), ("train set", "Validation")]
)
def test_common_names_of_train_and_test_folders_are_recognised(tmp_path: Path, train: str, test: str):
    pictures(tmp_path / train, "ant", "bee")
    pictures(tmp_path / test, "ant", "bee", count=4)
    dataset = read(tmp_path)
    assert (dataset.class_names, len(dataset.train_y), len(dataset.test_y)) == (("ant", "bee"), 10, 8)


@pytest.mark.parametrize("grey", ["ant/0.png", "bee/4.png"])
def test_a_grey_image_among_coloured_ones_gets_three_channels(tmp_path: Path, grey: str):
    for name in ("ant", "bee"):
        for number in range(5):
            picture(tmp_path / name / f"{number}.png", 200, mode="RGB")
    picture(tmp_path / grey, 9)
    dataset = read(tmp_path)
    assert sorted(np.concatenate([dataset.train_x, dataset.test_x])[:, :, 0, 0].tolist()) == [
        [9, 9, 9],
        *[[200, 0, 0]] * 9,
    ]


@pytest.mark.parametrize(
    ("mode", "stroke", "ground"), [("RGBA", 0, 255), ("LA", 0, 255), ("P", 0, 255), ("RGBA", 255, 0)]
)
def test_strokes_on_a_transparent_ground_stay_visible(tmp_path: Path, mode: str, stroke: int, ground: int):
    image = Image.new("RGBA", (2, 1), (stroke, stroke, stroke, 0))
    image.putpixel((0, 0), (stroke, stroke, stroke, 255))
    (tmp_path / "ant").mkdir()
    image.convert(mode).save(tmp_path / "ant" / "0.png")
    dataset = read(tmp_path)
    assert dataset.train_x.tolist() == [[[[stroke, ground]]] * 3] and "transparent" in dataset.notes[0]


def test_folders_whose_names_merely_contain_train_or_test_are_not_splits(tmp_path: Path):
    pictures(tmp_path / "flat", "ant", "cat", "toy train/red")
    (tmp_path / "flat" / "training_logs").mkdir()
    (tmp_path / "flat" / "training_logs" / "run.log").write_text("done")
    assert read(tmp_path / "flat").class_names == ("ant", "cat", "toy train")
    pictures(tmp_path / "parts", "train/ant", "train/cat", "val/ant", "val/cat", "test_results/plots")
    dataset = read(tmp_path / "parts")
    assert (dataset.class_names, len(dataset.test_y)) == (("ant", "cat"), 10)
