"""Recognises a detector's ONNX file by the names, shapes and metadata that the tools of its makers write. Does no I/O.

The result is a `Maker`, which holds what the user would otherwise have to declare. `detector_signature.py` puts the
user's own keys over it, and checks the whole against the graph.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.wire.serving.deployment import TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.serving.export.literals import parse_literal
from fog_learning.serving.export.transformers_config import TransformersConfig

Keys = dict[str, Any]
LETTERBOX: Final[Keys] = {"scale": [0, 1], "fit": "pad", "pad_value": 114}
YOLOX: Final[Keys] = LETTERBOX | {"scale": [0, 255], "bgr": True, "pad_at_end": True}
STRETCHED: Final[Keys] = {"scale": [0, 1], "fit": "stretch"}
IMAGENET: Final[Keys] = STRETCHED | {"mean": [0.485, 0.456, 0.406], "std": [0.229, 0.224, 0.225]}
DETR_MIN_SCORE: Final = 0.5
"""The default of transformers. Models without suppression give low scores to further boxes around the same object."""
SIZE_INPUT, MASK_INPUT = "orig_target_sizes", "pixel_mask"
_TASKS_WITH_BOXES: Final = ("detect", "segment", "pose")
_STRIDE_SETS: Final = ((8, 16, 32), (8, 16, 32, 64), (4, 8, 16, 32), (16, 32))
_ROLE_ENDINGS: Final = {
    "count_output": ("num_dets", "num_detections", "num_predictions", "count"),
    "boxes_output": ("boxes", "dets"),
    "scores_output": ("scores", "logits"),
    "classes_output": ("classes", "labels", "class_ids"),
}
"""How the name of each output ends. The first role that fits counts."""


class Maker(NamedTuple):
    """The defaults for the declarations `boxes` and `image` of one kind of file."""

    boxes: Keys
    image: Keys
    note: str = ""


def output_roles(outputs: Sequence[TensorSpec]) -> dict[str, str]:
    """Return the outputs whose names say what they hold, under the keys of the declaration."""
    roles: dict[str, str] = {}
    for spec in outputs:
        name = spec.name.lower().removesuffix(":0")
        role = next((role for role, endings in _ROLE_ENDINGS.items() if name.endswith(endings)), None)
        if role == "classes_output" and len(spec.shape) == 3 and spec.shape[2] != 1:
            role = "scores_output"  # RF-DETR's `labels` are logits
        # TensorFlow also gives `raw_detection_boxes` and `detection_multiclass_scores`, whose names are longer.
        if role and (role not in roles or len(spec.name) < len(roles[role])):
            roles[role] = spec.name
    return roles


def photo_input(inputs: Sequence[TensorSpec]) -> TensorSpec | None:
    """Return the one input that can hold photos. That of torchvision's detectors may lack the batch axis."""
    photos = [
        spec
        for spec in inputs
        if (len(spec.shape) == 4 and not {1, 3, -1}.isdisjoint(spec.shape[1::2]))
        or (len(spec.shape) == 3 and spec.shape[0] == 3)
        or (spec.shape == (-1, -1, -1) and len(inputs) == 1)
    ]
    return photos[0] if len(photos) == 1 else None


def may_be_detector(inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], metadata: Mapping[str, str]) -> bool:
    """Whether a file looks enough like a detector for `recognise` to be tried. This runs nothing."""
    photos = photo_input(inputs)
    if photos is None or not outputs:
        return False
    if is_ultralytics(metadata):
        return metadata.get("task", "detect") in _TASKS_WITH_BOXES and len(outputs[0].shape) == 3
    roles = output_roles(outputs)
    shapes = {spec.name: spec.shape for spec in outputs}
    if "boxes_output" in roles and {"scores_output", "classes_output"} & roles.keys():
        shape = shapes[roles["boxes_output"]]
        if len(shape) == 2 and (shape[0] == 1 or "classes_output" not in roles):
            return False  # a classifier may give one box for each photo
        return not shape or (len(shape) in (2, 3) and shape[-1] in (-1, 4, 5))
    shape = outputs[0].shape
    has_yolo_names = photos.name == "images" and outputs[0].name in ("output", "output0")
    if len(shape) == 2:
        return shape[1] == 7 and (has_yolo_names or outputs[0].name.endswith("flat_predictions"))
    return len(shape) == 3 and (has_yolo_names or not _grid_sizes(photos.shape[2:]).isdisjoint(shape[1:]))


def task_without_boxes(metadata: Mapping[str, str]) -> str | None:
    """Return the task of an Ultralytics model whose output must not be read as upright boxes, such as `obb`."""
    task = metadata.get("task", "detect")
    return task if is_ultralytics(metadata) and task not in _TASKS_WITH_BOXES else None


