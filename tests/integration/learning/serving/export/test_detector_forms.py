"""Each form of ONNX detector, from the push to the boxes in a photo's pixels."""

from __future__ import annotations

import io
import json
import threading
from functools import partial
from pathlib import Path
from typing import get_args

import numpy as np
import onnx
import pytest
import torch
from msgspec import UNSET

from fog_agent.sources.image_rows import model_inputs
from fog_common.errors import ConfigError
from fog_common.wire.data.boxes import MAX_BOXES, Detector, Form
from fog_learning.data.images.pixels import decode_image
from fog_learning.serving.export.declarations import write_detector_declaration
from fog_learning.serving.export.learner import write_and_check_export
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source
from fog_learning.serving.export.writing import write
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.boxes import frame_detections
from fog_learning.serving.inference.checks import has_varying_cost
from fog_learning.serving.inference.detections import decode_detections
from fog_learning.serving.inference.forwarded_answers import outputs_fit
from fog_learning.serving.inference.frames import compressed_frame, restored_frame
from fog_learning.serving.inference.messages import InferTensor, pack_bytes
from fog_learning.serving.inference.photo_answers import unpack_boxes
from fog_learning.serving.inference.session import BadRun
from fog_learning.serving.inference.split_messages import ForwardedRequest
from fog_learning.serving.runtime.offload_ops import answer_forwarded
from fog_learning.serving.runtime.onnx_backend import OnnxBackend
from fog_learning.training.learner import BOX_FORMS
from fog_learning.validation.job_reader import job_from
from fogctl.commands.registry import parse_declaration
from foglearn.answers.local_model import LocalModel
from foglearn.declaration import Declaration
from support import detectors
from support.detectors import NAMES, SCORES, SIZE, ULTRALYTICS, Graph, photo, planted, yolo
from support.exported_learners import Given
from support.operated import OperatedFleet
from support.serving import serving_job
from support.terminal import Terminal

PATCHES = {"red": (24, 40, 96, 120), "blue": (120, 128, 168, 240)}
PHOTO = photo((192, 256), **PATCHES)
"""It is upright, unlike the models' input, so that padding and stretching differ."""
NAMED = {"classes": NAMES}
PLAIN = {"scale": (0, 1), "fit": "stretch"}
POSE = ULTRALYTICS | {"task": "pose", "kpt_shape": "[2, 3]"}
RGB_ROWS = {"boxes": "rows", **NAMED}


def pushed(content: bytes, file: Path = Path("/nowhere/m.onnx"), **declared) -> LocalModel:
    return LocalModel.of_export("m", export_source(Declaration(**declared).apply_to(file, content)))


def find(model: LocalModel, *photos: bytes):
    _, answer = model.infer([InferTensor("photos", "BYTES", (len(photos),), pack_bytes(photos))])
    return unpack_boxes(answer.outputs)


def assert_finds_patches(model: LocalModel) -> None:
    both, nothing, one = find(model, PHOTO, photo(), photo(green=(60, 60, 150, 120)))
    assert [box.name for box in both] == ["red", "blue"]
    assert [box.score for box in both] == pytest.approx([SCORES[0], SCORES[2]], abs=1e-3)
    assert np.array([box.edges for box in both]) == pytest.approx(np.array([*PATCHES.values()]), abs=0.5)
    assert (nothing, [box.name for box in one]) == ([], ["green"])


def notes_of(model: LocalModel) -> str:
    return "\n".join(model.notes)


