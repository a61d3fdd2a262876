"""Every kind of answer says where in the original photo a defect is, however the photo was fitted to the model."""

import io
from contextlib import closing

import msgspec
import numpy as np
import pytest
from onnx import TensorProto, helper
from PIL import Image

import foglearn
from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.photo_folder import PhotoFolder
from fog_agent.worker.events.feed import _answers_of
from fog_common.errors import FogError
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.job.pretrained import PinnedBase
from fog_learning.models.sums import CENTRES
from fog_learning.models.worst_region import worst_region_boxes
from fog_learning.serving.drift_features import features_of
from fog_learning.serving.export.files import build_export_files
from fog_learning.serving.export.graph import batched_value_info
from fog_learning.serving.export.result import build_result_model
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.messages import InferTensor, pack_bytes
from fogctl.show.frames import _cells
from foglearn.answers.local_model import LocalModel
from foglearn.answers.video import frame_answers
from foglearn.prediction import input_arrays
from foglearn.pretrained import with_pretrained_base
from support import predicting
from support.answers import answers_of, lines_of, predict
from support.cameras import TIMEOUT_S, started_camera, write_clip
from support.pretrained import checkpoint, write_photos, write_texts
from support.sums_results import random_weights, result_bytes, sums_card, write_sums_result

DEFECT = (0.55, 0.25, 0.7, 0.5)
"""Where `photo` has its white spot."""
FITS = {
    "crop": ImageInput((64, 64)),
    "crop of a larger size": ImageInput((64, 64), resize=(80, 80)),
    "pad": ImageInput((64, 64), fit="pad"),
    "stretch": ImageInput((48, 64), fit="stretch"),
}


def near(box):
    return pytest.approx(box, abs=0.04)


def photo(has_defect=True):
    pixels = np.zeros((120, 240, 3), np.uint8)
    pixels[30:60, 132:168] = 255 * has_defect
    return pixels


def encoded(pixels, image_format="PNG", **options):
    Image.fromarray(pixels).save(file := io.BytesIO(), image_format, **options)
    return file.getvalue()


