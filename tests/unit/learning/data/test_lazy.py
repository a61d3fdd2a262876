"""Images of any size and large arrays, which are read when a batch needs them."""

from __future__ import annotations

import os
import struct

import numpy as np
import pytest
import torch
from PIL import Image, ImageFile

from fog_common.wire.data.media import ImageInput
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.array_files import npz
from fog_learning.data.contents import describe_dataset
from fog_learning.data.images.pixels import decode_image, open_image, request_reduced_decode
from fog_learning.data.lazy import LazyRows
from fog_learning.data.loading import load_dataset
from fog_learning.job.images import ImageSection
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from support.pretrained import bad_images, encode_image, write_photos


def read(folder, reading="lazy", **image):
    return load_dataset("set", {"set": str(folder)}, {}, LoadOptions(image=ImageSection(**image), read_mode=reading))


def backend(folder, **image):
    data = {"name": "set"} | ({"image": image} if image else {})
    job = job_from(
        {"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": data, "train": {"batch_size": 4}}
    )
    made = TorchBackend(job, {"t": 0}, 1, {"set": str(folder)})
    assert made.preflight() == []
    return made


@pytest.mark.parametrize(
    ("fit", "rows"), [("crop", [[20, 30], [20, 30]]), ("stretch", [[15, 35], [15, 35]]), ("pad", [[15, 35], [0, 0]])]
)
def test_a_wide_image_is_fitted_after_it_is_turned_upright(fit, rows):
    (exif := Image.Exif())[0x0112] = 6
    stored = Image.fromarray(np.rot90(np.array([[10, 20, 30, 40]] * 2, np.uint8)))
    assert decode_image(encode_image(stored, "PNG", exif=exif), ImageInput((2, 2), 1, fit, "box")).tolist() == [rows]


@pytest.mark.parametrize(
    ("mode", "kind"), [("L", "JPEG"), ("CMYK", "JPEG"), ("P", "PNG"), ("LA", "PNG"), ("RGBA", "PNG"), ("I;16", "PNG")]
)
def test_every_mode_gives_the_same_grey(mode, kind):
    image = Image.new(mode, (9, 7), 102 * 257) if mode == "I;16" else Image.new("RGB", (9, 7), (102,) * 3).convert(mode)
    assert np.array_equal(decode_image(encode_image(image, kind), ImageInput((4, 4))), np.full((3, 4, 4), 102))


@pytest.mark.parametrize("suffix", ["jpg", "png"])
@pytest.mark.parametrize(("start", "size"), [(b"II*", (8, 4)), (b"junk", (4, 8))])
def test_a_photo_with_malformed_exif_data_is_still_read(tmp_path, suffix, start, size):
    turned, resolution_as_text = (0x112, 3, 1, b"\6"), (0x11A, 2, 3, b"72")
    exif = struct.pack("<6s4sIH HHI4s HHI4s 4x", b"Exif", start, 8, 2, *turned, *resolution_as_text)
    for name in "ab":
        (tmp_path / name).mkdir()
        Image.fromarray(np.array([[0] * 4 + [255] * 4] * 4, np.uint8)).save(
            tmp_path / name / f"1.{suffix}", exif=exif, dpi=(72, 72)
        )
    pixels = read(tmp_path, broken="refuse").train_x[0, 0]
    assert pixels.shape == size and (pixels[-1, 0] > 128) == (size == (8, 4))


def test_a_large_jpeg_is_decoded_at_a_fraction_of_its_size():
    with open_image(encode_image(Image.new("RGB", (800, 600)))) as image:
        assert request_reduced_decode(image, ImageInput((32, 32))).size == (100, 75)


def test_a_cache_smaller_than_the_set_gives_the_same_rows(tmp_path):
    lazy, eager = read(write_photos(tmp_path, 4), cache_mb=1), read(tmp_path, "whole")
    order = np.random.RandomState(0).randint(len(eager.train_y), size=30)
    assert isinstance(lazy.train_x, LazyRows) and lazy.input_shape == (3, 224, 224) and "4 sizes" in lazy.notes[0]
    assert np.array_equal(lazy.train_x[order].read(), eager.train_x[order])


