"""A photo that is sent to a detector comes back as named boxes in its own pixels, on every path."""

import json
import struct
from functools import partial

import numpy as np
import onnx
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.worker.devices.formats import REPLY_HEADER, REQUEST_HEADER, BinaryFormat, JsonFormat
from fog_agent.worker.http.flat_response import AnswerOrigin
from fog_agent.worker.http.request import ParsedRequest
from fog_agent.worker.http.response import encode_answer, model_metadata
from fog_common.errors import WireError
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.data.media import ImageInput
from fog_coordinator.serving.rollout_candidate import _breaking_changes
from fog_learning.data.images.pixels import decode_photo
from fog_learning.models.boxes import Detections
from fog_learning.serving.export.declarations import write_boxes_declaration
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference import session as session_module
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.box_agreement import box_agreement
from fog_learning.serving.inference.boxes import detections_in_photo
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRequest, InferTensor, pack_bytes
from fog_learning.serving.inference.op_table import ShadowRequest
from fog_learning.serving.inference.photo_answers import Box, pack_boxes, unpack_boxes
from fog_learning.serving.loaded_detector import LoadedDetector
from fog_learning.serving.runtime.model_ops import run_requests, shadow
from foglearn.answers.local_model import LocalModel
from foglearn.prediction import input_arrays
from support import detectors
from support.answers import predict
from support.spot_detector import GREEN, PADDED, RED, encoded, spot_files, spot_model, spots

FITS = {
    "pad": PADDED,
    "stretch": ImageInput((96, 128), fit="stretch"),
    "crop": ImageInput((96, 128)),
    "crop of a larger size": ImageInput((96, 128), resize=(111, 141), resample="bicubic"),
}
ORIGIN = AnswerOrigin("pi-1", "spots", "2026-01-01T00:00:00Z")
PHOTO, EMPTY = encoded(spots()), encoded(spots(boxes=()))
CAT = Box("cat", 0.5, 0, 0, 10, 10)


def photos(*files):
    return (InferTensor("images", "BYTES", (len(files),), pack_bytes(files)),)


def pixels(model, file=PHOTO):
    return (array_tensor(model.signature.inputs[0], decode_photo(file, PADDED)[0][None].astype(np.float32)),)


def ask(model, rows):
    return predict(model, input_arrays(rows, model.signature))


def loaded(image=PADDED):
    return LoadedDetector(LocalModel.of_export("spots", spot_files(image))._session)


def assert_frames_the_spots(boxes, scale=1):
    assert [(box.name, box.score) for box in boxes] == [("red", pytest.approx(0.9)), ("green", pytest.approx(0.6))]
    assert np.array([box.edges for box in boxes]) / scale == pytest.approx(np.array([RED, GREEN]), abs=2)


@pytest.mark.parametrize("fit", FITS)
@pytest.mark.parametrize(
    ("image_format", "scale", "is_turned"),
    [("PNG", 1, False), ("PNG", 1, True), ("BMP", 1, False), ("TIFF", 2, True), ("JPEG", 1, True), ("JPEG", 10, True)],
)
def test_served_boxes_are_in_the_upright_photos_pixels_and_equal_the_loaded_ones(fit, image_format, scale, is_turned):
    file = encoded(spots(scale), image_format, is_turned)
    (served,), (local,) = ask(spot_model(FITS[fit]), [file]).boxes, loaded(FITS[fit])(file)
    assert_frames_the_spots(served, scale)
    assert [box[:2] for box in served] == [box[:2] for box in local]
    assert np.array([box.edges for box in served]) == pytest.approx(np.array([box.edges for box in local]), abs=1e-3)


def test_a_jpeg_that_is_decoded_at_a_fraction_has_its_full_size():
    photo = spots(10).crop((0, 0, 2397, 1195))
    assert decode_photo(encoded(photo, "JPEG", is_turned=True), PADDED)[1].size == (2397, 1195)


def test_boxes_are_clipped_to_the_photo_and_dropped_in_the_padding():
    boxes = np.array([[-0.1, 0.1, 0.5, 0.5], [0.2, 0.0, 0.4, 0.2], [0.5, 0.5, 1.2, 1.2]])
    found = detections_in_photo(Detections(boxes, np.ones(3), np.arange(3)), (0, -0.5, 1, 1.5), (200, 100))
    assert found.boxes.tolist() == [[0, 0, 100, 50], [100, 50, 200, 100]]
    assert found.classes.tolist() == [0, 2]


@pytest.mark.parametrize("batch", ["N", 1])
def test_batched_requests_with_photos_of_several_sizes_each_get_their_own_boxes(batch):
    session = spot_model(batch=batch)._session
    session.set_max_batch(2)
    requests = [photos(encoded(spots(3)), EMPTY, PHOTO), photos(b"no photo"), photos(EMPTY)]
    several, refusal, nothing = run_requests(session, requests, session.begin_batch(1))
    large, empty, small = unpack_boxes(several)
    assert_frames_the_spots(large, 3)
    assert_frames_the_spots(small)
    assert (empty, refusal.reason) == ([], "bad_input")
    assert [tensor.shape for tensor in nothing] == [(1, 0, 4), (1, 0), (1, 0), (1,)]


