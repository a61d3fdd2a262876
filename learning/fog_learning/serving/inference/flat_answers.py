"""Puts a model's outputs into flat JSON fields, which a dashboard or a PLC gateway can read without a program.

Events and the flat answers of HTTP and MQTT have these fields. The module uses no numpy, because the worker's pure core
answers devices with it, and because plain Python is faster for a single row.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from math import exp, inf, isfinite, isnan, prod
from typing import Any, Final

from msgspec import UNSET

from fog_common.wire.data.anomalies import (
    ANOMALY_OUTPUT,
    BOX_OUTPUT,
    PATCH_SCORES_OUTPUT,
    PATCHES_BOX_OUTPUT,
    SCORE_OUTPUT,
)
from fog_common.wire.data.baselines import MACHINE_OUTPUT
from fog_common.wire.serving.deployment import Datatype, Signature, TensorSpec
from fog_learning.serving.inference.baseline_answers import baseline_answers, baseline_fields
from fog_learning.serving.inference.flat_boxes import flat_boxes
from fog_learning.serving.inference.messages import InferTensor, InferTensors, unpack_texts
from fog_learning.serving.inference.photo_answers import is_photo_answer, unpack_boxes

FlatAnswer = dict[str, Any]
OMITTED_FIELD: Final = "omitted"
"""Lists the outputs that were left out because of their size."""
RESERVED_FIELDS: Final = frozenset(
    (
        *("id", "time", "node", "model", "source", "version", "file", "series", "warning", OMITTED_FIELD),
        *("answers", "column_order", "status", "reason", "error", "result", "results"),
    )
)
"""The fields that events, answers and other replies have already. An output with such a name gets a prefix."""
OUTPUT_PREFIX: Final = "output_"
TEXT_BYTES_PER_VALUE: Final = 20
"""So much text counts as one value against `max_values`, because it is about as long as a number in JSON."""
STRUCT_CODES: Final[dict[Datatype, str]] = {
    "BOOL": "?",
    "UINT8": "B",
    "UINT16": "H",
    "UINT32": "I",
    "UINT64": "Q",
    "INT8": "b",
    "INT16": "h",
    "INT32": "i",
    "INT64": "q",
    "FP16": "e",
    "FP32": "f",
    "FP64": "d",
}
BOX_DIGITS: Final = 4
_TOO_LARGE: Final = object()
_PATCH_OUTPUTS: Final = (PATCH_SCORES_OUTPUT, PATCHES_BOX_OUTPUT)
_VERDICT_OUTPUTS: Final = frozenset(((SCORE_OUTPUT, "FP64", (-1,)), (ANOMALY_OUTPUT, "BOOL", (-1,))))


def is_anomaly_detector(signature: Signature) -> bool:
    """Whether the model has `score` and `anomaly` among its outputs. A classifier with these stays a classifier."""
    outputs = ((spec.name, spec.datatype, spec.shape) for spec in signature.outputs)
    return not signature.classes and _VERDICT_OUTPUTS.issubset(outputs)


def locates_anomalies(signature: Signature) -> bool:
    """Whether the model also says where in a photo the anomaly is."""
    shapes = {spec.name: spec.shape for spec in signature.outputs}
    has_place = shapes.get(BOX_OUTPUT) == (-1, 4) and all(name in shapes for name in _PATCH_OUTPUTS)
    return has_place and is_anomaly_detector(signature)


def rounded_box(box: Iterable[float | None]) -> list[float | None]:
    return [edge if edge is None else round(edge, BOX_DIGITS) for edge in box]


def flat_answers(
    signature: Signature, outputs: InferTensors, *, rows: int | None = None, max_values: int | None = None
) -> list[FlatAnswer]:
    """Return the fields for each row, or a single answer for all rows if the outputs are not by row.

    A classifier gives `class`, and `probability` if it has scores. An anomaly model gives `score`, `anomaly` and any
    further outputs. If it judges the patches of a photo, it gives `box`, but not their scores. Any other model gives
    `value` for one number or text, `values` for a list, or a field for each of several outputs. NaN and infinity become
    None. Scores with NaN name no class, and count as an anomaly. An object detector answers a photo with the fields of
    `flat_boxes`.

    Args:
        signature: That of the version that answered.
        rows: The number of rows in the request. The default is one, unless the model batches its rows.
        max_values: An output with more values in a row is left out without being decoded, and named in OMITTED_FIELD.
    """
    if signature.detector and is_photo_answer(signature, outputs):
        return [flat_boxes(boxes, signature.detector.classes) for boxes in unpack_boxes(outputs)]
    if signature.baselines and signature.windows:
        return list(baseline_answers(signature, {tensor.name: tensor.data for tensor in outputs}))
    tensors = {tensor.name: tensor for tensor in outputs}
    length_outputs = signature.length_outputs
    if signature.batches or length_outputs:
        rows = outputs[0].shape[0]
    elif rows is None or any(tensor.shape[:1] != (rows,) for tensor in outputs):
        rows = 1
    answers, class_outputs = _class_answers(signature, tensors, rows)
    has_box = locates_anomalies(signature)
    left_out = (*class_outputs, *length_outputs.values(), *(_PATCH_OUTPUTS if has_box else ()))
    specs = [spec for spec in signature.outputs if spec.name not in left_out]
    for spec, name in zip(specs, _field_names(specs, bool(class_outputs)), strict=True):
        tensor = tensors[spec.name]
        shape = _row_shape(signature, spec, tensor, rows)
        if len(specs) == 1 and not class_outputs:
            name = "values" if shape else "value"  # noqa: PLW2901
        shapes = [shape] * rows
        if spec.name in length_outputs:  # the rows are padded to the longest
            lengths = _unpack(tensors[length_outputs[spec.name]], 0, rows)
            shapes = [(min(max(length, 0), shape[0]), *shape[1:]) for length in lengths]
        for answer, value in zip(answers, _row_values(tensor, shapes, max_values), strict=True):
            if value is _TOO_LARGE:
                answer.setdefault(OMITTED_FIELD, []).append(spec.name)
            else:
                answer[name] = value
    for answer in answers:
        if answer.get(ANOMALY_OUTPUT) is False and answer.get(SCORE_OUTPUT, 0) is None:
            answer[ANOMALY_OUTPUT] = True
        if has_box and BOX_OUTPUT in answer:
            answer[BOX_OUTPUT] = rounded_box(answer[BOX_OUTPUT])
        if signature.baselines and MACHINE_OUTPUT in answer:
            answer.update(baseline_fields(signature.baselines, answer.pop(MACHINE_OUTPUT)), ratio=answer[SCORE_OUTPUT])
    return answers


def _class_answers(
    signature: Signature, tensors: dict[str, InferTensor], rows: int
) -> tuple[list[FlatAnswer], tuple[str, ...]]:
    """Return each row's class and probability, and the outputs that they replace. Other models get empty answers."""
    classes = signature.classes
    scores = tensors[signature.outputs[0].name]
    has_scores = bool(classes) and scores.datatype != "BYTES" and prod(scores.shape) == rows * len(classes)
    labels: Sequence[str | None] = [None] * rows
    used_outputs: tuple[str, ...] = ()
    if (label := signature.label) and prod(tensors[label.output].shape) == rows:
        labels = label.class_names(_unpack(tensors[label.output], 0, rows), classes)
        used_outputs = (label.output,)
    if not has_scores:
        return [{"class": name} if used_outputs else {} for name in labels], used_outputs
    are_probabilities = signature.probabilities
    if are_probabilities is UNSET:
        are_probabilities = _are_probabilities(scores, len(classes))
    pairs = zip(_score_rows(scores, len(classes)), labels, strict=True)
    answers = [_class_answer(row, name, classes, are_probabilities) for row, name in pairs]
    return answers, (scores.name, *used_outputs)