RECOGNISED = {
    "yolo": (yolo, {}),
    "free axes": (partial(yolo, batch="batch", size=("height", "width")), {}),
    "batches": (partial(yolo, batch="batch"), {}),
    "half": (partial(yolo, type=onnx.TensorProto.FLOAT16), {}),
    "transposed": (partial(yolo, transposed=True), {}),
    "segment": (partial(yolo, ULTRALYTICS | {"task": "segment"}, extra=4), {}),
    "pose": (partial(yolo, POSE, extra=6), {}),
    "yolov5": (detectors.yolov5, {}),
    "end to end": (detectors.end_to_end, {}),
    "end to end pose": (partial(detectors.end_to_end, POSE | {"end2end": "True"}, extra=6), {}),
    "a path names rt-detr": (partial(detectors.end_to_end, ULTRALYTICS | {"description": "on /vs-rtdetr/a.yaml"}), {}),
    "yolov10": (partial(detectors.end_to_end, ULTRALYTICS), {}),
    "nms=True": (detectors.ultralytics_nms, {}),
    "ultralytics rt-detr": (detectors.ultralytics_rt_detr, {}),
    "yolov7": (detectors.yolov7_nms, NAMED),
    "yolo-nas": (detectors.yolo_nas, NAMED),
    "flat yolo-nas": (partial(detectors.yolo_nas, flat=True), NAMED),
    "torchvision": (detectors.torchvision, NAMED),
    "with background": (detectors.torchvision, {"classes": ["__background__", *NAMES]}),
    "tensorflow": (detectors.tensorflow, {"image": {"size": SIZE}, **NAMED}),
    "d-fine": (detectors.d_fine, NAMED),
    "detr": (detectors.detr, NAMED),
    "detr with a mask": (partial(detectors.detr, mask=True), NAMED),
    "rf-detr": (detectors.rf_detr, {"boxes": {"first_class": 0}, **NAMED}),
}
TOLD = {
    "yolo": (partial(yolo, {}), {"boxes": "yolo", **NAMED}),
    "yolov5": (partial(yolo, {}, transposed=True, objectness=True), {"boxes": "yolov5", **NAMED}),
    "rows": (partial(detectors.end_to_end, {}), RGB_ROWS),
    "free axes": (partial(yolo, batch="batch", size=("height", "width")), {"boxes": {"min_score": 0.3}}),
    "unnamed lists": (partial(detectors.torchvision, ("7", "8", "9")), {"boxes": "lists", **NAMED}),
    "rt-detr": (partial(detectors.detr, softmax=False, normalised=False), {"image": {"scale": (0, 1)}, **NAMED}),
    "padded at the end": (yolo, {"image": {"pad_at_end": True}}),
}


@pytest.mark.parametrize(
    ("build", "declared"), [*RECOGNISED.values(), *TOLD.values()], ids=[*RECOGNISED, *(f"told {key}" for key in TOLD)]
)
def test_each_form_gives_the_boxes_in_the_photo_and_is_the_same_when_pushed_again(build, declared):
    files = export_source(Declaration(**declared).apply_to(Path("/nowhere/m.onnx"), build()))
    model = LocalModel.of_export("m", files)
    assert_finds_patches(model)
    assert (model.signature.classes, model.signature.detector.classes) == ((), NAMES)
    assert export_source(files.full_model_bytes).export.signature == model.signature


@pytest.mark.parametrize("name", ["free axes", "d-fine", "detr with a mask", "tensorflow", "torchvision"])
def test_a_camera_fills_every_input(name):
    build, declared = RECOGNISED[name]
    model = pushed(build(), **declared)
    _, answer = model.infer(model_inputs(decode_image(PHOTO, model.signature.declared_image), model.signature))
    (found,) = decode_detections(model.signature, {tensor.name: tensor_array(tensor) for tensor in answer.outputs})
    assert found.classes.tolist() == [0, 2]


@pytest.mark.parametrize("name", RECOGNISED)
def test_a_helper_finds_in_a_compressed_frame_what_the_node_would(name):
    build, declared = RECOGNISED[name]
    model = pushed(build(), **declared)
    signature = model.signature
    frame = model_inputs(decode_image(PHOTO, signature.declared_image), signature)
    request = ForwardedRequest(0, 1, compressed_frame(frame, signature), is_frame=True)
    inputs = {"session": model._session, "argument": request}
    boxes = answer_forwarded(None, "", inputs, {"batch": 1, "min_score": 0})[0]["result"]
    assert outputs_fit(boxes, request.inputs, signature)
    raw_outputs = model.infer(restored_frame(request.inputs, signature))[1].outputs
    there, here = (frame_detections(signature, outputs, None) for outputs in (boxes, raw_outputs))
    assert there.classes.tolist() == here.classes.tolist() == [0, 2]
    assert there.boxes == pytest.approx(here.boxes.clip(0, 1)) and there.scores == pytest.approx(here.scores)


