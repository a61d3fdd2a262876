"""`fogctl predict` on videos and cameras."""

from __future__ import annotations

import json
import socket
import tracemalloc
from contextlib import redirect_stdout
from types import SimpleNamespace

import av
import numpy as np
import onnx
import pytest
from PIL import Image

from fog_common.wire.data.inputs import Inputs
from fog_common.wire.data.media import ImageInput
from fogctl.show.frames import print_frames
from fogctl.show.output import Output
from foglearn.answers.video_source import video_source
from support.belts import filmed, moving
from support.cameras import write_clip
from support.cli import run
from support.predicting import predict, predict_error, write_result
from support.wav import tone, wav

ROWS = "fog_agent.sources.video_frames.video_rows"
DARK = np.zeros((3, 8, 8), np.float32)


def write_video(file, repeats=1, **options):
    """Write 10 frames a second, with a dark second and then a bright one for each repeat."""
    with av.open(file, "w", options=options) as container:
        stream = container.add_stream("mpeg4", 10, width=64, height=48)
        for brightness in ([20] * 10 + [230] * 10) * repeats:
            container.mux(stream.encode(av.VideoFrame.from_image(Image.new("RGB", (64, 48), (brightness,) * 3))))
        container.mux(stream.encode())
    return file


@pytest.fixture
def video(tmp_path):
    return write_video(tmp_path / "belt.mp4")


@pytest.fixture
def result(tmp_path):
    inputs = Inputs((3, 8, 8), (128.0,), (64.0,), classes=("dark", "bright"), image=ImageInput((8, 8)))
    return write_result(tmp_path, inputs)


def test_each_frame_gets_the_answer_of_the_same_image_as_a_file(capsys, tmp_path, result, video):
    found = predict(capsys, result, video)
    assert [(answer["time"], answer["class"]) for answer in found["answers"]] == [
        (frame / 10, "dark" if frame < 10 else "bright") for frame in range(20)
    ]
    assert (found["frames"], found["counts"], found["interrupted"]) == (20, {"dark": 10, "bright": 10}, False)
    Image.new("RGB", (64, 48), (230,) * 3).save(tmp_path / "bright.png")
    (photo,) = predict(capsys, result, tmp_path / "bright.png")["answers"]
    assert found["answers"][-1]["probability"] == pytest.approx(photo["scores"]["bright"], abs=0.01)


def test_a_line_for_each_frame_and_a_summary(capsys, result, video):
    code, output, errors = run(capsys, "predict", result, str(video), "--rate", "2", "--for", "0.02m")
    assert (code, errors) == (0, "")
    assert [line.split()[:2] for line in output.splitlines()] == [
        ["time", "answer"],
        ["0:00:00.000", "dark"],
        ["0:00:00.500", "dark"],
        ["0:00:01.000", "bright"],
        [],
        ["3", "frames"],
        ["dark", "2"],
        ["bright", "1"],
    ]


def test_an_onnx_file_gets_the_pixels_in_its_declared_scale(capsys, tmp_path, video):
    proto = onnx.parser.parse_model(
        '<ir_version: 8, opset_import: ["": 17]> g (float[N,3,8,8] x) => (float[N] y) '
        "{ y = ReduceMean<axes=[1,2,3], keepdims=0>(x) }"
    )
    onnx.helper.set_model_props(proto, {"foglearn.image": json.dumps({"scale": [0, 1], "fit": "stretch"})})
    onnx.save(proto, tmp_path / "mean.onnx")
    answers = predict(capsys, tmp_path / "mean.onnx", video, "--rate", "1")["answers"]
    assert [answer["value"] for answer in answers] == pytest.approx([20 / 255, 230 / 255], abs=0.015)


def test_ctrl_c_ends_with_the_summary(capsys, monkeypatch, result):
    def rows(*_):
        yield 0.0, DARK, SimpleNamespace(seen=(0.0, 0.0, 1.0, 1.0))
        raise KeyboardInterrupt

    monkeypatch.setattr(ROWS, rows)
    found = predict(capsys, result, "rtsp://admin:secret@127.0.0.1/main?password=secret")
    assert (found["source"], found["counts"], found["interrupted"]) == ("rtsp://127.0.0.1", {"dark": 1}, True)
    code, output, _ = run(capsys, "predict", result, "/dev/video0")
    assert code == 0 and "1 frame from 0.0 s of /dev/video0, until you stopped it" in output


