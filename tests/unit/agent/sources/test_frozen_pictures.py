"""A camera that repeats one picture has failed, and one that shows a still scene has not."""

from __future__ import annotations

from itertools import cycle, islice

import av
import numpy as np
import pytest

from fog_agent.sources.decoder import FrameView
from fog_agent.sources.decoder_messages import Open, PartSettings
from fog_agent.sources.frame_reader import FrameReader
from fog_agent.sources.frozen_pictures import FROZEN, FrozenPicture
from fog_agent.sources.image_rows import WHOLE_IMAGE
from fog_common.wire.data.media import ImageInput
from support.belts import BELT, filmed, moving
from support.cameras import write_clip
from support.real_data import real_data

FPS = 4
PICTURE = filmed([BELT])[0]


def decoded(tmp_path, pictures, fps=FPS, **encoding):
    with av.open(str(write_clip(tmp_path / "clip.mkv", pictures, fps=fps, **encoding))) as file:
        return list(file.decode(video=0))


def frozen_at(frames, fps=FPS):
    """Return the seconds at which the picture counts as frozen."""
    picture, times = FrozenPicture(), []
    for index, frame in enumerate(frames):
        picture.follow(index / fps, frame)
        times += [index / fps] if picture.problem else []
    return times


def raw(picture, is_keyframe=True):
    frame = av.VideoFrame.from_ndarray(picture, "rgb24")
    frame.key_frame = is_keyframe
    return frame


@pytest.mark.parametrize("encoding", [{"codec": "mjpeg"}, {"quality": 18}, {"quality": 35}], ids=str)
def test_a_picture_is_frozen_after_a_minute_and_until_it_moves(tmp_path, encoding):
    pictures = filmed(moving()[10:22]) + [PICTURE] * (90 * FPS - 12) + filmed(moving()[10:])
    times = frozen_at(decoded(tmp_path, pictures, **encoding))
    assert 63 <= times[0] <= 85  # after a movement, an encoder's quality takes a while to settle
    assert times == list(np.arange(times[0], 90, 1 / FPS))


@pytest.mark.parametrize("encoding", [{"codec": "mjpeg"}, {"quality": 35}], ids=str)
def test_a_still_scene_with_noise_is_not_frozen(tmp_path, encoding):
    assert not frozen_at(decoded(tmp_path, filmed([BELT] * 70 * FPS), **encoding))


def test_a_clock_at_the_edge_does_not_hide_a_frozen_picture():
    pictures = [PICTURE.copy() for _ in range(62)]
    for second, picture in enumerate(pictures):
        picture[2:10, second : second + 8] = 255
    assert frozen_at(map(raw, pictures), fps=1) == [60, 61]


def test_a_snapshot_that_is_renewed_only_now_and_then_is_not_frozen():
    assert not frozen_at([raw(picture) for picture in filmed([BELT] * 6) for _ in range(45)], fps=1)


def test_equal_frames_between_rare_keyframes_prove_nothing():
    frames = [raw(picture, second == 0) for picture in filmed([BELT] * 3) for second in range(120)]
    assert not frozen_at(frames, fps=1)


@pytest.mark.parametrize(("order", "is_frozen"), [((0, 1, 1, 1), True), ((0, 1, 2, 3), False)])
def test_keyframes_that_come_back_are_frozen_only_if_many_repeat_the_one_before(order, is_frozen):
    pictures = filmed([BELT] * 4)
    frames = [raw(pictures[number], is_keyframe) for number in order for is_keyframe in (True, False)]
    assert bool(frozen_at(frames * 20, fps=2)) == is_frozen


def test_a_belt_that_compression_has_made_plain_is_not_frozen():
    assert not frozen_at([raw(np.full_like(PICTURE, 100))] * 70, fps=1)


def played(path, parts=None, loops=25):
    """Play a file as fast as it decodes, and return the reader with its reports."""
    reports = []
    reader = FrameReader(Open("video", str(path), 1000, WHOLE_IMAGE, parts=parts), reports.append)
    reader._sleep_until = lambda _: None
    for _ in range(loops):
        with av.open(str(path)) as file:
            reader._play(file)
    reader._send_report()
    return reader, reports


@pytest.mark.parametrize("parts", [None, PartSettings((0.2, 0.2, 0.8, 0.8), 1.0)], ids=["frames", "parts"])
def test_a_reader_reports_a_frozen_picture_once(tmp_path, parts):
    _, reports = played(write_clip(tmp_path / "a.mkv", [PICTURE] * 3, fps=1, codec="mjpeg"), parts)
    assert reports[-1].blindness == FROZEN
    assert sum(report.faults.get("no_picture", 0) for report in reports) == 1


def test_a_frozen_frame_gets_a_warning_even_if_unchanged_frames_are_skipped(tmp_path):
    reader, _ = played(write_clip(tmp_path / "a.mkv", [PICTURE] * 3, fps=1, codec="mjpeg"))
    frozen, view = reader.frames.take(0, 0), FrameView(WHOLE_IMAGE, ImageInput((8, 8)))
    frames = [frozen._replace(problem="", number=0), frozen, frozen._replace(problem="", number=10**6)]
    assert [view.converted_if_changed(each).problem for each in frames] == ["", FROZEN, ""]


def test_the_loop_of_a_file_is_no_repetition_by_the_camera(tmp_path):
    _, reports = played(write_clip(tmp_path / "a.mkv", [PICTURE] * 2, fps=2), loops=70)
    assert not any(report.blindness for report in reports)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("clip", "first", "last"),
    [("bottle-detection", 232, 295), ("car-detection", 0, 53), ("one-by-one-person-detection", 0, 59)],
)
def test_still_stretches_of_real_clips_are_not_frozen_at_a_low_bit_rate(tmp_path, clip, first, last):
    with av.open(str(real_data("videos") / f"{clip}.mp4")) as file:
        stretch = list(islice(file.decode(video=0), first, last))
    pictures = [frame.to_ndarray(format="rgb24", threads=1) for frame in stretch]
    for frames in (stretch, decoded(tmp_path, pictures, fps=10, quality=40)):
        assert not frozen_at(islice(cycle(frames), 900), fps=10)
    repeated = decoded(tmp_path, pictures[:1] * 50, fps=10, quality=28)
    assert frozen_at(islice(cycle(repeated), 900), fps=10)
