"""Folders of photos from network shares, and from cameras that use only some of a file's 16 bits."""

from __future__ import annotations

import struct
import zlib
from io import BytesIO
from pathlib import Path

import msgspec
import numpy as np
import pytest
from PIL import Image

from fog_common.wire.data.inputs import Inputs
from fog_common.wire.data.media import ImageInput
from fog_learning.data import LoadOptions
from fog_learning.data.images.pixels import BadImage, decode_image
from fog_learning.data.loading import load_dataset
from fog_learning.data.system_folders import is_system_name
from fog_learning.job.images import ImageSection
from fog_learning.job.sections import Data
from fog_learning.training.backends.captured_rows import read_matching_version

SYSTEM_FOLDERS = (
    *("#recycle", "#snapshot", "@eaDir", "@Recycle", "@Recently-Snapshot", ".@__thumb", "Network Recycle Bin 1"),
    *(".recycle", "$RECYCLE.BIN", "RECYCLER", "System Volume Information", "FOUND.000", ".Trashes", ".Trash-1000"),
    *("Network Trash Folder", "~snapshot", "lost+found", "@GMT-2024.01.01-00.00.00"),
)


def grey_file(value: int, kind: str = "PNG", **options) -> bytes:
    file = BytesIO()
    Image.fromarray(np.full((4, 4), value, np.uint16)).save(file, kind, **options)
    return file.getvalue()


def colour_png(*values: int) -> bytes:
    """Return 4 x 4 pixels with 16 bits a channel, which Pillow cannot write."""
    header = struct.pack(">IIBBBBB", 4, 4, 16, 2 if len(values) == 3 else 6, 0, 0, 0)
    pixels = zlib.compress((b"\0" + np.array(values, ">u2").tobytes() * 4) * 4)
    chunks = (b"IHDR" + header, b"IDAT" + pixels, b"IEND")
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks
    )


def write_classes(folder: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (folder / name).mkdir(parents=True)
        for number in range(5):
            (folder / name / f"{number}.png").write_bytes(content)


def read(folder: Path, image: ImageSection | None = None, channels: int = 3):
    options = LoadOptions(image=image or ImageSection(), input_shape=(channels, 4, 4))
    return load_dataset("set", {"set": str(folder)}, {}, options)


def test_the_folders_of_shares_and_desktops_are_recognised_but_classes_of_waste_are_not():
    assert [name for name in SYSTEM_FOLDERS if not is_system_name(name)] == []
    assert [name for name in ("recycle", "recycled", "trash", "snapshot", "#1", "@home") if is_system_name(name)] == []


def test_a_recycle_bin_is_left_out_at_every_level(tmp_path):
    folders = ("#recycle/old", "train/good", "train/bad", "train/@Recycle", "train/good/#recycle")
    write_classes(tmp_path, dict.fromkeys(folders, grey_file(60_000)))
    dataset = read(tmp_path)
    assert dataset.class_names == ("bad", "good")
    assert len(dataset.train_x) + len(dataset.test_x) == 10


@pytest.mark.parametrize("bits", [10, 12, 14, 16])
def test_all_images_are_read_with_the_bits_of_the_brightest(tmp_path, bits):
    dark, bright = grey_file(20 << (bits - 8)), grey_file(200 << (bits - 8))
    write_classes(tmp_path, {"a-dark": dark, "bright": bright})
    dataset = read(tmp_path)
    assert np.unique(dataset.train_x).tolist() == [20, 200]
    assert f"read as {bits} bits" in " ".join(dataset.notes)
    stored = msgspec.json.decode(msgspec.json.encode(dataset.image), type=ImageInput)
    assert np.unique(decode_image(dark, stored)).tolist() == [20]


@pytest.mark.parametrize("opacity", [(), (65_535,)])
def test_twelve_bits_of_colour_are_kept(tmp_path, opacity):
    write_classes(tmp_path, {"a": colour_png(4095, 160, 1000, *opacity)})
    assert read(tmp_path).train_x[0, :, 0, 0].tolist() == [255, 10, 62]


@pytest.mark.parametrize("options", [{}, {"compression": "tiff_lzw"}])
def test_a_tiff_is_read_like_a_png(options):
    assert np.unique(decode_image(grey_file(1600, "TIFF", **options), ImageInput((4, 4), bits=12))).tolist() == [100]


@pytest.mark.parametrize("kind", ["PNG", "TIFF"])
def test_a_deep_image_is_turned_upright(kind):
    exif, file = Image.Exif(), BytesIO()
    exif[0x0112] = 6
    upright = np.arange(24, dtype=np.uint16).reshape(4, 6)
    Image.fromarray(np.rot90(upright << 4).copy()).save(file, kind, exif=exif)
    assert np.array_equal(decode_image(file.getvalue(), ImageInput((4, 6), 1, bits=12))[0], upright)


@pytest.mark.parametrize("channels", [1, 3])
def test_the_job_can_state_the_bits_for_a_node_with_only_dark_images(tmp_path, channels):
    write_classes(tmp_path, {"dark": grey_file(320)})
    dataset = read(tmp_path, ImageSection(bits=12), channels)
    assert (dataset.image.bits, np.unique(dataset.train_x).tolist()) == (12, [20])


def test_a_model_without_bits_takes_the_upper_byte_and_stores_no_new_field():
    assert np.unique(decode_image(grey_file(1000), ImageInput((4, 4)))).tolist() == [3]
    assert b"bits" not in msgspec.json.encode(ImageInput((4, 4)))


def test_an_image_of_a_deeper_camera_is_refused_instead_of_becoming_white():
    with pytest.raises(BadImage, match="more than the 10 bits"):
        decode_image(grey_file(30_000), ImageInput((4, 4), bits=10))


def test_retraining_reads_the_old_rows_with_the_bits_of_the_version(tmp_path):
    write_classes(tmp_path, {"dark": grey_file(320)})
    inputs = Inputs((3, 4, 4), classes=("dark",), image=ImageInput((4, 4), bits=12))
    dataset = read_matching_version(inputs, lambda data: read(tmp_path, data.image or None), Data(name="set"))
    assert np.unique(dataset.train_x).tolist() == [20]