class Evidence(NamedTuple):
    """What is known of a file after a run on one random photo."""

    inputs: Sequence[TensorSpec]
    outputs: Sequence[TensorSpec]
    """With the shapes of that run."""
    values: Mapping[str, Array]
    size: tuple[int, int]
    metadata: Mapping[str, str]
    config: TransformersConfig | None
    class_count: int
    """The number of class names, or 0 if there are none."""
    suppresses: bool


def recognise(evidence: Evidence) -> Maker | None:
    """Return the defaults for a file, or None if it is of no known kind."""
    roles = output_roles(evidence.outputs)
    if "boxes_output" in roles and "classes_output" in roles:
        return _lists_maker(evidence, roles)
    if "boxes_output" in roles and "scores_output" in roles:
        return _detr_maker(evidence, roles)
    output = evidence.outputs[0]
    if len(output.shape) == 2 and output.shape[1] == 7:
        if output.name.endswith("flat_predictions"):  # YOLO-NAS
            return Maker({"form": "rows", "row": ["photo", "box", "score", "class"]}, LETTERBOX)
        return Maker({"form": "rows"}, LETTERBOX) if evidence.suppresses else None  # YOLOv7
    if len(output.shape) != 3:
        return None
    return _ultralytics_maker(evidence) if is_ultralytics(evidence.metadata) else _bare_yolo_maker(evidence)


def form_defaults(form: str, evidence: Evidence) -> Maker:
    """Return the defaults for a file whose form the user has named, and whose maker is unknown."""
    roles = output_roles(evidence.outputs)
    if form == "lists":
        return _lists_maker(evidence, roles)
    if form == "detr":
        return _detr_maker(evidence, roles)
    return Maker({"form": form}, LETTERBOX)


def is_ultralytics(metadata: Mapping[str, str]) -> bool:
    return "names" in metadata and not {"task", "stride", "imgsz"}.isdisjoint(metadata)


def _ultralytics_maker(evidence: Evidence) -> Maker | None:
    metadata, class_count = evidence.metadata, evidence.class_count
    table = evidence.values[evidence.outputs[0].name][0]
    task = metadata.get("task", "detect")
    extra_columns = count_extra_columns(evidence)
    note = {"segment": "its masks are not used", "pose": "its keypoints are not used"}.get(task, "")
    arguments = parse_literal(metadata.get("args", ""))
    says_final = metadata.get("end2end") == "True" or (isinstance(arguments, dict) and arguments.get("nms") is True)
    # RT-DETR gives fractions. Only newer files name their head, and the `description` may quote any path.
    has_fractions = metadata.get("head") == "RTDETRDecoder" or 0 < np.abs(table[:, :4]).max(initial=0) <= 1
    box_and_scores = 4 + class_count + extra_columns
    if table.shape[1] == 6 + extra_columns:
        # A raw head of one or two classes has six columns too, but the last is a probability and no class number.
        is_yolov5 = "task" not in metadata
        is_raw = class_count <= 2 and (is_yolov5 or len(table) in (*_grid_sizes(evidence.size), box_and_scores))
        has_class_numbers = not is_raw and bool((table[:, 5] % 1 == 0).all())
        if says_final or evidence.suppresses or has_class_numbers:
            if has_fractions and not evidence.suppresses:
                return Maker({"form": "rows", "coordinates": "cxcywh", "unit": "fractions"}, STRETCHED)
            return Maker({"form": "rows"}, LETTERBOX, note)
    # The limits on the overlap are the defaults of the makers' own tools.
    if box_and_scores in table.shape:
        transposed = len(table) != box_and_scores
        if transposed and has_fractions:
            return Maker({"form": "yolo", "transposed": True, "unit": "fractions", "max_overlap": 1}, STRETCHED)
        return Maker({"form": "yolo", "transposed": transposed, "max_overlap": 0.7}, LETTERBOX, note)
    if table.shape[1] == box_and_scores + 1:
        return Maker({"form": "yolov5", "transposed": True, "max_overlap": 0.45}, LETTERBOX, note)
    return None


def count_extra_columns(evidence: Evidence) -> int:
    """Return the number of columns after the class scores, which hold mask coefficients or keypoints."""
    if evidence.metadata.get("task") == "pose":
        shape = parse_literal(evidence.metadata.get("kpt_shape", ""))
        is_valid = isinstance(shape, list) and len(shape) == 2 and all(isinstance(length, int) for length in shape)
        return int(shape[0] * shape[1]) if is_valid else 0
    prototypes = [spec.shape[1] for spec in evidence.outputs[1:] if len(spec.shape) == 4]
    return prototypes[0] if len(prototypes) == 1 else 0