def test_a_yolo_gets_grey_bars_and_says_so():
    model = pushed(yolo())
    pixels = decode_image(PHOTO, model.signature.declared_image)
    assert (pixels[:, :, :24] == 114).all() and (pixels[:, :, 72:] == 114).all() and (pixels[:, 0, 24:72] == 90).all()
    assert "assumed for photos: 64 x 96, pad with grey 114, bilinear; pixels from 0 to 1" in notes_of(model)


def test_a_recognised_detector_takes_and_gives_the_tensors_of_its_graph():
    content = yolo(batch="batch", size=("height", "width"))
    files = export_source(content)
    assert files.full_model_bytes == content
    pixels = np.random.default_rng(0).integers(0, 256, (2, 3, 20, 30)).astype(np.float32)
    _, answer = LocalModel.of_export("m", files).infer([array_tensor(files.export.signature.inputs[0], pixels)])
    assert np.array_equal(tensor_array(answer.outputs[0]), ProbeSession(content).run({"images": pixels})[0])


def test_a_push_that_declares_only_an_image_keeps_its_tensors_and_gets_a_hint():
    model = pushed(yolo(), image=PLAIN)
    assert model.signature.detector is UNSET
    assert "push it with --boxes yolo" in notes_of(model)


def grid_head(columns: int, anchors: int = 1) -> np.ndarray:
    """Return a head (1, columns, candidates) with candidates for the 126 cells of the usual grids, and one object."""
    head = np.zeros((1, columns, 126 * anchors))
    head[0, :5, 0] = 60, 30, 10, 10, 0.9
    return head


@pytest.mark.parametrize(
    ("head", "form"), [(grid_head(7), "yolo"), (grid_head(7).mT, "yolo"), (grid_head(8).mT, "yolov5")]
)
def test_a_head_without_metadata_is_known_by_its_grids(head, form):
    assert pushed(planted({"y": head}), **NAMED).signature.detector.form == form


@pytest.mark.parametrize(("anchors", "fit"), [(1, ((0, 255), True, True)), (3, ((0, 1), False, UNSET))])
def test_yolox_gets_other_pixels_than_yolov7(anchors, fit):
    image = pushed(planted({"output": grid_head(8, anchors).mT}), **NAMED).signature.declared_image
    assert (image.scale, image.bgr, image.pad_at_end) == fit


def test_a_form_that_contradicts_the_file_gets_a_note():
    content = detectors.end_to_end(ULTRALYTICS | {"names": "{0: 'a', 1: 'b'}"})
    assert "it looks like the form rows" in notes_of(pushed(content, boxes="yolo"))


def test_rt_detr_may_give_rows_of_fractions():
    model = pushed(planted({"output0": [[[0.5, 0.5, 0.5, 0.25, 0.5, 2], [0, 0, 0, 0, 0, 0]]]}, ULTRALYTICS))
    assert find(model, photo((4000, 40))) == [[("blue", 0.5, 1000, 15, 3000, 25)]]


@pytest.mark.parametrize(
    "outputs",
    [
        {"dets": [[[1.0, 1, 9, 9, 0.9]] * 4], "labels": [[1] * 4]},
        {"pred_boxes": [[1.0, 1, 9, 9]], "pred_classes": [1], "scores": [0.9]},
    ],
    ids=["mmdeploy with four boxes", "detectron2"],
)
def test_other_lists_than_torchvisions_count_from_0(outputs):
    model = pushed(planted(outputs), boxes="lists", image=PLAIN, **NAMED)
    assert {box.name for box in find(model, PHOTO)[0]} == {"green"}


