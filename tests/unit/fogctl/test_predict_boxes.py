"""`fogctl predict` lists and draws the objects that a detector finds. `fogctl infer` shares all but the model."""

import csv
import io
from pathlib import Path

import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace
from PIL import Image

from fog_common.errors import WireError
from foglearn.answers.drawing import draw_answers
from foglearn.answers.opening import open_model
from foglearn.prediction import Prediction
from support.answers import answers_of
from support.cameras import image_signature, write_clip
from support.cli import run
from support.predicting import predict, predict_error, write_result
from support.spot_detector import GREEN, RED, encoded, spot_model, spots, write_spot_file

RED_FRAME, GREEN_FRAME = (255, 76, 76), (76, 129, 255)
"""The colours in which the first and the second class are drawn."""


@pytest.fixture
def model(tmp_path, monkeypatch):
    """Work in a folder with spots.onnx, and with photos/both.png and photos/none.png."""
    monkeypatch.chdir(tmp_path)
    Path("photos").mkdir()
    Path("photos/both.png").write_bytes(encoded(spots()))
    Path("photos/none.png").write_bytes(encoded(spots(boxes=())))
    return write_spot_file(Path("spots.onnx"))


def printed(capsys, *arguments):
    code, output, errors = run(capsys, "predict", *map(str, arguments))
    assert code == 0, errors
    return output