def _bare_yolo_maker(evidence: Evidence) -> Maker | None:
    """Recognise a raw head without metadata, which has a candidate for each cell of its grids."""
    table = evidence.values[evidence.outputs[0].name][0]
    transposed = len(table) in _grid_sizes(evidence.size)
    if not transposed:
        table = table.T
    if len(table) not in _grid_sizes(evidence.size) or table.shape[1] < 5:
        return None
    has_probabilities = ((table[:, 4:] >= 0) & (table[:, 4:] <= 1)).all()
    has_pixels = (table[:, 2:4] >= 0).all() and np.max(table[:, :2]) > min(evidence.size) / 2
    if not (has_probabilities and has_pixels):
        return None
    # With the candidates last, a further column is no objectness, but the angle of a rotated box.
    has_anchors = len(table) not in _grid_sizes(evidence.size, anchor_counts=(1,))
    if not transposed or (table.shape[1] == 4 + evidence.class_count and not has_anchors):
        return Maker({"form": "yolo", "transposed": transposed}, LETTERBOX)
    # YOLOv6 has no anchors either, but its objectness is always 1.
    is_yolox = not has_anchors and evidence.outputs[0].name == "output" and (table[:, 4] < 1).any()
    return Maker({"form": "yolov5", "transposed": True, "max_overlap": 0.45}, YOLOX if is_yolox else LETTERBOX)


def _grid_sizes(size: Sequence[int], anchor_counts: Sequence[int] = (1, 3)) -> set[int]:
    """Return the numbers of candidates that the usual heads give, which have one for each anchor of each cell."""
    if len(size) != 2 or min(size) < 1:
        return set()
    cells = [sum(ceil(size[0] / stride) * ceil(size[1] / stride) for stride in strides) for strides in _STRIDE_SETS]
    return {count * anchors for count in cells for anchors in anchor_counts}


def _lists_maker(evidence: Evidence, roles: dict[str, str]) -> Maker:
    keys: Keys = {"form": "lists", **roles}
    boxes_name = roles.get("boxes_output", "")
    photos = photo_input(evidence.inputs)
    is_channels_last = photos is not None and photos.shape[-1] == 3
    if boxes_name.startswith("detection_") and is_channels_last:  # TensorFlow's Object Detection API
        return Maker(keys | {"coordinates": "yxyx", "unit": "fractions", "first_class": 1}, {"fit": "stretch"})
    if any(spec.name == SIZE_INPUT for spec in evidence.inputs):  # the makers' exports of RT-DETR and D-FINE
        return Maker(keys | {"min_score": DETR_MIN_SCORE}, STRETCHED)
    if "count_output" in roles:  # YOLO-NAS, and YOLO with the outputs of TensorRT's suppression
        return Maker(keys, LETTERBOX)
    has_photo_axis = any(spec.shape[2:] in ((4,), (5,)) for spec in evidence.outputs)
    if not has_photo_axis and roles.get("classes_output", "labels").endswith("labels"):  # torchvision
        return Maker(keys | {"first_class": 1}, STRETCHED)  # its class 0 is the background
    return Maker(keys, {})


def _detr_maker(evidence: Evidence, roles: dict[str, str]) -> Maker:
    named: Keys = {"form": "detr"} | {role: roles[role] for role in ("boxes_output", "scores_output") if role in roles}
    keys = named | {"coordinates": "cxcywh", "unit": "fractions", "min_score": DETR_MIN_SCORE, "max_overlap": 1}
    scores = evidence.values.get(roles.get("scores_output", ""), np.empty(0))
    if (config := evidence.config) is not None:
        return Maker(keys | ({"activation": config.activation} if config.activation else {}), config.image)
    if (roles.get("boxes_output"), roles.get("scores_output")) == ("dets", "labels"):  # RF-DETR
        return Maker(keys | {"activation": "sigmoid"}, IMAGENET)
    if not roles.get("scores_output", "logits").endswith("logits"):
        # These are the probabilities of a head before suppression, and nothing shows how its boxes are written.
        return Maker(named | {"activation": "none"}, {})
    if evidence.class_count and scores.shape[-1:] == (evidence.class_count + 1,):
        return Maker(keys | {"activation": "softmax"}, IMAGENET)
    if scores.shape[-1:] == (evidence.class_count,):
        return Maker(keys | {"activation": "sigmoid"}, {"fit": "stretch"})
    return Maker(keys, {"fit": "stretch"})