@pytest.mark.parametrize("name", ["half.jpg", "bomb.png", "phone.heic", "empty.jpg"])
def test_a_broken_image_is_skipped_with_a_note_unless_broken_is_refuse(tmp_path, name):
    good, (content, sentence) = read(write_photos(tmp_path, 4), size=8), bad_images()[name]
    (tmp_path / "green" / name).write_bytes(content)
    found = read(tmp_path, size=8)
    assert f"1 file (green/{name}), which {sentence}" in found.notes[0]
    assert np.array_equal(found.train_x, good.train_x) and np.array_equal(found.train_y, good.train_y)
    with pytest.raises(DataError, match=f"{name} {sentence}"):
        read(tmp_path, size=8, broken="refuse")


def test_a_deleted_photo_is_replaced_by_another_of_its_class(tmp_path, caplog):
    dataset = read(write_photos(tmp_path, 2), size=4, cache_mb=0)
    (tmp_path / "red/red-0.jpg").unlink()
    first, second = dataset.train_x[dataset.train_y == 2].read()
    assert np.array_equal(first, second) and "red-1.jpg stands in" in caplog.text


def test_describing_a_data_set_by_headers_decodes_no_image(tmp_path, monkeypatch):
    Image.new("RGB", (5, 9)).save(write_photos(tmp_path, 2) / "red/more.png")
    monkeypatch.setattr(ImageFile.ImageFile, "load", lambda image: pytest.fail("decoded"))
    assert describe_dataset("set", str(tmp_path), headers_only=True).counts == {"blue": 2, "green": 2, "red": 3}


@pytest.mark.parametrize("kind", ["flip", "crop", "color"])
def test_augmentation_is_deterministic_per_step_and_skips_evaluation(tmp_path, kind):
    plain = backend(write_photos(tmp_path, 4), size=8)
    one, resumed = (backend(tmp_path, size=8, augment=[kind]) for _ in range(2))
    batches = [x for x, _ in one.batches.iter_batches(0, range(4), 192)]
    assert torch.equal(batches[3], resumed.batches.batch_at(0, 3)[0]) and not torch.equal(
        batches[3], plain.batches.batch_at(0, 3)[0]
    )
    assert torch.equal(one.rows.test().take(slice(None))[0], plain.rows.test().take(slice(None))[0])


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
@pytest.mark.parametrize(
    ("shape", "dtype"), [((5,), ">f8"), ((4, 5, 3), "u1"), ((4, 5), "u1"), ((2, 6), "u2"), ((), "f2")]
)
def test_an_array_on_disk_gives_the_batches_of_one_in_memory(tmp_path, monkeypatch, save, shape, dtype):
    save(
        tmp_path / "a.npz", y=np.arange(30) % 3, x=np.random.RandomState(0).uniform(0, 200, (30, *shape)).astype(dtype)
    )
    eager = backend(tmp_path)
    monkeypatch.setattr(npz, "LARGE_BYTES", 0)
    lazy = backend(tmp_path)
    assert isinstance(lazy.rows.train(0).x, LazyRows)
    assert all(torch.equal(lazy.batches.batch_at(0, step)[0], eager.batches.batch_at(0, step)[0]) for step in range(8))


def test_an_array_on_disk_is_checked_and_may_not_change(tmp_path, monkeypatch):
    monkeypatch.setattr(npz, "LARGE_BYTES", 0)
    np.savez(file := tmp_path / "a.npz", x=np.eye(10), y=np.arange(10) % 2)
    os.utime(file, (1, 1))
    dataset = read(tmp_path)
    np.savez(file, x=np.diag([1] * 9 + [np.nan]), y=np.arange(10) % 2)
    with pytest.raises(DataError, match="was overwritten"):
        dataset.train_x.read()
    with pytest.raises(DataError, match=r"x\[9, 9\] is nan"):
        read(tmp_path)
