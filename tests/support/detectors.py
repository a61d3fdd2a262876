"""Tiny ONNX detectors of each form, with the names, shapes and metadata that their makers' tools write.

Each finds the pure red, green and blue patches in a photo, as the classes `NAMES`: one box around all pixels of a
colour, with the score in `SCORES`. A raw head also gives a weaker copy of each box, which suppression must remove.
`planted` makes a graph with fixed outputs instead.
"""

from __future__ import annotations

import io

import numpy as np
from onnx import TensorProto, helper, numpy_helper
from PIL import Image

NAMES = ("red", "green", "blue")
SCORES = (0.9, 0.8, 0.7)
SIZE = (64, 96)
"""The height and width of the input."""
ULTRALYTICS = {"names": str(dict(enumerate(NAMES))), "task": "detect", "stride": "32", "imgsz": str(list(SIZE))}
FLOAT, INT64 = TensorProto.FLOAT, TensorProto.INT64


def photo(size=(300, 200), format="PNG", **boxes) -> bytes:
    """Return a grey photo of this width and height with patches, as in `photo(red=(30, 40, 120, 100))`."""
    image = Image.new("RGB", size, (90, 90, 90))
    for name, box in boxes.items():
        image.paste(tuple(255 * (name == other) for other in NAMES), box)
    file = io.BytesIO()
    image.save(file, format)
    return file.getvalue()


class Graph:
    """Builds a graph, as in `graph.Add(x, 1.0)`. Arguments that are no names become constants."""

    def __init__(self, prefix="t"):
        self.nodes, self.inputs, self.outputs, self.prefix = [], [], [], prefix

    def __getattr__(self, operator):
        def add(*arguments, **attributes):
            inputs = [value if isinstance(value, str) else self.constant(value) for value in arguments]
            name = f"{self.prefix}{len(self.nodes)}"
            self.nodes.append(helper.make_node(operator, inputs, [name], **attributes))
            return name

        return add

    def constant(self, value):
        array = np.asarray(value)
        return self.Constant(value=numpy_helper.from_array(array.astype(np.float32) if array.dtype == float else array))

    def input(self, name, shape, type=FLOAT):
        self.inputs.append(helper.make_tensor_value_info(name, type, shape))
        return name

    def output(self, name, value, shape, type=FLOAT):
        self.nodes.append(helper.make_node("Cast", [value], [name], to=type))
        self.outputs.append(helper.make_tensor_value_info(name, type, shape))

    def proto(self):
        return helper.make_graph(self.nodes, self.prefix, self.inputs, self.outputs)

    def file(self, metadata=None) -> bytes:
        model = helper.make_model(self.proto(), ir_version=8, opset_imports=[helper.make_opsetid("", 17)])
        helper.set_model_props(model, metadata or {})
        return model.SerializeToString()

    def columns(self, value, *positions):
        return self.Gather(value, list(positions), axis=-1)

    def find_patches(self, pixels, white=1.0):
        """Return corners (photos, 3, 4) in pixels and scores (photos, 3, 1), for pixels (photos, 3, height, width)."""
        purity = self.Sub(pixels, self.ReduceMean(pixels, axes=[1]))
        is_patch = self.Cast(self.Greater(purity, white / 3), to=FLOAT)
        starts, ends = [], []
        for other_axis in (2, 3):
            line = self.ReduceMax(is_patch, axes=[other_axis], keepdims=0)
            starts.append(self.Cast(self.ArgMax(line, axis=2), to=FLOAT))
            ends.append(self.Add(self.Cast(self.ArgMax(line, axis=2, select_last_index=1), to=FLOAT), 1.0))
        scores = self.Mul(self.ReduceMax(line, axes=[2]), np.array(SCORES)[:, None])
        return self.Concat(*starts, *ends, axis=2), scores

    def centred(self, corners):
        return self.MatMul(corners, [[0.5, 0, -1, 0], [0, 0.5, 0, -1], [0.5, 0, 1, 0], [0, 0.5, 0, 1]])

    def numbers(self, scores, first=0):
        return self.Add(self.Mul(scores, 0.0), np.arange(first, first + 3.0)[:, None])

    def candidates(self, corners, scores):
        """Return each patch twice, as corners (photos, 6, 4) and class scores (photos, 6, 3)."""
        class_scores = self.Mul(scores, np.eye(3))
        weaker_scores = self.Mul(class_scores, 0.9)
        return self.Concat(corners, self.Add(corners, 0.25), axis=1), self.Concat(class_scores, weaker_scores, axis=1)

    def suppress(self, corners, scores, limit=100):
        """Return the photo numbers (n, 1), corners (n, 4), scores (n, 1) and classes (n, 1) that NMS selects."""
        corners, class_scores = self.candidates(corners, scores)
        by_class = self.Transpose(class_scores, perm=[0, 2, 1])
        selected = self.NonMaxSuppression(corners, by_class, [limit], [0.5], [0.1])
        photos, classes = (self.Cast(self.columns(selected, column), to=FLOAT) for column in (0, 1))
        kept_scores = self.Unsqueeze(self.GatherND(by_class, selected), [1])
        return photos, self.GatherND(corners, self.columns(selected, 0, 2)), kept_scores, classes

    def padded(self, rows, length=10, value=0.0):
        """Pad rows (n, columns) to (1, length, columns)."""
        missing = self.Sub([length], self.Shape(rows, end=1))
        return self.Unsqueeze(self.Pad(rows, self.Concat([0, 0], missing, [0], axis=0), value), [0])