def test_the_duration_ends_the_wait_for_a_camera_that_has_fallen_silent(capsys, monkeypatch, result):
    def send_one_frame(reader):
        reader._keep(av.VideoFrame.from_image(Image.new("RGB", (64, 48))))
        reader._stopped.wait()

    monkeypatch.setattr("fog_agent.sources.frame_reader.FrameReader.run", send_one_frame)
    assert predict(capsys, result, "/dev/video0", "--parts", "--for", "0.01s")["answers"] == []
    found = predict(capsys, result, "/dev/video0", "--for", "0.2s")
    assert (found["frames"], found["interrupted"]) == (1, False)


def test_the_answers_of_a_long_video_are_not_kept_in_memory(tmp_path):
    answers = ({"time": frame / 25, "class": "ok", "probability": 0.5} for frame in range(5000))
    with open(tmp_path / "out.json", "w") as file, redirect_stdout(file):
        tracemalloc.start()
        print_frames(Output(json=True), {"source": '"answers": ['}, (), answers)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert len(json.loads((tmp_path / "out.json").read_text())["data"]["answers"]) == 5000
    assert peak_bytes < 500_000


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("rtsp://admin@127.0.0.1:554/main", "rtsp://admin:a%2Fb%401@127.0.0.1:554/main"),
        ("rtsp://127.0.0.1/main?user=admin&pwd={password}", "rtsp://127.0.0.1/main?user=admin&pwd=a%2Fb%401"),
    ],
)
def test_the_password_may_come_from_a_file(tmp_path, address, expected):
    (tmp_path / "password").write_text("a/b@1\n")
    assert video_source([address], str(tmp_path / "password")).rtsp == expected


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("predict RESULT rtsp://admin:secret@HOST/main?pwd=secret", "rtsp://127.0.0.1"),
        ("predict RESULT rtsp://admin:secret/1@HOST/main", "expected a file, or a camera's address"),
        ("predict RESULT ftp://admin:secret@HOST/main", "expected a file, or a camera's address"),
        ("predict RESULT rtsp://admin:secret@HOST/main rows.csv", "one video or camera"),
        ("predict RESULT front=rtsp://admin:secret@HOST/main", "expected a file, or a camera's address"),
        ("predict rtsp://admin:secret@HOST/main RESULT", "the model comes first"),
        ("infer m rtsp://admin:secret@HOST/main", "fogctl serve MODEL --source NAME"),
        ("infer m belt.MP4", "fogctl predict RESULT SOURCE"),
    ],
)
def test_no_error_has_the_password(capsys, result, arguments, words):
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        arguments = arguments.replace("HOST", f"127.0.0.1:{closed_port.getsockname()[1]}").replace("RESULT", result)
        code, output, errors = run(capsys, *arguments.split(), "--json", "--debug")
    assert code == 2 and words in output and "secret" not in output + errors


def test_what_cannot_be_tried_gets_a_clear_error(capsys, monkeypatch, tmp_path, result, video):
    (tmp_path / "half.mp4").write_bytes(video.read_bytes()[:500])
    (tmp_path / "sound.mkv").write_bytes(wav(tone(440, 8000), 8000))
    assert "half.mp4: " in predict_error(capsys, result, tmp_path / "half.mp4")
    assert "no video" in predict_error(capsys, result, tmp_path / "sound.mkv")
    assert "does not exist" in predict_error(capsys, result, tmp_path / "gone.mp4")
    assert "only to a video" in predict_error(capsys, result, "rows.csv", "--rate", "1")
    assert "does not take images" in predict_error(capsys, write_result(tmp_path), video)
    monkeypatch.setattr("fog_common.cli.extras.find_spec", lambda name: None)
    assert "foglearn[video]" in predict_error(capsys, result, video)


def test_a_file_that_opens_but_lacks_its_end_is_not_taken_for_a_whole_one(capsys, tmp_path, result):
    indexed, unindexed = write_video(tmp_path / "a.mp4", 8, movflags="faststart"), write_video(tmp_path / "a.mkv", 8)
    for file in (indexed, unindexed):
        assert predict(capsys, result, file, "--rate", "0.2")["notes"] == []
        file.write_bytes(file.read_bytes()[: file.stat().st_size * 2 // 3])
    assert "a.mp4 is truncated" in predict_error(capsys, result, indexed)
    assert predict(capsys, result, indexed, "--for", "1s")["frames"] == 10
    assert "may be truncated" in predict(capsys, result, unindexed)["notes"][-1]


def test_one_answer_for_each_part(capsys, tmp_path, result):
    clip = write_clip(tmp_path / "parts.mp4", filmed(moving() * 2))
    assert [answer["part"] for answer in predict(capsys, result, clip, "--parts")["answers"]] == [1, 2]
    assert f"2 parts in {clip}" in run(capsys, "predict", result, str(clip), "--parts")[1]
    assert "--parts applies only to a video" in run(capsys, "predict", result, "photo.png", "--parts")[2]