def test_a_tensor_gets_the_graphs_outputs_even_beside_a_photo():
    model = spot_model()
    raw, boxes = run_requests(model._session, [pixels(model), photos(PHOTO)], model._session.begin_batch(1))
    assert [(tensor.name, tensor.shape) for tensor in raw] == [("output0", (1, 6, 2))]
    assert_frames_the_spots(unpack_boxes(boxes)[0])
    assert ask(model, np.zeros((1, 3, 96, 128))).boxes is None


def test_raw_outputs_that_are_too_large_for_an_answer_still_give_boxes(monkeypatch):
    model = spot_model()
    monkeypatch.setattr(session_module, "MAX_TENSOR_BYTES", 10)
    assert_frames_the_spots(ask(model, PHOTO).boxes[0])


def test_a_photo_that_the_client_decodes_is_sent_small_and_answered_with_boxes(monkeypatch):
    model = spot_model()
    infer, sent = model.infer, []
    monkeypatch.setattr(model, "infer", lambda inputs, *others: sent.append(inputs[0]) or infer(inputs, *others))
    prediction = ask(model, [encoded(spots(4), "BMP"), EMPTY])
    assert [(tensor.datatype, len(tensor.data) < 5000) for tensor in sent] == [("BYTES", True)]
    assert prediction.outputs["count"].tolist() == [2, 0]
    assert [names.tolist() for names in prediction.outputs["classes"]] == [["red", "green"], []]
    assert (prediction.classes, prediction.labels) == (("red", "green"), None)


@pytest.mark.parametrize("graph", [detectors.torchvision, detectors.d_fine, partial(detectors.detr, mask=True)])
def test_outputs_of_varying_length_and_further_inputs_serve_several_photos_in_a_request(graph):
    proto = onnx.load_from_string(graph())
    write_boxes_declaration(proto, {"classes": detectors.NAMES})
    model = LocalModel.of_export("m", export_source(proto.SerializeToString()))
    files = [detectors.photo((600, 300), red=(60, 30, 300, 150), blue=(400, 200, 500, 280)), detectors.photo()]
    (red, blue), nothing = unpack_boxes(model.infer(photos(*files))[1].outputs)
    assert (red.name, blue.name, nothing) == ("red", "blue", [])
    assert red.edges == pytest.approx((60, 30, 300, 150), abs=8)


def with_count(outputs, count):
    return (*outputs[:3], replace(outputs[3], data=struct.pack("<q", count)))


@pytest.mark.parametrize(
    ("outputs", "problem"),
    [
        ((InferTensor("output0", "FP32", (2, 6, 2), bytes(96)),), "has no boxes"),
        (pack_boxes([[], []]), "wrong shape"),
        (pack_boxes([[CAT._replace(name="red")] * 301]), "wrong shape"),
        (with_count(pack_boxes([[]]), 1), "counts boxes that it does not have"),
        (with_count(pack_boxes([[]]), -1), "counts boxes that it does not have"),
        (pack_boxes([[CAT]]), "names a class"),
        (pack_boxes([[CAT._replace(name="red", right=float("inf"))]]), "impossible numbers"),
        (pack_boxes([[CAT._replace(name="red", score=float("nan"))]]), "impossible numbers"),
    ],
)
def test_the_client_checks_what_a_node_answers(outputs, problem, monkeypatch):
    model = spot_model()
    monkeypatch.setattr(model, "infer", lambda *_: ("pi-1", InferAnswer(outputs, 1)))
    with pytest.raises(WireError, match=f"the answer of pi-1 .*{problem}"):
        ask(model, PHOTO)


def test_the_client_starts_again_if_a_version_with_another_input_answers(monkeypatch):
    old, new = spot_model(), spot_model(FITS["stretch"])
    monkeypatch.setattr(old, "infer", lambda inputs, *_: ("pi-1", replace(new.infer(inputs)[1], version=2)))
    monkeypatch.setattr(old, "signature_of", lambda version: new.signature)
    assert_frames_the_spots(ask(old, encoded(spots(), "BMP")).boxes[0])