def yolo(metadata=ULTRALYTICS, batch=1, size=SIZE, transposed=False, objectness=False, extra=0, type=FLOAT) -> bytes:
    """A raw head. `batch` and the sides in `size` may be names of free axes. `extra` columns follow the classes."""
    graph = Graph()
    pixels = graph.Cast(graph.input("images", [batch, 3, *size], type), to=FLOAT)
    corners, class_scores = graph.candidates(*graph.find_patches(pixels))
    parts = [graph.centred(corners), class_scores]
    if objectness:
        parts[1:] = [graph.ReduceMax(class_scores, axes=[2]), graph.Sign(class_scores)]
    if extra:
        parts.append(graph.Add(graph.MatMul(class_scores, np.zeros((3, extra))), 5.0))
    table = graph.Pad(graph.Concat(*parts, axis=2), [0, 0, 0, 0, 14, 0])
    shape = [20, 7 + objectness + extra]
    if transposed:
        graph.output("output0", table, [batch, *shape], type)
    else:
        graph.output("output0", graph.Transpose(table, perm=[0, 2, 1]), [batch, *shape[::-1]], type)
    if metadata.get("task") == "segment":
        graph.output("output1", graph.Conv(pixels, np.ones((extra, 3, 1, 1))), [batch, extra, *size])
    return graph.file(metadata)


def yolov5(**options) -> bytes:
    return yolo({"names": ULTRALYTICS["names"], "stride": "32"}, transposed=True, objectness=True, **options)


def end_to_end(metadata=ULTRALYTICS | {"end2end": "True"}, extra=0) -> bytes:
    """YOLOv10 and YOLO26. `extra` columns follow the class."""
    graph = Graph()
    corners, scores = graph.find_patches(graph.input("images", [1, 3, *SIZE]))
    rows = graph.Concat(corners, scores, graph.numbers(scores), axis=2)
    graph.output("output0", graph.Pad(rows, [0, 0, 0, 0, 0, extra]), [1, 3, 6 + extra])
    return graph.file(metadata)


def ultralytics_nms() -> bytes:
    """An export with `nms=True`, which pads its rows and gives NMS no limit."""
    graph = Graph()
    _, *parts = graph.suppress(*graph.find_patches(graph.input("images", [1, 3, *SIZE])), limit=2**63 - 1)
    graph.output("output0", graph.padded(graph.Concat(*parts, axis=1)), [1, 10, 6])
    return graph.file(ULTRALYTICS | {"args": "{'batch': 1, 'nms': True}"})