@pytest.mark.parametrize(
    ("outputs", "metadata"),
    [
        ({"output0": np.full((1, 7), 0.1)}, {"stride": "32", "names": str(dict(enumerate("abcdefg")))}),
        ({"output0": np.full((1, 3), 0.3)}, ULTRALYTICS | {"task": "classify"}),
        ({"output0": grid_head(8)}, ULTRALYTICS | {"task": "obb"}),
        ({"output0": grid_head(8)}, {"classes": json.dumps(NAMES)}),
        ({"output0": np.random.default_rng(0).normal(size=(1, 126, 7))}, {"classes": json.dumps(NAMES)}),
        ({"output0": np.full((1, 7), 0.1)}, {"classes": json.dumps(list("abcdefg"))}),
        ({"boxes": np.ones((1, 4)), "labels": [1], "scores": [0.5]}, {"classes": json.dumps(NAMES)}),
        ({"logits": np.ones((1, 3)), "boxes": np.ones((1, 4))}, {"classes": json.dumps(NAMES)}),
    ],
    ids=[
        "yolov5's classifier",
        "classifier",
        "obb",
        "bare obb",
        "tokens",
        "seven classes",
        "one box",
        "classes and a box",
    ],
)
@pytest.mark.parametrize("batch", [1, "batch"])
def test_other_models_are_not_taken_for_detectors(outputs, metadata, batch):
    signature = pushed(planted(outputs, metadata, batch=batch)).signature
    assert signature.detector is UNSET and not signature.takes_files


@pytest.mark.parametrize(
    ("names", "metadata", "table", "form"),
    [
        ("ab", {"task": "detect"}, grid_head(6), "yolo"),
        ("ab", {"task": "detect"}, grid_head(6).mT, "yolo"),
        ("a", {"stride": "32"}, grid_head(6).mT, "yolov5"),
        ("ab", {"task": "detect"}, [[[1, 2, 30, 40, 0.9, 1.0]] * 300], "rows"),
        ("a", {"task": "detect"}, [[[1, 2, 30, 40, 0.9, 0.0]] * 300], "rows"),
        ("ab", {"task": "detect"}, [[[0.5, 0.5, 0.1, 0.1, 0.9, 0.01]] * 300], "yolo"),
    ],
)
def test_six_columns_are_told_apart(names, metadata, table, form):
    content = planted({"output0": table}, metadata | {"names": str(dict(enumerate(names)))})
    assert pushed(content).signature.detector.form == form


@pytest.mark.parametrize(
    ("content", "declared", "hint"),
    [
        (detectors.detr(), {}, "--classes cat,dog"),
        (detectors.rf_detr(), NAMED, "--boxes first_class=0 or first_class=1"),
        (planted({"output": grid_head(8, anchors=3).mT}), {"classes": ["none", *NAMES]}, "there are 4 names"),
        (detectors.detr(softmax=False), NAMED, "--image scale=0,1"),
        (yolo({"names": ULTRALYTICS["names"], "stride": "32"}, size=("height", "width")), {}, "--image size=640,640"),
        (yolo(), {"classes": ["a", "b"]}, "there are 2 names, but the model has 3"),
    ],
)
def test_a_push_that_lacks_a_fact_serves_tensors_and_asks_for_it(content, declared, hint):
    model = pushed(content, **declared)
    assert model.signature.detector is UNSET
    assert hint in notes_of(model)


