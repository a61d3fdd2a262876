"""A detector's boxes lie in the pixels of the whole frame or photo, however that was reduced, turned, cut and fitted."""

from __future__ import annotations

import contextlib
import queue
from types import SimpleNamespace

import numpy as np
import pytest
from msgspec import UNSET
from PIL import Image

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.base import Example
from fog_agent.sources.image_rows import WHOLE_IMAGE, model_inputs
from fog_agent.sources.photo_folder import PhotoFolder
from fog_agent.worker.events import feeds
from fog_agent.worker.events.feed import Feed
from fog_agent.worker.events.objects import object_fields
from fog_common.privacy.budget import PrivacyBudget
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.serving.sources import SourceHealth
from fog_learning.methods.serve.plan import Plan
from fog_learning.serving.inference.messages import InferAnswer
from support.cameras import TIMEOUT_S, row_of, started_camera, write_clip
from support.counting import SIDE, counter_signature, head_outputs

WHITE_BOX = [1040, 400, 1280, 640]
RIGHT_PART = (0.5, 0.25, 1.0, 0.75)
PADDED = counter_signature()


def scene() -> np.ndarray:
    pixels = np.full((960, 1600, 3), 20, np.uint8)
    left, top, right, bottom = WHITE_BOX
    pixels[top:bottom, left:right] = 255
    return pixels


def white_box_in(example: Example, signature) -> list[int]:
    """Return the box of an event, for a model that finds what is white in its input."""
    lines, columns = np.nonzero(row_of(example)[0] > 137)
    box = (columns.min(), lines.min(), columns.max() + 1, lines.max() + 1)
    (found,) = object_fields(signature, head_outputs(signature, [(box, 0, 0.9)]), example, (), None)["boxes"]
    return found["box"]


def one_model_pixel(region) -> float:
    return 1600 * (region[2] - region[0]) / SIDE


@pytest.mark.parametrize(("turns", "region"), [(0, WHOLE_IMAGE), (1, RIGHT_PART)])
def test_a_cameras_box_is_in_pixels_of_the_whole_upright_frame(tmp_path, turns, region):
    clip = write_clip(tmp_path / "clip.mp4", [np.rot90(scene(), -turns).copy()] * 3, fps=5, rotation=90 * turns)
    with started_camera(video=str(clip), region=region) as camera:
        (example,) = camera.examples(PADDED, TIMEOUT_S, 1)
    assert white_box_in(example, PADDED) == pytest.approx(WHITE_BOX, abs=one_model_pixel(region))
    assert (row_of(example)[:, 0] == 114).all()


@pytest.mark.parametrize("region", [WHOLE_IMAGE, RIGHT_PART])
@pytest.mark.parametrize("name", ["photo.jpg", "photo.png"])
@pytest.mark.parametrize("image", [{}, {"fit": "stretch"}, {"fit": "crop"}, {"fit": "pad", "pad_at_end": True}])
def test_a_photos_box_is_in_pixels_of_the_whole_upright_photo(tmp_path, region, name, image):
    signature = counter_signature(**image)
    folder = PhotoFolder("drop", SourceConfig(folder=str(tmp_path), region=region))
    folder.poll(0.0)
    exif = Image.Exif()
    exif[0x0112] = 6
    doubled = scene().repeat(2, 0).repeat(2, 1) if name == "photo.jpg" else scene()  # a large JPEG is decoded smaller
    scale = len(doubled) // 960
    Image.fromarray(np.rot90(doubled)).save(tmp_path / name, exif=exif, compress_level=1)
    for now in (3.0, 6.0):
        folder.poll(now)
    (example,) = folder.examples(signature, 0, 1)
    box = np.array(white_box_in(example, signature)) / scale
    assert box == pytest.approx(WHITE_BOX, abs=one_model_pixel(region))


# The region is the lines 200 to 400 of the columns 400 to 800. Its bars take 16 lines of the input at each end.
IN_REGION = Example(
    0.0,
    0.0,
    model_inputs(np.zeros((3, SIDE, SIDE), np.uint8), PADDED),
    {},
    (0.5, 0.125, 1, 0.625),
    (800, 800),
    (0.5, 0.25, 1, 0.5),
)
PETS = head_outputs(PADDED, [((0, 16, 16, 32), 0, 0.9), ((32, 16, 48, 32), 1, 0.4), ((48, 32, 64, 48), 1, 0.2)])


