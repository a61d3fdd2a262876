"""Decodes the outputs of a detector's graph into the objects of each photo, and fills in its further inputs.

`Detector.form` describes the layouts. Whatever cannot be an object is dropped: a row with NaN or infinity, a box
without area, as in the rows that pad an output, and a class number that has no name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final

import numpy as np

from fog_common.wire.data.boxes import Activation, Coordinates, Detector
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.models.boxes import Detections, best_first, suppress_overlaps
from fog_learning.serving.inference.checks import DTYPES

_MAX_COORDINATE: Final = 1000.0
"""A box that reaches further, in fractions of the input, is no object. Its area could overflow."""


def photo_feed(signature: Signature, rows: Array) -> dict[str, Array]:
    """Return all inputs of the graph for these rows of its first input. Only a detector may have further ones."""
    feed = {signature.inputs[0].name: rows}
    detector, image = signature.detector, signature.accepted_image
    if not (detector and image):
        return feed
    for spec in signature.inputs[1:]:
        if spec.name == detector.size_input:
            feed[spec.name] = np.full((len(rows), 2), max(image.size), DTYPES[spec.datatype])
        elif spec.name == detector.mask_input:
            sides = [length if length > 0 else side for length, side in zip(spec.shape[-2:], image.size, strict=True)]
            feed[spec.name] = np.ones((len(rows), *sides), DTYPES[spec.datatype])
    return feed


def decode_detections(signature: Signature, outputs: Mapping[str, Array]) -> list[Detections]:
    """Return the objects of each row, with boxes in fractions of the model's input. They may reach beyond 0 and 1.

    Unless `signature.batches`, the outputs must be those of one photo, since they may lack an axis for the photos.
    """
    detector, image = signature.detector, signature.accepted_image
    assert detector and image
    # Models differ in whether the width or the height comes first in a size input, so it is filled with a square.
    height, width = (max(image.size),) * 2 if detector.size_input else image.size
    extent = np.array([width, height, width, height] if detector.unit == "pixels" else 1, np.float32)
    main_output = _as_floats(outputs[detector.boxes_output or signature.outputs[0].name])
    found = []
    with np.errstate(all="ignore"):
        for boxes, scores, classes in _CANDIDATE_READERS[detector.form](detector, main_output, outputs):
            corners = _corners(boxes, detector.coordinates) / extent
            has_area = (corners[:, 2] > corners[:, 0]) & (corners[:, 3] > corners[:, 1])
            is_object = has_area & (np.abs(corners) < _MAX_COORDINATE).all(1) & (scores > 0) & np.isfinite(scores)
            candidates = Detections(corners, np.minimum(scores, 1), classes).select(is_object)
            found.append(suppress_overlaps(candidates, detector.max_overlap))
    return found


# Each reader yields the candidates of each photo that reach `min_score`, best first, with boxes as the graph has them.


def _read_yolo(detector: Detector, output: Array, _: Mapping[str, Array]) -> Iterator[Detections]:
    has_objectness = detector.form == "yolov5"
    for candidates in output if detector.transposed else output.transpose(0, 2, 1):
        table = candidates
        if has_objectness:  # it bounds the score, and copying the rows that are left pays only if they are few
            may_count = _activated(table[:, 4], detector.activation) >= detector.min_score
            table = table[may_count] if may_count.mean() < 0.5 else table
        class_scores = _named_columns(detector, _activated(table[:, 4 + has_objectness :], detector.activation))
        scores = class_scores.max(1)
        if has_objectness:
            scores *= _activated(table[:, 4], detector.activation)
        order = best_first(scores, detector.min_score)
        yield Detections(table[order, :4], scores[order], class_scores[order].argmax(1))


def _read_detr(detector: Detector, output: Array, outputs: Mapping[str, Array]) -> Iterator[Detections]:
    for boxes, raw_scores in zip(output, _as_floats(outputs[detector.scores_output]), strict=True):
        class_scores = _named_columns(detector, _activated(raw_scores, detector.activation))
        if detector.activation == "sigmoid":  # as in these models' own code, a box may have several classes
            best_pairs = best_first(class_scores.ravel(), detector.min_score)[: len(boxes)]
            order, classes = np.divmod(best_pairs, len(detector.classes))
        else:
            order = best_first(class_scores.max(1), detector.min_score)
            classes = class_scores[order].argmax(1)
        yield Detections(boxes[order], class_scores[order, classes], classes)


def _read_rows(detector: Detector, output: Array, _: Mapping[str, Array]) -> Iterator[Detections]:
    columns: list[str] = [part for part in detector.row for _ in range(4 if part == "box" else 1)]
    box, score, number = map(columns.index, ("box", "score", "class"))
    for table in output if output.ndim == 3 else output[None]:
        yield _named_candidates(detector, table[:, box : box + 4], table[:, score], table[:, number])


def _read_lists(detector: Detector, output: Array, outputs: Mapping[str, Array]) -> Iterator[Detections]:
    boxes = output if output.ndim == 3 else output[None]
    scores = _as_floats(outputs[detector.scores_output]) if detector.scores_output else boxes[..., 4]
    scores = scores.reshape(boxes.shape[:2])
    if detector.count_output:
        is_in_use = np.arange(boxes.shape[1]) < outputs[detector.count_output].reshape(len(boxes), 1)
        scores = np.where(is_in_use, scores, np.float32("nan"))
    numbers = outputs[detector.classes_output].reshape(scores.shape)
    for photo_lists in zip(boxes[..., :4], scores, numbers, strict=True):
        yield _named_candidates(detector, *photo_lists)


_CANDIDATE_READERS: Final[dict[str, Callable[[Detector, Array, Mapping[str, Array]], Iterator[Detections]]]] = {
    "yolo": _read_yolo,
    "yolov5": _read_yolo,
    "rows": _read_rows,
    "lists": _read_lists,
    "detr": _read_detr,
}


def _named_candidates(detector: Detector, boxes: Array, scores: Array, numbers: Array) -> Detections:
    """Return the best candidates among those whose class number has a name."""
    named_numbers = np.array(detector.class_numbers or range(len(detector.classes)))
    scores = _activated(scores, detector.activation)
    whole_numbers = numbers.astype(np.int64)
    has_name = (whole_numbers == numbers) & np.isin(whole_numbers, named_numbers)
    order = best_first(np.where(has_name, scores, np.float32("nan")), detector.min_score)
    return Detections(boxes[order], scores[order], np.searchsorted(named_numbers, whole_numbers[order]))


def _named_columns(detector: Detector, class_scores: Array) -> Array:
    """Return a column for each of the classes. The others may hold "no object", mask coefficients or keypoints."""
    if detector.class_numbers:
        return class_scores[:, list(detector.class_numbers)]
    return class_scores[:, : len(detector.classes)]


def _activated(scores: Array, activation: Activation) -> Array:
    if activation == "sigmoid":
        return np.asarray(1 / (1 + np.exp(-scores)))
    if activation == "softmax":
        powers = np.exp(scores - scores.max(-1, keepdims=True))
        return np.asarray(powers / powers.sum(-1, keepdims=True))
    return scores


def _corners(boxes: Array, coordinates: Coordinates) -> Array:
    first, second = boxes[:, :2], boxes[:, 2:]
    if coordinates == "cxcywh":
        return np.hstack([first - second / 2, first + second / 2])
    if coordinates == "xywh":
        return np.hstack([first, first + second])
    return boxes[:, [1, 0, 3, 2]] if coordinates == "yxyx" else boxes


def _as_floats(output: Array) -> Array:
    return output.astype(np.float32, copy=False)