@pytest.mark.parametrize(
    ("content", "declared", "error"),
    [
        (yolo(), {"boxes": "yolo8"}, r"boxes\.form"),
        (yolo(), {"boxes": {"minscore": 0.3}}, "min_score"),
        (yolo(), {"boxes": {"min_score": 30}}, r"boxes\.min_score"),
        (yolo(), {"boxes": ["yolo"]}, "expected a form"),
        (yolo(), {"boxes": "rows"}, r"rows needs \(photos, boxes, 6\)"),
        (yolo(), {"boxes": "lists"}, "boxes_output is missing"),
        (yolo(), {"boxes": {"boxes_output": "x"}}, "no output 'x'"),
        (yolo(), {"boxes": "yolo", "sound": {"rate": 8000}}, "takes photos"),
        (yolo({}), {"boxes": {}}, "as in --boxes yolo"),
        (yolo({}, transposed=True, objectness=True), {"boxes": "yolo", **NAMED}, "would fit --boxes yolov5"),
        (yolo(ULTRALYTICS | {"task": "obb"}, extra=1), {"boxes": "yolo"}, "no upright boxes"),
        (detectors.detr(), {"boxes": "detr"}, "activation=softmax"),
        (detectors.yolov7_nms(), {}, "--classes cat,dog"),
        (detectors.torchvision(), {"classes": [*"abcdefghij", "fire hydrant", "stop sign", *"x" * 68]}, "1 to 90"),
        (detectors.detr(names=("scores", "boxes")), {"boxes": {"unit": "pixels"}}, "coordinates is missing"),
        (detectors.end_to_end(), {"boxes": {"row": ["box", "score"]}}, "once each"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_wrong_declaration_is_refused_with_a_remedy(content, declared, error):
    with pytest.raises(ConfigError, match=error):
        pushed(content, **declared)


def test_without_names_a_declared_head_numbers_its_classes():
    model = pushed(yolo({}), boxes="yolo")
    assert [box.name for box in find(model, PHOTO)[0]] == ["0", "2"]
    assert "no class names" in notes_of(model)


@pytest.mark.parametrize(
    ("keys", "names"), [({"min_score": 0.8}, ["red"]), ({"max_overlap": 1}, ["red", "red", "blue", "blue"])]
)
def test_the_thresholds_can_be_set(keys, names):
    assert [box.name for box in find(pushed(yolo(), boxes=keys), PHOTO)[0]] == names


@pytest.mark.parametrize(
    ("keys", "box"),
    [
        ({"coordinates": "yxyx"}, [16, 24, 48, 72]),
        ({"coordinates": "xywh"}, [24, 16, 48, 32]),
        ({"coordinates": "cxcywh", "unit": "fractions"}, [0.5, 0.5, 0.5, 0.5]),
    ],
)
def test_the_order_and_the_unit_can_be_set(keys, box):
    keys = keys | {"form": "rows", "row": ["class", "score", "box"]}
    model = pushed(planted({"y": [[[1, 0.5, *box]]]}), boxes=keys, **NAMED)
    assert find(model, photo((96, 64))) == [[("green", 0.5, 24, 16, 72, 48)]]


def test_rows_that_are_no_objects_are_dropped():
    box = [10, 10, 30, 30]
    rows = [[*box, 0.9, number] for number in (-1, 3, 1e30, 0.5, np.nan)]
    rows += [[*box, np.nan, 0], [*box, np.inf, 0], [np.nan, *box[1:], 0.9, 0], [0, 0, np.inf, 9, 0.9, 0]]
    rows += [[0] * 6, [-1] * 6, [30, 30, 10, 10, 0.9, 0], [*box, 0.5, 2]]
    model = pushed(planted({"y": [rows]}), boxes={"form": "rows", "min_score": 0}, **NAMED)
    assert [found.name for found in find(model, photo((96, 64)))[0]] == ["blue"]


def test_rows_beyond_the_count_are_dropped():
    outputs = {
        "num_dets": [[1]],
        "det_boxes": [[[1.0, 1, 9, 9]] * 2],
        "det_scores": [[0.5, 0.9]],
        "det_classes": [[1, 2]],
    }
    assert [box.name for box in find(pushed(planted(outputs), **NAMED), photo((96, 64)))[0]] == ["green"]


def test_of_100_000_boxes_the_best_are_kept():
    rows = np.tile([1.0, 1, 9, 9, 0, 0], (1, 100_000, 1))
    rows[0, :, 4] = np.linspace(0.3, 1, 100_000)
    (found,) = find(pushed(planted({"y": rows}), **RGB_ROWS), photo((96, 64)))
    assert [box.score for box in found] == pytest.approx(rows[0, ::-1, 4][:MAX_BOXES].tolist())


@pytest.mark.parametrize(
    ("model_type", "content", "folder"),
    [("detr", detectors.detr(), ""), ("rt_detr", detectors.detr(softmax=False, normalised=False), "onnx")],
    ids=["detr", "rt_detr"],
)
def test_the_files_of_transformers_tell_the_rest(tmp_path, model_type, content, folder):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": model_type, "id2label": dict(enumerate(NAMES))}))
    preprocessor = {"do_normalize": model_type == "detr", "size": {"shortest_edge": 800, "longest_edge": 1333}}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(preprocessor))
    model = pushed(content, tmp_path / folder / "model.onnx")
    assert_finds_patches(model)
    assert bool(model.signature.declared_image.mean) == (model_type == "detr")
    for other in (planted({"logits": np.ones((1, 3))}), detectors.yolov7_nms()):
        assert Declaration().apply_to(tmp_path / "other.onnx", other) is other


def test_a_number_without_a_name_is_no_class():
    model = pushed(detectors.detr(), classes=["N/A", "N/A", "blue"])
    assert model.signature.detector.classes == ("blue",)
    assert [box.name for box in find(model, PHOTO)[0]] == ["blue"]


def test_a_node_limits_the_memory_of_a_graph_with_nms():
    assert has_varying_cost(pushed(detectors.ultralytics_nms()).signature)


def rows_after_nms(change) -> bytes:
    graph = Graph()
    _, *parts = graph.suppress(*graph.find_patches(graph.input("images", [1, 3, *SIZE])))
    graph.output("y", change(graph, graph.Concat(*parts, axis=1)), ["n", 6])
    return graph.file()


def test_a_graph_with_nms_is_refused_if_a_value_becomes_a_size():
    def repeat(graph, rows):
        return graph.Tile(rows, graph.Cast(graph.Add(graph.ReduceSum(rows, keepdims=0), [1.0, 1.0]), to=7))

    with pytest.raises(ConfigError, match="decide how much the model's operator Tile"):
        pushed(rows_after_nms(repeat), **RGB_ROWS)


def scanned(graph, rows, step):
    """Return what `step` makes of each row, in a Scan that also keeps the sum of the rows before it."""
    body = Graph("body")
    total, row = body.input("total", [6]), body.input("row", [6])
    body.output("next_total", body.Add(total, row), [6])
    body.output("result", step(body, total, row), [6])
    inputs = [graph.constant(np.zeros(6)), graph.Pad(rows, [0, 0, 1, 0])]  # onnxruntime cannot scan no rows
    graph.nodes.append(onnx.helper.make_node("Scan", inputs, ["sum", "results"], body=body.proto(), num_scan_inputs=1))
    return "results"


def test_a_graph_with_nms_may_scan_its_boxes():
    assert_finds_patches(pushed(rows_after_nms(partial(scanned, step=lambda body, total, row: row)), **RGB_ROWS))


@pytest.mark.parametrize("source", ["row", "total", "results", "sum"])
def test_no_value_becomes_a_size_by_way_of_a_scan(source):
    def repeated(graph, row):
        count = graph.Cast(graph.Add(graph.ReduceSum(source, keepdims=0), [1.0]), to=7)
        return graph.Slice(graph.Tile(row, count), [0], [6])

    def change(graph, rows):
        if source in ("row", "total"):
            return scanned(graph, rows, lambda body, total, row: repeated(body, row))
        return graph.Add(scanned(graph, rows, lambda body, total, row: row), repeated(graph, np.zeros(6)))

    with pytest.raises(ConfigError, match="operator Tile"):
        pushed(rows_after_nms(change), **RGB_ROWS)


def costly_with_one_box(cost):
    """Return a node's session of a graph that computes `cost` only if it finds one box, as no trial of a push does."""

    def change(graph, rows):
        costly, plain = Graph("costly"), Graph("plain")
        costly.output("costly_rows", costly.Add(rows, cost(costly, rows)), [None, 6])
        plain.output("plain_rows", rows, [None, 6])
        return graph.If(graph.Equal(graph.Size(rows), 6), then_branch=costly.proto(), else_branch=plain.proto())

    files = export_source(Declaration(**RGB_ROWS).apply_to(Path("/nowhere/m.onnx"), rows_after_nms(change)))
    return OnnxBackend(job_from(serving_job()), {}, 1).open(files.full_model_bytes, files.export, 1 << 26)


ONE_BOX = {"images": np.ones((1, 3, *SIZE), np.float32) * np.float32([1, 0, 0])[:, None, None]}


def test_a_node_ends_a_branch_that_needs_too_much_memory():
    def cost(graph, rows):
        return graph.ReduceSum(graph.Tile(rows, [10_000_000, 1]), keepdims=0)

    session = costly_with_one_box(cost)
    with pytest.raises(BadRun, match="more memory than"):
        session.run(["y"], ONE_BOX, None)


def test_a_node_can_interrupt_a_branch_that_does_not_end():
    def cost(graph, rows):
        body = Graph("body")
        body.input("iteration", [], onnx.TensorProto.INT64)
        body.output("still_goes_on", body.input("goes_on", [], onnx.TensorProto.BOOL), [], onnx.TensorProto.BOOL)
        body.output("next_value", body.Neg(body.input("value", [None, 6])), [None, 6])
        return graph.Loop(2**62, True, rows, body=body.proto())

    session = costly_with_one_box(cost)
    options = session.options()
    threading.Timer(0.05, setattr, (options, "terminate", True)).start()
    with pytest.raises(BadRun):
        session.run(["y"], ONE_BOX, options)
    assert options.terminate


class Suppression(torch.autograd.Function):
    """Exports as torchvision's `nms` does, with neither a limit nor a threshold."""

    @staticmethod
    def forward(context, boxes, scores):
        return scores.argsort(descending=True)

    @staticmethod
    def symbolic(graph, boxes, scores):
        def constant(*values):
            return graph.op("Constant", value_t=torch.tensor(values))

        boxes = graph.op("Unsqueeze", graph.op("Cast", boxes, to_i=onnx.TensorProto.FLOAT), constant(0))
        scores = graph.op("Unsqueeze", scores, constant(0, 1))
        selected = graph.op("NonMaxSuppression", boxes, scores, constant(2**63 - 1), constant(0.5))
        return graph.op("Squeeze", graph.op("Gather", selected, constant(2), axis_i=1), constant(1))


class ColouredCells(torch.nn.Module):
    """Finds the cells of 8 x 8 pixels that have a pure colour, by a mask, topk and NMS, with classes from 1."""

    def forward(self, photos):
        cells = torch.nn.functional.avg_pool2d(photos[0][None], 8)[0]
        purity = cells - cells.mean(0)
        channels, rows, columns = torch.where(purity > 0.5)
        count = torch.cat([torch.tensor([50]), torch._shape_as_tensor(rows)]).min()
        scores, best = purity[purity > 0.5].topk(count)
        boxes = torch.stack([columns, rows, columns + 1, rows + 1], 1)[best].float() * 8
        labels = channels[best] + 1
        kept = Suppression.apply(boxes + labels[:, None] * 1000, scores)[:10]
        return boxes[kept], labels[kept], scores[kept]


def traced(**options) -> bytes:
    file = io.BytesIO()
    example = [torch.from_numpy(ONE_BOX["images"][0])]
    torch.onnx.export(ColouredCells(), (example,), file, dynamo=False, opset_version=17, input_names=["x"], **options)
    return file.getvalue()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("free_axes", [[], [1, 2], [0, 1, 2]])
def test_torchs_own_export_of_a_mask_topk_and_nms(free_axes):
    content = traced(output_names=["boxes", "labels", "scores"], dynamic_axes={"x": free_axes})
    model = pushed(content, image={"size": SIZE}, **NAMED)
    (found,), nothing = find(model, photo((96, 6400), blue=(16, 800, 24, 1600)), photo())
    assert (found.name, found.edges, nothing) == ("blue", pytest.approx((16, 800, 24, 1600), abs=0.01), [])


@pytest.mark.filterwarnings("ignore")
def test_an_export_without_names_is_told_of_the_flag():
    with pytest.raises(ConfigError, match="--boxes FORM"):
        pushed(traced())


def test_a_graph_with_nms_is_refused_if_it_needs_a_box():
    with pytest.raises(ConfigError, match=r"finds nothing|fails on a trial"):
        pushed(rows_after_nms(lambda graph, rows: graph.Gather(rows, [0])), **RGB_ROWS)


def test_a_graph_with_nms_of_an_unknown_form_is_told_of_the_flag():
    content = rows_after_nms(lambda graph, rows: rows)
    with pytest.raises(ConfigError, match="--boxes FORM"):
        pushed(content)
    assert_finds_patches(pushed(content, **RGB_ROWS))


def test_a_trained_detector_keeps_its_image_and_all_its_names():
    proto = onnx.load_from_string(yolo({"image": json.dumps({"size": SIZE, "fit": "stretch"})}, batch="batch"))
    write_detector_declaration(proto, Detector("yolo", ("background", "b", "c"), 0.4))
    content = proto.SerializeToString()
    files = export_source(content)
    signature = files.export.signature
    assert (files.full_model_bytes, files.export.notes, signature.declared_image) == (content, UNSET, UNSET)
    assert (signature.image.size, signature.detector.classes) == (SIZE, ("background", "b", "c"))
    changed = pushed(content, boxes={"min_score": 0.6}, **NAMED).signature
    assert (changed.image, changed.detector.classes, changed.detector.min_score) == (signature.image, NAMES, 0.6)


class Head(torch.nn.Module):
    """Gives one box, whose class scores are the photo's mean colour."""

    def forward(self, pixels):
        scores = pixels.mean((2, 3))
        return torch.cat([scores[:, :1] * 0 + torch.tensor([48.0, 32, 20, 10]), scores], 1)[..., None]


def learner_model(module, example, **declared) -> LocalModel:
    return LocalModel.of_export(
        "m", write_and_check_export(partial(write, Given(module, example, **declared), {}, initial=True))
    )


def test_a_learner_declares_a_detector():
    assert get_args(Form) == BOX_FORMS
    model = learner_model(Head(), torch.full((2, 3, *SIZE), 0.5), boxes="yolo", image=PLAIN, **NAMED)
    assert find(model, photo((96, 64), green=(0, 0, 96, 64))) == [[("green", 1, *map(pytest.approx, (38, 27, 58, 37)))]]


@pytest.mark.parametrize("boxes", ["labels.json", {"a.jpg": [1, 2, 3, 4]}, [[1, 2, 3, 4]], {}])
def test_a_learners_attribute_boxes_may_hold_something_else(boxes):
    assert learner_model(onnx.load_from_string(yolo({})), None, boxes=boxes).signature.detector is UNSET


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_flags_take_a_file_of_names_and_tensors_that_are_named_by_numbers(tmp_path, encoding):
    (tmp_path / "names.TXT").write_bytes("Tür\r\n\r\ntraffic light \r\n\r\n".encode(encoding))
    declaration = parse_declaration(None, None, str(tmp_path / "names.TXT"), ["lists", "boxes_output=007"])
    assert declaration.classes == ["Tür", "", "traffic light"]
    assert declaration.boxes == {"form": "lists", "boxes_output": "007"}


def test_a_detector_is_pushed_shown_pulled_and_tried(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("m.onnx").write_bytes(detectors.yolov7_nms())
    Path("a.png").write_bytes(PHOTO)
    terminal = Terminal(monkeypatch, 200, OperatedFleet(1))
    terminal.run_commands(
        "model push m.onnx --boxes rows --boxes min_score=0.8 --classes red,green,blue",
        "model show m",
        "model pull m --onnx",
        "predict m.v1.onnx a.png",
        "predict m.onnx a.png --classes a,b,c",
        request_delay_s=1.0,
    )
    pushing, showing, _, pulled, local = (screen[1] for screen in terminal.screens)
    assert "answers photos with boxes of red, green, blue" in pushing
    assert all(text in showing for text in ("form rows", "min_score 0.8", "red, green, blue", "pad with grey 114"))
    assert "0.900" in pulled and "0.700" not in pulled
    assert "0.700" in local
