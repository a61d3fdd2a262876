"""Frames of video files become the rows that training would make of the same pictures."""

from __future__ import annotations

import errno
import os
from io import BytesIO
from types import SimpleNamespace

import av
import numpy as np
import pytest
from PIL import Image

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.frame_converter import FrameConverter
from fog_agent.sources.video_frames import video_rows
from fog_agent.sources.video_input import explain
from fog_common.errors import ConfigError
from fog_common.wire.data.media import DeclaredImage, ImageInput
from fog_learning.data.images.pixels import fit_image
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.media import file_rows
from fog_learning.serving.inference.messages import InferAnswer
from foglearn.answers.video import frame_answers
from support.cameras import BLUE, GREEN, RED, has_colour, image_signature, plain_image, write_clip


def scene(width=320, height=240):
    """Return a picture with strong colours and no symmetry."""
    blocks = np.random.default_rng(0).integers(20, 236, (4, 5, 3), np.uint8)
    return np.asarray(Image.fromarray(blocks).resize((width, height), Image.Resampling.BILINEAR))


def row_from_file(image, signature):
    file = BytesIO()
    Image.fromarray(image).save(file, "PNG")
    return file_rows([file.getvalue()], signature)[0]


def counting_clip(path, frames=20, **options):
    return write_clip(path, [plain_image((10 * index,) * 3) for index in range(frames)], fps=10, **options)


@pytest.mark.parametrize(
    ("name", "size", "options"),
    [
        ("h264.mp4", (320, 240), {}),
        ("bt709.mp4", (320, 240), {"colorspace": "itu709"}),
        ("full.mkv", (320, 240), {"colorspace": "itu709", "full_range": True}),
        ("h265.mp4", (320, 240), {"codec": "libx265"}),
        ("ten-bits.mp4", (320, 240), {"pixel_format": "yuv420p10le"}),
        ("mjpeg.avi", (320, 240), {"codec": "mjpeg"}),
        ("odd.mov", (321, 239), {"pixel_format": "yuv444p"}),
        ("tiny: 100%d é.ts", (24, 18), {"pixel_format": "yuv444p", "quality": 4}),
    ],
)
def test_a_frame_gives_the_row_of_the_same_picture_in_a_file(tmp_path, name, size, options):
    signature = image_signature(ImageInput((32, 32)))
    clip = write_clip(tmp_path / name, [scene(*size)] * 3, **options)
    _, row, _ = next(video_rows(str(clip), signature, None))
    assert row.dtype == np.float32
    assert np.abs(row - row_from_file(scene(*size), signature)).mean() < 2


@pytest.mark.parametrize(
    "image",
    [
        ImageInput((24, 40), fit="pad"),
        ImageInput((24, 40), channels=1, fit="stretch", resample="nearest"),
        DeclaredImage((28, 28), resize=(32, 32), mean=(9, 50, 99), std=(1, 2, 1), channels_last=True, bgr=True),
    ],
)
def test_a_frame_is_fitted_and_scaled_as_the_model_declares(tmp_path, image):
    signature = image_signature(image)
    ((_, row, _),) = video_rows(str(write_clip(tmp_path / "clip.mp4", [scene()])), signature, None)
    expected = row_from_file(scene(), signature)
    assert row.shape == expected.shape
    assert np.abs(row - expected).mean() < 2


@pytest.mark.parametrize("turns", [0, 1, 2, 3])
def test_the_region_is_a_part_of_the_upright_picture(tmp_path, turns):
    clip = write_clip(tmp_path / "clip.mp4", [np.rot90(scene(), -turns).copy()], rotation=90 * turns)
    with av.open(str(clip)) as file:
        frame = next(file.decode(video=0))
    converter = FrameConverter((0.5, 0.25, 1, 1))
    expected = fit_image(Image.fromarray(scene()[60:, 160:]), ImageInput((16, 16)))
    assert converter.image(frame).size == (160, 180)
    assert np.abs(converter.pixels(frame, ImageInput((16, 16))) - expected.astype(int)).mean() < 2


@pytest.mark.parametrize(("side", "max_error"), [(32, 0.3), (224, 0.7)])
def test_the_fast_reduction_keeps_the_fine_detail_and_the_crop_of_training(side, max_error):
    spots = np.random.default_rng(0).integers(96, 160, (side, 2 * side, 3), np.uint8)
    image = Image.fromarray(spots).resize((1280, 720))
    pixels = FrameConverter().pixels(av.VideoFrame.from_image(image), ImageInput((side, side)))
    assert np.abs(pixels - fit_image(image, ImageInput((side, side))).astype(int)).mean() < max_error


def test_a_region_smaller_than_a_pixel_has_one():
    frame = av.VideoFrame.from_ndarray(plain_image(GREEN), format="rgb24")
    assert has_colour(FrameConverter((0.999, 0.999, 1, 1)).pixels(frame, ImageInput((8, 8))), GREEN)