def ultralytics_rt_detr() -> bytes:
    graph = Graph()
    corners, scores = graph.find_patches(graph.input("images", [1, 3, *SIZE]))
    boxes = graph.Div(graph.centred(corners), np.tile(SIZE[::-1], 2) * 1.0)
    graph.output("output0", graph.Concat(boxes, graph.Mul(scores, np.eye(3)), axis=2), [1, 3, 7])
    return graph.file(ULTRALYTICS)


def yolov7_nms(batch="batch") -> bytes:
    graph = Graph()
    photos, corners, scores, classes = graph.suppress(*graph.find_patches(graph.input("images", [batch, 3, *SIZE])))
    graph.output("output", graph.Concat(photos, corners, classes, scores, axis=1), ["n", 7])
    return graph.file()


def yolo_nas(flat=False) -> bytes:
    graph = Graph()
    pixels = graph.Cast(graph.input("input", [1, 3, *SIZE], TensorProto.UINT8), to=FLOAT)
    photos, corners, scores, classes = graph.suppress(*graph.find_patches(pixels, 255.0))
    if flat:
        graph.output("graph2_flat_predictions", graph.Concat(photos, corners, scores, classes, axis=1), ["n", 7])
        return graph.file()
    graph.output("graph2_num_predictions", graph.Unsqueeze(graph.Shape(scores, end=1), [0]), [1, 1], INT64)
    graph.output("graph2_pred_boxes", graph.padded(corners, value=-1.0), [1, 10, 4])
    graph.output("graph2_pred_scores", graph.Squeeze(graph.padded(scores, value=-1.0), [2]), [1, 10])
    graph.output("graph2_pred_classes", graph.Squeeze(graph.padded(classes, value=-1.0), [2]), [1, 10], INT64)
    return graph.file()


def torchvision(names=("boxes", "labels", "scores")) -> bytes:
    """It takes one photo without a batch axis, branches on whether it found anything, and numbers classes from 1."""
    graph = Graph()
    pixels = graph.Unsqueeze(graph.input("image", [3, *SIZE]), [0])
    _, corners, scores, classes = graph.suppress(*graph.find_patches(pixels))
    empty, found = Graph("empty"), Graph("found")
    empty.output("none", empty.constant(np.zeros((0, 4))), [None, 4])
    found.output("some", corners, [None, 4])
    boxes = graph.If(graph.Equal(graph.Size(corners), 0), then_branch=empty.proto(), else_branch=found.proto())
    graph.output(names[0], boxes, ["n", 4])
    graph.output(names[1], graph.Squeeze(graph.Add(classes, 1.0), [1]), ["n"], INT64)
    graph.output(names[2], graph.Squeeze(scores, [1]), ["n"])
    return graph.file()


def tensorflow() -> bytes:
    """It takes bytes of any size with the channels last, and suppresses in a loop over the photos."""
    graph, body = Graph(), Graph("body")
    photos = graph.input("image_tensor:0", ["batch", "height", "width", 3], TensorProto.UINT8)
    pixels = graph.Transpose(graph.Cast(photos, to=FLOAT), perm=[0, 3, 1, 2])
    photo_count = graph.Gather(graph.Shape(photos), 0)
    body.input("iteration", [], INT64)
    body.input("goes_on", [], TensorProto.BOOL)
    index = body.input("index", [], INT64)
    one_photo = body.Gather(pixels, body.Unsqueeze(index, [0]))
    _, corners, scores, classes = body.suppress(*body.find_patches(one_photo, 255.0))
    body.output("still_goes_on", body.Less(body.Add(index, 1), photo_count), [], TensorProto.BOOL)
    body.output("next_index", body.Add(index, 1), [], INT64)
    body.output("rows", body.Squeeze(body.padded(body.Concat(corners, scores, classes, axis=1)), [0]), [10, 6])
    starts = [graph.constant(value) for value in (2**63 - 1, True, 0)]
    graph.nodes.append(helper.make_node("Loop", starts, ["last_index", "table"], body=body.proto()))
    sides = graph.Cast(graph.columns(graph.Shape(photos), 1, 2, 1, 2), to=FLOAT)
    scores = graph.Gather("table", 4, axis=2)
    graph.output("detection_boxes:0", graph.Div(graph.columns("table", 1, 0, 3, 2), sides), ["batch", 10, 4])
    graph.output("detection_classes:0", graph.Add(graph.Gather("table", 5, axis=2), 1.0), ["batch", 10])
    graph.output("detection_scores:0", scores, ["batch", 10])
    graph.output("num_detections:0", graph.ReduceSum(graph.Sign(scores), [1], keepdims=0), ["batch"])
    return graph.file()