def test_http_gives_the_tensors_of_a_photo_and_describes_them():
    model = spot_model()
    _, answer = model.infer(photos(PHOTO, EMPTY))
    text, _ = encode_answer("spots", model.signature, ParsedRequest((), "", {}, {}, False, 0.0), answer)
    outputs = {output["name"]: output for output in json.loads(text)["outputs"]}
    assert (outputs["classes"]["data"], outputs["count"]["data"]) == (["red", "green", "", ""], [2, 0])
    assert outputs["boxes"]["data"] == pytest.approx([*RED, *GREEN, *[0] * 8], abs=2)
    metadata = model_metadata(ServedVersions("spots", 1, {1: model.signature}, 0), model.signature)
    assert [spec["name"] for spec in json.loads(metadata["parameters"]["photo_outputs"])] == list(outputs)
    assert json.loads(metadata["parameters"]["classes"]) == ["red", "green"]
    assert [spec.name for spec in metadata["outputs"]] == ["output0"]


def test_the_outputs_that_can_be_selected_depend_on_the_input():
    model = spot_model()

    def problem(inputs, name):
        return request_problem(InferRequest(inputs, outputs=(name,)), model.signature)

    assert problem(photos(PHOTO), "count") is problem(pixels(model), "output0") is None
    assert "no output 'output0' for a photo, only 'boxes'" in problem(photos(PHOTO), "output0")
    assert "no output 'count' for a tensor, only 'output0'" in problem(pixels(model), "count")


def device_reply(request_format, file):
    model = spot_model()
    reply_format, request = request_format.parse(REQUEST_HEADER.pack(1, 2, 0, 7) + file, model.signature, 1 << 20)
    return reply_format.encode_answer(ORIGIN, model.signature, model.infer(request.inputs)[1])


def test_a_flat_answer_has_the_boxes_and_a_count_for_every_class():
    answer = json.loads(device_reply(JsonFormat(flat=True), encoded(spots(boxes=[RED]))))
    assert (answer["count"], answer["counts"]) == (1, {"red": 1, "green": 0})
    assert answer["boxes"] == [{"class": "red", "score": 0.9, "box": pytest.approx(RED, abs=2)}]


def test_a_binary_reply_begins_with_the_count():
    body = device_reply(BinaryFormat(7), PHOTO)[REPLY_HEADER.size :]
    assert struct.unpack_from("<q10f", body) == pytest.approx((2, *RED, *GREEN, 0.9, 0.6), rel=0.03)
    assert body[48:] == b"\3\0\0\0red\5\0\0\0green"
    assert device_reply(BinaryFormat(7), EMPTY)[REPLY_HEADER.size :] == bytes(8)


@pytest.mark.parametrize(
    ("standby", "sends_photo", "agreed"),
    [({"image": FITS["stretch"]}, True, 1), ({"classes": ("red", "blue")}, True, 0.5), ({"batch": 1}, False, 1)],
)
def test_a_shadowed_request_compares_the_boxes_of_both_versions(standby, sends_photo, agreed):
    active = spot_model()
    request = ShadowRequest(photos(PHOTO) if sends_photo else pixels(active), "auto", 0.05, 1e-4)
    inputs = {"argument": request, "active": active._session, "standby": spot_model(**standby)._session}
    assert shadow(None, "", inputs, {})[0]["result"].agreed == agreed


@pytest.mark.parametrize(("min_score", "agreed"), [(None, 2 / 3), (0.3, 1)])
def test_versions_with_different_least_scores_are_compared_at_that_of_the_job(min_score, agreed):
    standby = spot_model()
    standby.set_min_score(0.7)
    request = ShadowRequest(photos(PHOTO), "auto", 0.05, 1e-4, min_score=min_score)
    inputs = {"argument": request, "active": spot_model()._session, "standby": standby._session}
    assert shadow(None, "", inputs, {})[0]["result"].agreed == pytest.approx(agreed)


def test_each_box_agrees_with_one_other_at_most():
    assert box_agreement([], []) == 1
    assert box_agreement([CAT], []) == box_agreement([CAT], [CAT._replace(left=6)]) == 0
    assert box_agreement([CAT, CAT], [CAT]) == pytest.approx(2 / 3)


def test_a_rollout_notices_that_photos_would_be_answered_differently():
    signature = spot_files().export.signature
    bare = replace(signature, detector=UNSET)
    renamed = spot_files(classes=("red", "blue")).export.signature
    assert list(_breaking_changes(bare, signature)) == ["it answers photos with boxes, not tensors"]
    assert list(_breaking_changes(signature, bare)) == ["it answers photos with tensors, not boxes"]
    assert list(_breaking_changes(signature, renamed)) == ["its class 1 is 'blue', not 'green'"]


def test_a_loaded_detector_takes_paths_and_a_threshold_and_names_a_bad_photo(tmp_path):
    detector = loaded()
    (file := tmp_path / "a.png").write_bytes(PHOTO)
    detector.min_score = 0.7
    assert [[box.name for box in boxes] for boxes in detector([file, str(file), EMPTY])] == [["red"], ["red"], []]
    with pytest.raises(ValueError, match="image 2 is not an image"):
        detector([PHOTO, b"text"])
    with pytest.raises(ValueError, match="paths or contents of image files, got ndarray"):
        detector(np.zeros((1, 3, 96, 128)))
