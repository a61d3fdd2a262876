"""What a source sees of an example: the transforms, and that they depend on nothing but the example."""

from __future__ import annotations

from typing import get_args

import numpy as np
import pytest

from fog_learning.data import DataError
from fog_learning.data.splits.views import apply_view
from fog_learning.job.views import Transform, View, describe_shape_mismatch

TRANSFORMS = get_args(Transform)
IMAGES = np.random.RandomState(0).randint(1, 256, (300, 3, 28, 20)).astype(np.uint8)
IDS = np.arange(300) * 7 - 100


@pytest.mark.parametrize("transform", TRANSFORMS)
@pytest.mark.parametrize("dtype", ["uint8", "float32", "float64", "int32"])
def test_the_view_of_an_example_does_not_depend_on_other_rows(transform: Transform, dtype: str):
    x = IMAGES.astype(dtype)
    all_views = apply_view(x, IDS, View(transform), "view", 1, "a")
    assert all_views.shape == x.shape and all_views.dtype == x.dtype
    some = np.random.RandomState(1).permutation(300)[:40]
    assert np.array_equal(apply_view(x[some], IDS[some], View(transform), "view", 1, "a"), all_views[some])


@pytest.mark.parametrize("transform", ["random_erasure", "random_crop"])
def test_random_numbers_follow_the_seed_the_view_and_the_id(transform: Transform):
    x, ids = np.repeat(IMAGES[:1], 50, 0), np.arange(50)
    one = apply_view(x, ids, View(transform), "view", 1, "a")
    assert len({image.tobytes() for image in one}) > 20
    for other in (("view", 2, "a"), ("view", 1, "b")):
        assert not np.array_equal(apply_view(x, ids, View(transform), *other), one)
    assert not np.array_equal(apply_view(x, ids + 50, View(transform), "view", 1, "a"), one)


def test_flips_turn_rows_and_columns():
    assert np.array_equal(apply_view(IMAGES, IDS, View("horizontal_flip"), "v"), IMAGES[:, :, :, ::-1])
    assert np.array_equal(apply_view(IMAGES, IDS, View("vertical_flip"), "v"), IMAGES[:, :, ::-1])
    assert np.array_equal(apply_view(IMAGES, IDS, View(), "v"), IMAGES)


def test_a_blur_is_a_gaussian_of_five_pixels():
    point = np.zeros((1, 1, 9, 9))
    point[0, 0, 4, 4] = 1
    kernel = np.exp(-0.5 * np.arange(-2, 3) ** 2.0)
    kernel /= kernel.sum()
    blurred = apply_view(point, IDS[:1], View("gaussian_blur"), "v")[0, 0]
    assert np.allclose(blurred[2:7, 2:7], np.outer(kernel, kernel)) and np.isclose(blurred.sum(), 1)
    flat = np.full((1, 1, 3, 3), 200, np.uint8)
    assert np.array_equal(apply_view(flat, IDS[:1], View("gaussian_blur"), "v"), flat), (
        "mirrored at the edges, which stay as bright"
    )


def test_an_erasure_is_one_rectangle_of_2_to_33_percent():
    x = np.ones((2000, 2, 28, 28), np.uint8)
    gone = apply_view(x, np.arange(2000), View("random_erasure"), "v") == 0
    assert np.array_equal(gone[:, 0], gone[:, 1])
    share = gone[:, 0].mean((1, 2))
    assert 0.01 < share.min() < 0.03 and 0.3 < share.max() < 0.36 and 0.15 < share.mean() < 0.2
    assert np.array_equal(gone[:, 0], gone[:, 0].any(2)[:, :, None] & gone[:, 0].any(1)[:, None])
    assert gone[:, 0].any(0).all(), "it may lie anywhere"


def test_a_crop_is_four_fifths_of_each_side_stretched():
    row, column = np.mgrid[0:20.0, 0:20.0]
    x = np.repeat(np.stack([row, column])[None], 500, 0)
    cropped = apply_view(x, np.arange(500), View("random_crop"), "v")
    assert np.allclose(np.diff(cropped[:, 0, 1:-1], axis=1), 0.8) and np.allclose(
        np.diff(cropped[:, 1, :, 1:-1], axis=2), 0.8
    )
    firsts = cropped[:, 0, 0, 0]
    assert set(firsts.tolist()) == {0, 1, 2, 3, 4} and np.allclose(cropped[:, 0, -1, 0] - firsts, 15)


def test_channels_are_selected_in_the_listed_order():
    windows = np.arange(2 * 9 * 4.0).reshape(2, 9, 4)
    assert np.array_equal(apply_view(windows, IDS[:2], View(channels=[5, 3]), "v"), windows[:, [5, 3]])
    table = np.arange(8.0).reshape(2, 4)
    assert np.array_equal(apply_view(table, IDS[:2], View(channels=[2]), "v"), table[:, [2]])


def test_a_view_that_does_not_fit_the_example_shape_is_refused():
    with pytest.raises(
        DataError,
        match=r"no view with channel 4, but its examples have shape \[4\], so the last channel or column is 3",
    ):
        apply_view(np.zeros((2, 4)), IDS[:2], View(channels=[4]), "v")
    with pytest.raises(DataError, match="no view with random_crop, which needs images"):
        apply_view(np.zeros((2, 9, 128)), IDS[:2], View("random_crop"), "v")


def test_views_with_different_channel_counts_are_reported_as_a_mismatch():
    views = {"a": View(channels=[0, 1]), "b": View()}
    assert describe_shape_mismatch(views, None) is None and describe_shape_mismatch(views, (2, 8)) is None
    assert describe_shape_mismatch(views, (3, 8)) == "a: 2, b: 3 channels or columns"
    assert describe_shape_mismatch({**views, "c": View(channels=[0])}, None) == "a: 2, b: all, c: 1 channels or columns"