def test_a_box_ends_at_the_edge_of_the_region_and_one_in_the_bars_does_not_count():
    outputs = head_outputs(PADDED, [((-8, 8, 16, 32), 0, 0.9), ((32, 0, 48, 16), 0, 0.8)])
    assert object_fields(PADDED, outputs, IN_REGION, (), None) == {
        "count": 1,
        "counts": {"cat": 1, "dog": 0},
        "boxes": [{"class": "cat", "score": 0.9, "box": [400, 200, 500, 300]}],
    }


@pytest.mark.parametrize(
    ("classes", "min_score", "expected"),
    [
        ((), None, {"cat": 1, "dog": 1}),
        ((), 0.5, {"cat": 1, "dog": 0}),
        ((), 1.0, {"cat": 0, "dog": 0}),
        (("dog",), 0.1, {"dog": 2}),
        (("dog, cat",), None, {"dog": 1, "cat": 1}),
    ],
)
def test_the_job_chooses_the_classes_and_the_score(classes, min_score, expected):
    fields = object_fields(PADDED, PETS, IN_REGION, classes, min_score)
    assert fields["counts"] == expected
    assert fields["count"] == len(fields["boxes"]) == sum(expected.values())


def first_report(plan: Plan, reports_counts: bool = True):
    """Return the state of a feed once it has a problem, or has answered a frame."""
    done = queue.SimpleQueue()
    source = SimpleNamespace(
        start=lambda: None,
        close=lambda: None,
        examples=lambda *_: [IN_REGION],
        health=lambda: SourceHealth(state="live"),
    )
    publisher = SimpleNamespace(
        start=lambda: None,
        close=lambda: None,
        delivery=lambda: None,
        set_roles=lambda _: None,
        set_forgotten=lambda _: None,
        add=done.put,
        set_status=lambda _, problem, *__: (problem and done.put(problem)) or 0.0,
    )
    worker = SimpleNamespace(
        served_versions=ServedVersions("pets", 1, {1: PADDED}),
        submit_request=lambda _, on_reply, _runner: on_reply(InferAnswer(PETS, 1)),
    )
    with contextlib.closing(
        Feed("door", "rtsp", plan, worker, lambda: source, lambda: publisher, reports_counts)
    ) as feed:
        feed.start()
        done.get(timeout=TIMEOUT_S)
        return feed.state()


def test_a_feed_reports_the_counts_unless_the_node_withholds_them():
    assert first_report(Plan(min_score=0.1)).counts == {"dog": 2, "cat": 1}
    assert first_report(Plan(), reports_counts=False).counts is UNSET


@pytest.mark.parametrize(
    ("withhold", "budgets", "expected"),
    [((), {}, True), (("class_counts",), {}, False), ((), {"door": PrivacyBudget(epsilon=8)}, False)],
)
def test_a_privacy_budget_keeps_the_counts_on_the_node_as_withholding_does(
    tmp_path, monkeypatch, withhold, budgets, expected
):
    allowed = []
    monkeypatch.setattr(
        feeds,
        "Feed",
        lambda *_, reports_counts, reports_alarms, **__: allowed.extend({reports_counts, reports_alarms}),
    )
    sources = {"door": SimpleNamespace(kind="rtsp", names_machines=False, traits=SimpleNamespace(gives="photos"))}
    setup = SimpleNamespace(
        sources=sources,
        brokers={},
        metrics=True,
        withhold=withhold,
        privacy_budgets=budgets,
        state_dir=tmp_path,
        job="j",
        alarms=None,
        machine_place=lambda *_: None,
    )
    feeds.Feeds(None, setup, "pets", SimpleNamespace(sources=("door",), events=None))
    assert allowed == [expected]


def test_a_version_without_a_chosen_class_fails_instead_of_counting_none():
    report = first_report(Plan(count_classes=("cow",)))
    assert (report.state, report.answers) == ("failed", 0)
    assert report.problem.startswith("the model has no class 'cow'")
