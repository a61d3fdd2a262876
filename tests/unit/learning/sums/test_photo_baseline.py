"""The baseline for photos, on made-up features. `test_inspection.py` has whole jobs."""

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, FogError, OpError
from fog_learning.core.arrays import Arrays
from fog_learning.data import Dataset
from fog_learning.models.photo_baseline import (
    PHOTO_BASELINES_TENSOR,
    Camera,
    PhotoBaselines,
    Tallies,
    read_photo_baselines,
)
from fog_learning.sums.baseline.photos.camera import CameraFit, Photos, most_unusual
from fog_learning.sums.baseline.photos.fleet import as_sent, empty_sums, join_baselines
from fog_learning.sums.baseline.photos.places import PlaceModel, histogram_of, sums_of, threshold_of
from fog_learning.training.backends.baseline.photos import photo_parts, unused_test_notes

SHAPE = (24, 6, 6)


def unit(x):
    return (x / np.linalg.norm(x, axis=-1, keepdims=True)).astype(np.float32)


def parts(count, scene=0, seed=0):
    rng = np.random.default_rng([scene, 99])
    usual = rng.normal(size=(36, 24)) + rng.normal(size=24)
    return unit(usual + np.random.default_rng(seed).normal(0, 0.4, (count, 36, 24)))


def cracked(x):
    return np.concatenate([x[:, 3::-1], x[:, 4:]], 1)


def photos(*arrays):
    x = np.concatenate(arrays)
    return Photos(x.__getitem__, [f"{row}.jpg" for row in range(len(x))], np.arange(len(x)))


def alarms(fit, x):
    return sum(fit.scorer.score(each) > 1 for each in x)


def test_a_held_out_distance_is_that_of_a_model_without_the_photo():
    x = parts(12)
    model, expected = PlaceModel(sums_of(x)), PlaceModel(sums_of(x[1:])).distance(x[0])
    assert model.held_out_distance(x[0], x[0]) == pytest.approx(expected, rel=0.07)
    assert model.distance(x[0]) < 0.85 * expected


def test_a_few_high_distances_do_not_move_the_threshold():
    usual = np.linspace(1, 1.2, 40)
    assert threshold_of(histogram_of(usual)) == pytest.approx(1.15 + 1.75 * 0.1, rel=0.01)
    assert threshold_of(histogram_of([*usual, 50, 1e9])) == pytest.approx(1.15 + 1.75 * 0.1, rel=0.03)


@pytest.mark.parametrize("odd", [cracked(parts(3, seed=2)), parts(1, scene=1).repeat(3, 0)], ids=["defects", "covered"])
def test_odd_photos_are_named_and_not_learned(odd):
    all_photos = photos(odd, parts(40))
    fit = CameraFit(all_photos)
    assert {each.file for each in most_unusual(all_photos, fit.scores)[:3]} == {"0.jpg", "1.jpg", "2.jpg"}
    assert (fit.is_learned.sum(), alarms(fit, odd), alarms(fit, parts(30, seed=1))) == (40, 3, 0)


def test_two_scenes_in_one_folder_are_each_learned_as_if_alone():
    both = CameraFit(photos(parts(30), parts(20, scene=1)))
    for scene, count in enumerate((30, 20)):
        new = parts(1, scene, seed=1)[0]
        assert both.scorer.score(new) == pytest.approx(CameraFit(photos(parts(count, scene))).scorer.score(new))


def test_many_frames_of_few_parts_do_not_make_the_next_part_a_defect():
    assert alarms(CameraFit(photos(parts(5).repeat(20, 0))), parts(30, seed=1)) == 0


def test_copies_of_one_photo_give_a_usable_baseline():
    fit = CameraFit(photos(parts(1).repeat(10, 0)))
    assert fit.scenes[0].fits(SHAPE)
    assert (alarms(fit, parts(1) + 0.002), alarms(fit, cracked(parts(1)))) == (0, 1)


@pytest.mark.parametrize(("count", "scene", "has_own"), [(6, 0, False), (6, 1, True), (30, 0, True)])
def test_only_a_camera_with_few_photos_like_the_others_takes_the_fleets_baseline(count, scene, has_own):
    own = parts(count, scene, seed=1)
    assert CameraFit(photos(own)).is_better_than(PlaceModel(sums_of([*own, *parts(60)]))) == has_own


@pytest.mark.parametrize(("name", "factor"), [("products", -1), ("products", 9), ("totals", 1e30), ("distances", -1)])
def test_impossible_sums_are_refused(name, factor):
    sums = empty_sums(SHAPE) | as_sent(sums_of(parts(10))) | {"distances": histogram_of([1.0])}
    assert join_baselines(sums, sums, []).pooled.fits(SHAPE)
    sums[name] *= factor
    with pytest.raises(OpError, match="a node is faulty"):
        join_baselines(sums, sums, [])


def test_a_damaged_or_newer_result_is_refused():
    def read(model):
        content = Arrays({PHOTO_BASELINES_TENSOR: np.frombuffer(msgspec.msgpack.encode(model), np.uint8)}).encode()
        return read_photo_baselines("m", content, SHAPE)

    scene = PlaceModel(sums_of(parts(10))).scene(1.0)
    model = PhotoBaselines(scene, (Camera("pi-1", 10),), 10, Tallies())
    assert read(model) == model
    for damaged in (None, replace(scene, means=b""), replace(scene, means=b"\0\x7e" + scene.means[2:])):
        with pytest.raises(ConfigError, match="do not suit"):
            read(replace(model, pooled=damaged))
    with pytest.raises(FogError, match="format version 2"):
        read(replace(model, format=2))


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        *((f"{folder}/a.jpg", (1, 0, 0)) for folder in ("good", "OK", "0_normal", "ok_front", "Gut")),
        *((f"{folder}/a.jpg", (0, 1, 0)) for folder in ("crack", "not_good", "nok", "abnormal")),
        ("a.jpg", (0, 0, 1)),
    ],
)
def test_the_folder_says_whether_a_test_photo_is_good(file, expected):
    x, y = np.zeros((1, *SHAPE)), np.zeros(1, int)
    dataset = Dataset("parts", x, y, x, y, 1, files=(("gut/b.jpg",), (file,)))
    found = photo_parts(dataset)
    assert (len(found.good), len(found.defects), len(unused_test_notes(dataset, found))) == expected