def _class_answer(
    scores: Sequence[float], label: str | None, classes: Sequence[str], are_probabilities: bool
) -> FlatAnswer:
    """`label` is the class if the model names it itself. It need not be the one with the best score."""
    best_score = max(scores)
    if best_score == -inf or any(map(isnan, scores)):
        return {"class": None, "probability": None}
    if label is None:
        label, score = classes[scores.index(best_score)], best_score
    elif label in classes:
        score = scores[classes.index(label)]
    else:
        return {"class": label, "probability": None}
    if not are_probabilities:
        score = exp(score - best_score) / sum([exp(other - best_score) for other in scores])
    return {"class": label, "probability": float(score) if isfinite(score) else None}


def _score_rows(scores: InferTensor, class_count: int) -> Iterator[tuple[float, ...]]:
    return struct.iter_unpack(f"<{class_count}{STRUCT_CODES[scores.datatype]}", scores.data)


def _are_probabilities(scores: InferTensor, class_count: int) -> bool:
    """Decide as `scores.are_probabilities` does for an array."""
    tolerance = 4e-3 if scores.datatype == "FP16" else 1e-4
    return scores.datatype.startswith("FP") and all(
        min(row) >= -tolerance and abs(sum(row) - 1) <= tolerance for row in _score_rows(scores, class_count)
    )