def d_fine() -> bytes:
    """The makers' export of RT-DETR and D-FINE, which scales its boxes to a width and height in a second input."""
    graph = Graph()
    corners, scores = graph.find_patches(graph.input("images", ["batch", 3, *SIZE]))
    sizes = graph.Cast(graph.columns(graph.input("orig_target_sizes", ["batch", 2], INT64), 0, 1, 0, 1), to=FLOAT)
    boxes = graph.Mul(graph.Div(corners, np.tile(SIZE[::-1], 2) * 1.0), graph.Unsqueeze(sizes, [1]))
    graph.output("labels", graph.Squeeze(graph.numbers(scores), [2]), ["batch", 3], INT64)
    graph.output("boxes", boxes, ["batch", 3, 4])
    graph.output("scores", graph.Squeeze(scores, [2]), ["batch", 3])
    return graph.file()


def detr(softmax=True, normalised=True, mask=False, names=("logits", "pred_boxes"), spare_column=False) -> bytes:
    """Logits and boxes. With `mask`, it sees only the pixels that the input `pixel_mask` marks."""
    graph = Graph()
    pixels = graph.input("pixel_values", ["batch", 3, *SIZE])
    if normalised:
        mean, std = np.array([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[..., None, None]
        pixels = graph.Add(graph.Mul(pixels, std), mean)
    if mask:
        marks = graph.Cast(graph.input("pixel_mask", ["batch", *SIZE], INT64), to=FLOAT)
        pixels = graph.Mul(pixels, graph.Unsqueeze(marks, [1]))
    corners, scores = graph.find_patches(pixels)
    class_scores = graph.Add(graph.Mul(scores, np.eye(3, 3 + spare_column)), 1e-6)
    if softmax:
        logits = graph.Log(graph.Concat(class_scores, graph.Sub(1.0, scores), axis=2))
    else:
        logits = graph.Log(graph.Div(class_scores, graph.Sub(1.0, class_scores)))
    graph.output(names[0], logits, ["batch", 3, 3 + softmax + spare_column])
    graph.output(names[1], graph.Div(graph.centred(corners), np.tile(SIZE[::-1], 2) * 1.0), ["batch", 3, 4])
    return graph.file()


def rf_detr() -> bytes:
    return detr(softmax=False, names=("labels", "dets"), spare_column=True)


def planted(outputs, metadata=None, size=SIZE, batch=1) -> bytes:
    """A graph that gives the same `outputs`, arrays by name with a first axis of 1, for every photo."""
    graph = Graph()
    zeros = graph.Mul(graph.ReduceMean(graph.input("images", [batch, 3, *size]), axes=[1, 2, 3], keepdims=0), 0.0)
    for name, values in outputs.items():
        array = np.asarray(values)
        value = graph.Add(graph.Reshape(zeros, [-1, *[1] * (array.ndim - 1)]), array.astype(np.float32))
        graph.output(name, value, [batch, *array.shape[1:]], INT64 if array.dtype.kind == "i" else FLOAT)
    return graph.file(metadata)
