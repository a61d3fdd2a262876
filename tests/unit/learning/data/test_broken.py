"""A damaged file either loads or is refused with a one-line error, and never unpacks beyond the machine's memory."""

from __future__ import annotations

import gzip
import io
import struct
import tracemalloc
import zipfile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_learning.data import DataError, LoadOptions, arrays
from fog_learning.data.loading import load_dataset
from fog_learning.job.images import ImageSection
from support.few import example_count

MEMORY_BYTES: int = 4_000_000


def idx(array: np.ndarray) -> bytes:
    return (
        bytes((0, 0, 8, array.ndim)) + struct.pack(f">{array.ndim}I", *array.shape) + array.astype(np.uint8).tobytes()
    )


def npz(**values: Any) -> bytes:
    content = io.BytesIO()
    np.savez_compressed(content, **values)
    return content.getvalue()


def image(kind: str, size: tuple[int, int] = (5, 4)) -> bytes:
    from PIL import Image

    content = io.BytesIO()
    Image.new("L", size, 7).save(content, kind)
    return content.getvalue()


X, Y = np.arange(60.0).reshape(20, 3), np.arange(20) % 2
CSV = b"a,b,label\n" + b"".join(b"%d,%d.5,%s\n" % (row, row * row, (b"cat", b"dog")[row % 2]) for row in range(12))
FOLDERS: list[dict[str, bytes]] = [
    {"data.csv": CSV},
    {"train.csv": CSV, "test.csv": CSV},
    {"data.npz": npz(x=X, y=Y, subject=np.arange(20) // 5)},
    {"data.npz": npz(x_train=X, y_train=np.eye(2)[Y], x_test=X, y_test=np.eye(2)[Y])},
    {"train-images-idx3-ubyte": idx(np.zeros((6, 2, 3))), "train-labels-idx1-ubyte": idx(np.arange(6) % 3)},
    {
        "train-images-idx3-ubyte.gz": gzip.compress(idx(np.zeros((6, 2, 3)))),
        "train-labels-idx1-ubyte.gz": gzip.compress(idx(np.arange(6) % 3)),
    },
    {
        f"{label}/{row}.{kind}": image(kind)
        for label in "ab"
        for row, kind in enumerate(("png", "jpeg", "bmp", "tiff", "webp"))
    },
]
FRAGMENTS = [
    b"",
    b"\0",
    b",",
    b"\n",
    b'"',
    b"\xff\xfe",
    b"nan",
    b"1e999",
    b"-1",
    b"\x7f\xff\xff\xff",
    b"\xff\xff\xff\xff",
    "é".encode("latin-1"),
    b"9" * 5000,
]
Edit = tuple[int, int, int, bytes]
"""(file, place, bytes that go, bytes that come)."""
edits = st.lists(
    st.tuples(
        st.integers(0, 9),
        st.integers(0, 1 << 20),
        st.integers(0, 9),
        st.sampled_from(FRAGMENTS) | st.binary(max_size=9),
    ),
    min_size=1,
    max_size=4,
)
columns = st.builds(
    LoadOptions,
    st.none() | st.sampled_from("aby"),
    st.sampled_from([(), ("a",), ("b", "a")]),
    st.sampled_from([(), ("a",)]),
    st.booleans(),
)


def read(files: dict[str, bytes], wanted: LoadOptions = LoadOptions()) -> Any:
    with TemporaryDirectory() as folder:
        for name, content in files.items():
            path = Path(folder, name)
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(content)
        try:
            return load_dataset("mine", {"mine": folder}, {}, wanted)
        except DataError as error:
            text = str(error)
            assert text.encode() and "\n" not in text and (folder in text or text.startswith("data.")), text
            raise


def edited(files: dict[str, bytes], changes: list[Edit]) -> dict[str, bytes]:
    files = dict(files)
    for file, place, gone, new in changes:
        name = sorted(files)[file % len(files)]
        at = place % (len(files[name]) + 1)
        files[name] = files[name][:at] + new + files[name][at + gone :]
    return files


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore")
@settings(max_examples=example_count(400))
@given(files=st.sampled_from(FOLDERS), changes=edits, wanted=columns)
def test_a_damaged_file_is_read_or_refused_in_a_sentence(
    files: dict[str, bytes], changes: list[Edit], wanted: LoadOptions
):
    try:
        dataset = read(edited(files, changes), wanted)
    except DataError:
        pass
    else:
        assert len(dataset.train_x) == len(dataset.train_y) > 0
        assert np.isfinite(dataset.train_x.astype(np.float32)).all()
        assert wanted.regression or set(np.unique(dataset.train_y)) <= set(range(dataset.classes))


dtypes = st.sampled_from(
    [
        "<f2",
        ">f4",
        "<f8",
        "g",
        "<u2",
        ">u4",
        "<u8",
        "i1",
        ">i8",
        "?",
        "<c8",
        "<U3",
        "S2",
        "<M8[s]",
        "<m8[s]",
        "i4,f4",
        "O",
        "V3",
    ]
)
shapes = st.lists(st.integers(0, 4), max_size=4).map(tuple)


@pytest.mark.thorough
@settings(max_examples=example_count(300))
@given(x=dtypes, x_shape=shapes, y=dtypes, y_shape=shapes, fill=st.integers(0, 255), numbers=st.booleans())
def test_arrays_of_any_kind_are_read_or_refused_in_a_sentence(
    x: str, x_shape: Any, y: str, y_shape: Any, fill: int, numbers: bool
):
    def array(kind: str, shape: tuple[int, ...]) -> np.ndarray:
        if kind == "O":
            return np.full(shape, None, dtype=object)
        dtype = np.dtype(kind)
        return np.frombuffer(bytes([fill]) * int(dtype.itemsize * np.prod(shape)), dtype).reshape(shape)

    try:
        dataset = read({"data.npz": npz(x=array(x, x_shape), y=array(y, y_shape))}, LoadOptions(regression=numbers))
    except DataError:
        pass
    else:
        import torch

        torch.from_numpy(dataset.train_x)[[0]].to(torch.float32), torch.from_numpy(dataset.train_y)


@pytest.mark.parametrize("byte_order", "<>")
def test_text_is_read_in_either_byte_order_and_refused_beyond_unicode(byte_order: str):
    words = np.array(["größe", "猫🐈"], f"{byte_order}U5")[Y]
    assert set(read({"data.npz": npz(x=X, y=words)}).train_y) == {0, 1}
    damaged = np.frombuffer(b"\x01" * words.nbytes, words.dtype)
    with pytest.raises(DataError, match="array y holds damaged text; write it again"):
        read({"data.npz": npz(x=X, y=damaged)})


@pytest.fixture(scope="module")
def bombs() -> dict[str, dict[str, bytes]]:
    """Small files of much content, all of it zeros."""
    header = idx(np.zeros((0, 9000, 9000)))[:4] + struct.pack(">3I", 6, 9000, 9000)
    labels = {"train-labels-idx1-ubyte": idx(np.arange(6) % 3)}
    array = io.BytesIO()
    with zipfile.ZipFile(array, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("y.npy", _npy((20,), bytes(160)))
        archive.writestr("x.npy", _npy((20, 1_000_000), bytes(160_000_000)))
    lying = io.BytesIO()
    with zipfile.ZipFile(lying, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("y.npy", _npy((20,), bytes(160)))
        archive.writestr("x.npy", _npy((20, 10**12), bytes(160)))
    large = image("png", (9000, 9000))
    return {
        "idx": {"train-images-idx3-ubyte.gz": gzip.compress(header + bytes(40_000_000)), **labels},
        "idx that goes on": {
            "train-images-idx3-ubyte.gz": gzip.compress(idx(np.zeros((6, 2, 3))) + bytes(40_000_000)),
            **labels,
        },
        "npz": {"data.npz": array.getvalue()},
        "npz that lies": {"data.npz": lying.getvalue()},
        "image": {"a/1.png": large},
        "second image": {"a/1.png": image("png"), "a/2.png": large},
    }


def _npy(shape: tuple[int, ...], content: bytes) -> bytes:
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(header, {"descr": "<f8", "fortran_order": False, "shape": shape})
    return header.getvalue() + content


@pytest.mark.parametrize("kind", ["idx", "idx that goes on", "npz", "npz that lies", "image", "second image"])
def test_a_decompression_bomb_is_refused_within_the_memory_limit(
    kind: str, bombs: dict[str, dict[str, bytes]], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(arrays, "memory_bytes", lambda: MEMORY_BYTES)
    tracemalloc.start()
    try:
        with pytest.raises(
            DataError, match=r"needs .* of memory, but only|declares shape .* but holds|has 9000 x 9000 pixels"
        ):
            read(bombs[kind], LoadOptions(image=ImageSection(broken="refuse")))
        assert tracemalloc.get_traced_memory()[1] < 2 * MEMORY_BYTES
    finally:
        tracemalloc.stop()
