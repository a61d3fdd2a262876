"""Which frames of a camera count as unchanged."""

from __future__ import annotations

import av
import numpy as np
import pytest
from bench.sources.skipping import compare

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.decoder import LOOK_AGAIN_S, FrameView
from fog_agent.sources.frame_reader import ArrivedFrame
from fog_agent.sources.image_rows import WHOLE_IMAGE
from fog_common.wire.data.media import ImageInput
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.drift_statistics import DriftDetector, features_of
from support.cameras import image_signature, row_of
from support.real_data import real_data

IMAGE = ImageInput((112, 112))
SCENE = np.kron(np.random.default_rng(0).integers(60, 160, (7, 7, 3)), np.ones((32, 32, 1)))


def shown(pictures, step_s=1.0, region=WHOLE_IMAGE):
    """Return, for each picture, the index of the one whose pixels the model gets."""
    view, indices = FrameView(region, IMAGE), []
    for index, picture in enumerate(pictures):
        frame = av.VideoFrame.from_ndarray(picture.clip(0, 255).astype(np.uint8))
        taken = view.converted_if_changed(ArrivedFrame(frame, index * step_s, index * step_s, index + 1))
        assert (taken.time, taken.number) == (index * step_s, index + 1)
        indices.append(round(taken.converted_at / step_s))
    return indices


def with_spot(colour):
    picture = SCENE.copy()
    picture[40:48, 40:48] += colour
    return picture


def test_noise_is_no_change_but_a_small_spot_or_another_colour_is():
    noisy = SCENE + np.random.default_rng(1).normal(0, 5, SCENE.shape)
    assert shown([SCENE, noisy, with_spot(30), with_spot(30), with_spot((50, 10, 30))]) == [0, 0, 2, 2, 4]


def test_a_change_outside_the_region_does_not_count():
    assert shown([SCENE, with_spot(90)], region=(0.5, 0, 1, 1)) == [0, 0]


def test_a_slow_change_adds_up():
    assert shown([SCENE + 5 * step for step in range(7)]) == [0, 0, 0, 3, 3, 3, 6]


def test_the_model_looks_again_after_a_while():
    assert shown([SCENE] * 5, step_s=LOOK_AGAIN_S / 2) == [0, 0, 2, 2, 4]


def test_a_dim_scene_that_turns_blank_or_changes_its_resolution_has_changed():
    dim = SCENE // 10
    assert shown([dim, np.full_like(dim, 11)]) == [0, 1]
    assert shown([SCENE, SCENE[::2, ::2]]) == [0, 1]


@pytest.mark.parametrize(("freezes", "cause"), [(False, None), (True, "frozen")])
def test_drift_tells_a_frozen_camera_from_a_still_scene_whose_frames_are_skipped(freezes, cause):
    rng, signature = np.random.default_rng(0), image_signature(ImageInput((28, 28)))
    detector, repeats = DriftDetector(Drift().window_rows, Drift().reference_windows), round(LOOK_AGAIN_S)
    for look in range(500):
        if look < 300 or not freezes:
            picture = (SCENE[::8, ::8] + rng.normal(0, 3, (28, 28, 3))).transpose(2, 0, 1)[None]
            features = features_of(signature, {"input": picture}, rng.normal(0, 0.1, (1, 2)))
        detector.add({name: values.repeat(repeats) for name, values in features.items()})
    assert detector.record.drift_state.cause == cause


@pytest.mark.parametrize("keys", [{"folder": "/srv/gate"}, {"video": "belt.mp4", "parts": True}])
def test_photos_and_parts_cannot_be_skipped(keys):
    with pytest.raises(ValueError, match="skip_unchanged: "):
        SourceConfig(**keys, skip_unchanged=True)


@pytest.mark.parametrize("name", ["bottle-detection", "car-detection", "one-by-one-person-detection"])
def test_skipping_leaves_the_events_of_a_real_clip_as_they_are(name):
    clip = real_data("videos") / f"{name}.mp4"
    first_rows = []

    def differs_from_first_frame(example):
        first_rows[:] = first_rows or [row_of(example)]
        return {"class": str((np.abs(row_of(example) - first_rows[0]).max(0) > 40).mean() > 0.02)}

    found = compare(clip, image_signature(ImageInput((32, 32))), differs_from_first_frame, rate=2)
    assert len(found.events) > 1 and found.computed < found.frames
    assert found.events_with_skipping == found.events