def spot_detector(image=FITS["crop"]):
    """Return `kmeans` on a base whose features are the mean colours of patches of 2 x 2 pixels. Black is normal."""
    base = PinnedBase(StoredFile("0" * 64, 1), 3, image, (image.size[0] // 2, image.size[1] // 2))
    card = sums_card("kmeans", Inputs((3,), (0.0,), (1.0,)), source="a/b", base=msgspec.to_builtins(base))
    model = build_result_model(result_bytes(card, {CENTRES: 0 * random_weights(card)[CENTRES]}))
    model.proto.graph.input.append(batched_value_info("input", TensorProto.FLOAT, image.shape))
    pooling = helper.make_node("AveragePool", ["input"], [base.output_name], kernel_shape=[2, 2], strides=[2, 2])
    model.proto.graph.node.insert(0, pooling)
    return LocalModel.of_export("spots", build_export_files(model))


@pytest.fixture(scope="module")
def detector():
    return spot_detector()


def test_the_export_states_its_threshold_and_the_defect_is_drawn_red(detector, tmp_path):
    assert detector.signature.anomaly_threshold > 0
    (tmp_path / "part.png").write_bytes(encoded(photo()))
    answers_of(detector, tmp_path / "part.png", draw=tmp_path)
    with Image.open(tmp_path / "part.boxes.jpg") as copy:
        assert copy.getpixel((300, 90)) == pytest.approx((255, 153, 153), abs=5)
        assert copy.getpixel((180, 180)) == (0, 0, 0)


def outputs(model, rows):
    return predict(model, input_arrays(rows, model.signature)).outputs


@pytest.mark.parametrize("fit", FITS)
def test_the_box_is_in_fractions_of_the_photo_whether_the_node_or_the_client_decodes_it(fit):
    model = spot_detector(FITS[fit])
    exif = Image.Exif()
    exif[0x0112] = 6  # stored on its side
    files = [encoded(photo()), encoded(photo(), "BMP"), encoded(np.rot90(photo()), "JPEG", exif=exif)]
    covered = {
        "crop": (0.25, 0, 0.75, 1),
        "crop of a larger size": (0.3, 0.1, 0.7, 0.9),
        "pad": (0, -0.5, 1, 1.5),
        "stretch": (0, 0, 1, 1),
    }
    for file in files:
        found = outputs(model, [file])
        assert found["box"][0] == near(DEFECT)
        assert found["patches_box"][0] == pytest.approx(covered[fit])


def test_each_photo_of_a_flat_answer_has_its_own_box_and_no_map(detector):
    files = [encoded(photo()), encoded(photo().transpose(1, 0, 2)), encoded(photo(False))]
    _, answer = detector.infer([InferTensor("input", "BYTES", (3,), pack_bytes(files))])
    wide, tall, good = flat_answers(detector.signature, answer.outputs)
    assert wide == {"score": pytest.approx(255**2), "anomaly": True, "box": near(DEFECT)}
    assert tall["box"] == near((0.25, 0.55, 0.5, 0.7))
    assert good["anomaly"] is False


def test_the_box_holds_the_worst_region_and_no_other(detector):
    pixels = np.zeros((2, 3, 64, 64), np.float32)
    pixels[0, :, 8:16, 4:32] = 190
    pixels[0, :, 8:10, 4:6] = pixels[1, :, 62:, 62:] = 200
    pixels[0, :, 40:44, 40:44] = 195
    found = outputs(detector, pixels)
    assert found["box"] * 64 == pytest.approx(np.array([[4, 8, 32, 16], [62, 62, 64, 64]]))
    assert worst_region_boxes(found["patch_scores"]) == pytest.approx(found["box"])
    assert found["score"] == pytest.approx([(200**2 + 2 * 195**2) / 3, 200**2 / 3])
    assert features_of(detector.signature, {"input": pixels}, found["score"])["score"] == pytest.approx(found["score"])


def test_fogctl_names_the_place_of_each_anomaly(detector, tmp_path):
    (tmp_path / "bad.png").write_bytes(encoded(photo()))
    (tmp_path / "good.png").write_bytes(encoded(photo(False)))
    found = answers_of(detector, tmp_path)
    assert found["answers"][0]["box"] == near(DEFECT) and found["anomalies"] == 1
    header, bad, good, _ = lines_of(detector, tmp_path)
    assert "where" in header.lower() and "%" not in good
    assert bad.endswith("55-70 % from the left, 25-50 % from the top")


def event_box(model, example):
    _, reply = model.infer(example.inputs)
    (answer,) = _answers_of("id", [example], reply, model.signature, plan=None)
    return answer.fields["box"]


@pytest.mark.parametrize("keys", [{}, {"region": (0.4, 0.1, 0.9, 0.7)}], ids=["whole", "region"])
def test_the_event_of_a_folder_has_the_box_in_the_whole_photo(detector, tmp_path, keys):
    with closing(PhotoFolder("drop", SourceConfig(folder=str(tmp_path), **keys))) as folder:
        folder.poll(0.0)
        (tmp_path / "part.png").write_bytes(encoded(photo()))
        for now in (3.0, 6.0, 9.0):
            folder.poll(now)
        (example,) = folder.examples(detector.signature, 0, 1)
    assert event_box(detector, example) == near(DEFECT)


def test_a_camera_and_a_video_give_the_box_in_the_whole_frame(detector, tmp_path):
    clip = str(write_clip(tmp_path / "clip.mkv", [photo()] * 2))
    with started_camera(video=clip, region=[0.4, 0.1, 0.9, 0.7], rate=100) as camera:
        (example,) = camera.examples(detector.signature, TIMEOUT_S, 1)
    assert event_box(detector, example) == near(DEFECT)
    first, _ = frame_answers(detector, SourceConfig(video=clip), None, None)
    assert first["box"] == near(DEFECT)
    assert _cells(first)[-1].endswith("% from the top")


def train(folder, monkeypatch, name, kind, **data):
    monkeypatch.setenv("FOGLEARN_DATA", str(folder))
    model = {"name": name, "source": str(checkpoint(folder / kind, kind))}
    job = {"name": "j", "method": {"name": "fedavg"}, "model": model, "data": {"name": "parts", **data}}
    return foglearn.simulate(job, 1, local=True).result().save(folder)


def test_stored_centres_of_patches_answer_alike_when_loaded_and_when_exported(tmp_path, monkeypatch, capsys):
    write_photos(tmp_path / "parts", 20)
    with pytest.raises(FogError, match="would show parts of single photos; use baseline"):
        train(tmp_path, monkeypatch, "kmeans", "vit")
    job = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "kmeans", "source": str(tmp_path / "vit")}}
    section = with_pretrained_base(job | {"data": {"name": "parts"}})["model"]
    card = sums_card("kmeans", Inputs((3,), (0.0,), (1.0,)), source=section["source"], base=section["base"])
    result = write_sums_result(tmp_path, card)
    (file := tmp_path / "new.png").write_bytes(encoded(photo()))
    model = foglearn.load(result)
    located = model.locate([file])
    exported = predicting.predict(capsys, result, file)["outputs"]
    assert list(located) == list(exported)
    for name, values in located.items():
        assert values.double().numpy() == pytest.approx(np.array(exported[name], float), abs=1e-5)
    assert model([file]).tolist() == pytest.approx(exported["score"], abs=1e-5)


def test_a_classifier_of_texts_answers_alike_when_loaded_and_when_exported(tmp_path, monkeypatch, capsys):
    write_texts(tmp_path / "parts")
    result = train(tmp_path, monkeypatch, "ridge", "bert", features=["report"])
    (file := tmp_path / "new.txt").write_text("a text\n")
    (answer,) = predicting.predict(capsys, result, file)["answers"]
    probabilities = foglearn.load(result)(["a text"]).softmax(1)
    assert probabilities[0].tolist() == pytest.approx(list(answer["scores"].values()), abs=1e-3)