@pytest.mark.parametrize("name", ["clip.mp4", "clip.mkv", "clip.ts"])
@pytest.mark.parametrize(
    ("rate", "frames"), [(None, range(20)), (50, range(20)), (10, range(20)), (2, [0, 5, 10, 15]), (0.1, [0])]
)
def test_a_file_is_read_once_at_the_rate_in_video_time(tmp_path, name, rate, frames):
    rows = list(video_rows(str(counting_clip(tmp_path / name)), image_signature(), rate))
    assert [seconds for seconds, _, _ in rows] == pytest.approx([frame / 10 for frame in frames])
    assert [round(row.mean() / 10) for _, row, _ in rows] == list(frames)


def test_time_goes_on_in_joined_recordings_of_different_sizes(tmp_path):
    first = write_clip(tmp_path / "1.ts", [plain_image(RED)] * 5, fps=10)
    second = write_clip(tmp_path / "2.ts", [plain_image(BLUE, 128, 72)] * 5, fps=10)
    (tmp_path / "both.ts").write_bytes(first.read_bytes() + second.read_bytes())
    rows = list(video_rows(str(tmp_path / "both.ts"), image_signature(), None))
    assert [seconds for seconds, _, _ in rows] == pytest.approx([frame / 10 for frame in range(10)])
    assert [has_colour(row, BLUE) for _, row, _ in rows] == [False] * 5 + [True] * 5


def test_a_stream_without_timestamps_gives_every_frame(tmp_path):
    rows = list(video_rows(str(counting_clip(tmp_path / "raw.h264")), image_signature(), None))
    assert [seconds for seconds, _, _ in rows] == pytest.approx([frame / 10 for frame in range(20)])


def test_a_damaged_packet_is_named_and_the_rest_is_read(tmp_path, caplog):
    clip = counting_clip(tmp_path / "clip.mp4")
    with av.open(str(clip)) as file:
        position = list(file.demux(video=0))[3].pos
    content = clip.read_bytes()
    clip.write_bytes(content[:position] + b"\xff" * 8 + content[position + 8 :])
    seconds, row, _ = list(video_rows(str(clip), image_signature(), None))[-1]
    assert (seconds, round(row.mean() / 10)) == (pytest.approx(1.9), 19)
    assert "is damaged in 1 of its packets" in caplog.text


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("list.mp4", "ffconcat version 1.0\nfile other.ts\n"),
        ("list.m3u8", "#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXTINF:2,\nother.ts\n#EXT-X-ENDLIST\n"),
        ("empty.mp4", ""),
        ("text.mp4", "no video\n"),
    ],
)
def test_a_file_without_frames_of_its_own_is_refused(tmp_path, name, content):
    counting_clip(tmp_path / "other.ts")
    (tmp_path / name).write_text(content)
    with pytest.raises(ConfigError, match=f"{name}: the file is no video"):
        next(video_rows(str(tmp_path / name), image_signature(), None))


def test_other_bad_locations_are_explained(tmp_path):
    os.mkfifo(tmp_path / "pipe.mp4")
    for location, message in (
        (tmp_path / "missing.mp4", "there is no such file"),
        (tmp_path / "pipe.mp4", "this is not a file"),
        (f"concat:{counting_clip(tmp_path / 'clip.ts')}", "there is no such file"),
        ("/dev/v4l/by-id/no-such-camera", "there is no such device"),
        ("rtsp://admin:secret/more@127.0.0.1/main", "write / as %2F"),
    ):
        with pytest.raises(ConfigError, match=message) as caught:
            next(video_rows(str(location), image_signature(), None))
        assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("kind", "number", "words"),
    [
        ("device", errno.EBUSY, "busy"),
        ("device", errno.EACCES, "fog-agent install"),
        ("device", errno.EPERM, "fog-agent install"),
        ("device", errno.ENOTTY, "gives no video"),
        ("rtsp", errno.EHOSTUNREACH, "cannot be reached"),
        ("rtsp", errno.EPROTO, "Protocol error"),
    ],
)
def test_an_error_is_explained_without_its_address(kind, number, words):
    with pytest.raises(av.FFmpegError) as caught:
        av.error.err_check(-number, "rtsp://admin:secret@camera/main")
    assert words in explain(kind, caught.value)
    assert "secret" not in explain(kind, caught.value)


def test_a_file_whose_metadata_is_not_utf_8_is_read(tmp_path):
    clip = counting_clip(tmp_path / "clip.mp4")
    assert b"VideoHandler" in clip.read_bytes()
    clip.write_bytes(clip.read_bytes().replace(b"VideoHandler", "Förderband 1".encode("latin-1")))
    assert len(list(video_rows(str(clip), image_signature(), None))) == 20


def test_fogctl_predict_reads_a_whole_file_with_this_release_of_pyav(tmp_path):
    signature = image_signature()
    (output,) = signature.outputs
    answer = InferAnswer((array_tensor(output, np.ones((1, *output.shape[1:]), np.float32)),), 1)
    model = SimpleNamespace(signature=signature, infer=lambda _: ("", answer))
    source = SourceConfig(video=str(write_clip(tmp_path / "clip.mp4", [plain_image(RED)] * 3)))
    assert len(list(frame_answers(model, source, None, None))) == 3