def _field_names(specs: Sequence[TensorSpec], has_class: bool) -> list[str]:
    """Return a distinct field for each output, which is its name unless that is taken."""
    names = [spec.name for spec in specs]
    for index, name in enumerate(names):
        if name in RESERVED_FIELDS or (has_class and name in ("class", "probability")):
            free_name = OUTPUT_PREFIX + name
            while free_name in names:
                free_name = OUTPUT_PREFIX + free_name
            names[index] = free_name
    return names


def _row_shape(signature: Signature, spec: TensorSpec, tensor: InferTensor, rows: int) -> tuple[int, ...]:
    """Return the shape of one row's part of an output, which is () for a single value.

    The declared shape decides, so that a list of findings stays a list when it happens to have one entry.
    """
    shape, declared_shape = tensor.shape, spec.shape
    first_axis_is_rows = shape[:1] == (rows,) and spec.shape[:1] in ((1,), signature.inputs[0].shape[:1])
    if signature.batches or first_axis_is_rows:
        shape, declared_shape = shape[1:], declared_shape[1:]
    elif rows > 1:  # the node has run the rows one by one, and stacked their outputs
        shape = shape[1:]
    return () if prod(shape) == 1 and -1 not in declared_shape else shape


def _row_values(tensor: InferTensor, shapes: Sequence[tuple[int, ...]], max_values: int | None) -> Iterator[Any]:
    """Yield each row's value, or its nested lists of the given shape, or _TOO_LARGE."""
    texts = _unpack(tensor, 0, prod(tensor.shape)) if tensor.datatype == "BYTES" else None
    stride = prod(tensor.shape) // max(len(shapes), 1)
    for row, shape in enumerate(shapes):
        start, count = row * stride, prod(shape)
        size = count
        if texts is not None:
            size = max(count, sum(len(text.encode()) for text in texts[start : start + count]) // TEXT_BYTES_PER_VALUE)
        if max_values is not None and size > max_values:
            yield _TOO_LARGE
            continue
        values = _unpack(tensor, start, count) if texts is None else texts[start : start + count]
        if tensor.datatype.startswith("FP") and not isfinite(sum(values)):
            values = [value if isfinite(value) else None for value in values]
        yield _nested(values, shape) if shape else values[0]


def _unpack(tensor: InferTensor, start: int, count: int) -> Sequence[Any]:
    if tensor.datatype == "BYTES":
        return unpack_texts(tensor.data, prod(tensor.shape))[start : start + count]
    code = STRUCT_CODES[tensor.datatype]
    return struct.unpack_from(f"<{count}{code}", tensor.data, start * struct.calcsize(f"<{code}"))


def _nested(values: Iterable[Any], shape: tuple[int, ...]) -> list[Any]:
    nested = list(values)
    for axis in range(len(shape) - 1, 0, -1):
        length = shape[axis]
        nested = [nested[index * length : (index + 1) * length] for index in range(prod(shape[:axis]))]
    return nested