def assert_frame(image, box, colour, scale):
    """Look at the bottom edge, which no label covers."""
    left, _, right, bottom = (edge * scale for edge in box)
    column = np.asarray(image, int)[bottom - 6 * scale : bottom + 3 * scale, (left + right) // 2]
    assert np.abs(column - colour).max(1).min() < 40


def test_the_table_has_a_line_for_each_box_and_for_a_photo_without_any(model, capsys):
    header, red, green, nothing, summary = map(str.split, printed(capsys, model, "photos").splitlines())
    assert header == ["photo", "class", "score", "left", "top", "right", "bottom"]
    assert (red[:3], green[:3]) == (["both.png", "red", "0.900"], ["both.png", "green", "0.600"])
    assert [*map(int, red[3:])] == pytest.approx(RED, abs=2)
    assert " ".join(nothing) == "none.png (nothing found)"
    assert " ".join(summary) == "1 red, 1 green in 2 photos"


def test_json_has_the_flat_fields_for_each_photo_and_the_total_counts(model, capsys):
    found = predict(capsys, model, "photos")
    both, nothing = found["answers"]
    assert both["boxes"][1] == {"class": "green", "score": 0.6, "box": pytest.approx(GREEN, abs=2)}
    assert (nothing["row"], nothing["count"], nothing["boxes"]) == ("none.png", 0, [])
    assert found["counts"] == both["counts"] == {"red": 1, "green": 1}


def test_class_names_stay_text_in_csv_and_in_the_table(model, capsys):
    write_spot_file(model, ('=1+1, "so"', "猫\x1b[2J"))
    rows = list(csv.DictReader(io.StringIO(printed(capsys, model, "photos", "--csv"))))
    assert [(row["photo"], row["class"], row["score"]) for row in rows] == [
        ("both.png", '\'=1+1, "so"', "0.900"),
        ("both.png", "猫�[2J", "0.600"),
        ("none.png", "", ""),
    ]
    assert "\x1b" not in printed(capsys, model, "photos", "--draw", "marked")


def test_min_score_replaces_the_threshold_of_a_file_and_of_a_served_model(model, capsys):
    write_spot_file(model, min_score=0.7)
    assert predict(capsys, model, "photos")["counts"] == {"red": 1, "green": 0}
    assert predict(capsys, model, "photos", "--min-score", "0.1")["counts"] == {"red": 1, "green": 1}
    served = answers_of(spot_model(), "photos", min_score=0.7)
    assert (served["counts"], served["outputs"]["count"]) == ({"red": 1, "green": 0}, [1, 0])


@pytest.mark.parametrize("is_rollout", [False, True])
def test_a_served_model_gives_the_boxes_below_its_own_score_on_request(model, capsys, monkeypatch, is_rollout):
    Path("photos/turned.jpg").write_bytes(encoded(spots(10), "JPEG", is_turned=True))
    expected = predict(capsys, model, "photos")["answers"]
    served = open_model(model)
    strict = open_model(write_spot_file(model, min_score=0.7))
    monkeypatch.setattr(served, "infer", strict.infer)
    monkeypatch.setattr(served, "signature_of", strict.signature_of)
    found = answers_of(served if is_rollout else strict, "photos", min_score=0.3)
    assert found["counts"] == {"red": 2, "green": 2}
    assert [answer["boxes"] for answer in found["answers"]] == [answer["boxes"] for answer in expected]


def test_raw_outputs_that_are_not_the_models_are_refused(model, monkeypatch):
    served, node = spot_model(), spot_model()
    monkeypatch.setattr(served, "infer", lambda *request: ("pi", replace(node.infer(*request)[1], outputs=())))
    with pytest.raises(WireError, match="the answer of pi"):
        answers_of(served, "photos", min_score=0.1)


@pytest.mark.parametrize(("scale", "drawn_scale"), [(1, 2), (10, 10)])
def test_a_copy_is_upright_and_has_the_frames(model, capsys, scale, drawn_scale):
    Path("turned.jpg").write_bytes(encoded(spots(scale), "JPEG", is_turned=True))
    (answer,) = predict(capsys, model, "turned.jpg", "--draw", "new/marked")["answers"]
    assert answer["drawing"] == "new/marked/turned.boxes.jpg"
    with Image.open(answer["drawing"]) as copy:
        assert (copy.size, dict(copy.getexif())) == ((240 * drawn_scale, 120 * drawn_scale), {})
        assert_frame(copy, RED, RED_FRAME, drawn_scale)
        assert_frame(copy, GREEN, GREEN_FRAME, drawn_scale)


def test_no_copy_replaces_an_input_or_another_copy(model, capsys):
    names = ["both.png", "Both.jpg", "both.boxes.jpg", "photos/both.png"]
    for name in names:
        Path(name).write_bytes(encoded(spots()))
    Path("photos/both.boxes.jpg").hardlink_to("both.png")
    drawings = [answer["drawing"] for answer in predict(capsys, model, *names, "--draw", ".")["answers"]]
    assert drawings == ["both-2.boxes.jpg", "Both-3.boxes.jpg", "both.boxes.boxes.jpg", "photos/both.boxes.jpg"]
    assert {Path(name).read_bytes() for name in names} == {encoded(spots())}


def test_a_name_that_no_font_can_write_is_drawn_as_its_number(model, capsys):
    write_spot_file(model, ("red", "\U00013000\U00010900\U0001e900"))
    notes = predict(capsys, model, "photos", "--draw", "marked")["notes"]
    assert sum("the copies show \U00013000\U00010900\U0001e900 as #1" in note for note in notes) == 1


def test_the_box_of_a_defect_is_drawn_only_for_an_anomaly(tmp_path):
    answers = [
        {"row": name, "score": 3.5, "anomaly": name == "bad", "box": [0.25, 0.25, 0.5, 0.75]}
        for name in ("bad", "good")
    ]
    files = [encoded(spots(2, boxes=()))] * 2
    draw_answers(answers, files, Prediction({}, (), "m", 1, (), "", image_signature()), tmp_path)
    with Image.open(tmp_path / "bad.boxes.jpg") as bad, Image.open(tmp_path / "good.boxes.jpg") as good:
        assert_frame(bad, (60, 30, 120, 90), RED_FRAME, 2)
        assert good.getbbox() is None


@pytest.mark.parametrize(
    ("threshold", "peak", "edges", "red_at"),
    [
        (10.0, 20, (0, 0, 1, 1), (300, 90)),
        (10.0, 20, (0.25, 0, 0.75, 1), (270, 90)),
        (10.0, 20, (0, -0.5, 1, 1.5), (300, 60)),
        (10.0, np.nan, (0, 0, 1, 1), (300, 90)),
        (10.0, 7, (0, 0, 1, 1), None),
        (10.0, 20, (0, 0, 0, np.nan), None),
        (UNSET, 20, (0, 0, 1, 1), (300, 90)),
        (UNSET, 7, (0, 0, 1, 1), None),
    ],
    ids=["stretched", "cropped", "padded", "NaN", "good", "no area", "older export", "good in an older export"],
)
def test_a_photo_turns_red_only_where_a_patch_nears_the_threshold(tmp_path, threshold, peak, edges, red_at):
    patches = np.full((1, 4, 4), 5.0)
    patches[0, 1, 2] = peak
    outputs = {"score": np.array([0.7 * peak]), "anomaly": [peak > 10], "patch_scores": patches, "patches_box": [edges]}
    unframed = [{"row": "part", "anomaly": False, "box": [0, 0, 1, 1]}]
    signature = replace(image_signature(), anomaly_threshold=threshold)
    draw_answers(unframed, [encoded(spots(2, boxes=()))], Prediction(outputs, (), "m", 1, (), "", signature), tmp_path)
    with Image.open(tmp_path / "part.boxes.jpg") as copy:
        red = np.asarray(copy)[..., 0]
    if red_at is None:
        assert not red.any()
    else:
        assert np.argwhere(red > 80).mean(0)[::-1] == pytest.approx(red_at, abs=3)
        assert red.max() < 140 and not red[:, :160].any()


def test_each_frame_of_a_video_gets_its_boxes(model, capsys):
    write_clip(Path("belt.mp4"), [np.asarray(spots(2, boxes)) for boxes in ((RED, GREEN), (RED,), ())], fps=1)
    found = predict(capsys, model, "belt.mp4")
    assert [answer["count"] for answer in found["answers"]] == [2, 1, 0]
    assert found["answers"][0]["boxes"][0]["box"] == pytest.approx([2 * edge for edge in RED], abs=5)
    assert found["counts"] == {"red": 2, "green": 1}
    assert "0:00:00.000  1 red, 1 green\n0:00:01.000  1 red\n0:00:02.000  nothing found" in printed(
        capsys, model, "belt.mp4"
    )
    lines = printed(capsys, model, "belt.mp4", "--csv").splitlines()
    assert (lines[0], lines[-1]) == ("time,class,score,left,top,right,bottom", "2.0,,,,,,")
    assert "--draw applies only to photos" in predict_error(capsys, model, "belt.mp4", "--draw", "marked")


def test_options_that_do_not_apply_are_refused(model, capsys, tmp_path):
    np.save("pixels.npy", np.zeros((1, 3, 96, 128), np.float32))
    assert list(predict(capsys, model, "pixels.npy")["outputs"]) == ["output0"]
    assert "need photos" in predict_error(capsys, model, "pixels.npy", "--draw", "marked")
    assert "--csv cannot be combined with --json" in predict_error(capsys, model, "photos", "--csv")
    assert "cannot be written" in predict_error(capsys, model, "photos", "--draw", "pixels.npy")
    assert "--draw applies only to a model that" in predict_error(
        capsys, write_result(tmp_path), "photos", "--draw", "x"
    )
