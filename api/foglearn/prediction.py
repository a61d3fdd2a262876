"""Converts a caller's samples into requests to a served model, and joins the answers into a `Prediction`.

Large inputs are split over several requests. This module runs on the client, and needs numpy but not torch.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from typing import Any, Final, Protocol

import numpy as np
from msgspec.structs import replace

from fog_common.errors import ConfigError, WireError
from fog_common.wire.data.boxes import BOXES_OUTPUT, CLASSES_OUTPUT, COUNT_OUTPUT, SCORES_OUTPUT
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.data.images.pixels import Framing
from fog_learning.data.requests.served_columns import (
    column_inputs,
    convert_cells,
    format_names,
    inputs_are_columns,
    is_keyed_by_column,
    missing_columns_problem,
    shape_matches,
    unnamed_values_problem,
)
from fog_learning.serving.inference.arrays import array_tensor, tensor_array, values_problem
from fog_learning.serving.inference.boxes import with_boxes_in_photos
from fog_learning.serving.inference.checks import DTYPES, HOW_TO_DECLARE
from fog_learning.serving.inference.fitted_photos import boxes_in_original
from fog_learning.serving.inference.input_warnings import warning_texts
from fog_learning.serving.inference.messages import InferAnswer, InferTensor, InputWarning
from fog_learning.serving.inference.photo_answers import Box, photo_answer_problem, unpack_boxes
from fog_learning.serving.inference.pieces import join_pieces
from fog_learning.serving.inference.scores import class_probabilities
from foglearn.media import Encoding, media_array, media_requests

MIN_ROW_BYTES: Final = 2048
MIN_TABLE_ROW_BYTES: Final = 512
"""A row counts as at least so large, which bounds the rows of a request, and so the time that a slow node needs."""


class _Route(Protocol):
    """The coordinator's directions to a served model, of which only the model's name is needed here."""

    @property
    def model(self) -> str: ...


class ServedModel(Protocol):
    """A model that answers requests: an `InferenceClient` on the fleet, or a `LocalModel` on this machine."""

    @property
    def request_bytes(self) -> int:
        """The size that a request should not exceed."""

    @property
    def route(self) -> _Route: ...

    @property
    def signature(self) -> Signature: ...

    def signature_of(self, version: int) -> Signature: ...

    def infer(
        self, inputs: Sequence[InferTensor], id: str = "", deadline_s: float = 10.0, version: int = 0
    ) -> tuple[str, InferAnswer]: ...


@dataclass(frozen=True, eq=False)
class Prediction:
    """What a served model answered.

    Attributes:
        outputs: Each output of the model by name, with the samples in the order in which they were given. An output
            whose length depends on the sample, such as the boxes that a detector finds, is an array of objects with one
            array for each sample.
        classes: The names of the first output's columns; empty unless the model is a classifier that knows them.
            For the photos of a detector, they are the classes that it can find.
        model: The model's name.
        version: The version that answered. It is the same for all samples, also during a rollout.
        nodes: The nodes that answered.
        id: The id of the first request.
        signature: That version's inputs and outputs.
        warnings: Signs that the model has misread the samples, such as a word that it does not know.
        boxes: For photos that were sent to a detector, the objects in each photo, the best first. Otherwise None.
    """

    outputs: dict[str, Array]
    classes: tuple[str, ...]
    model: str
    version: int
    nodes: tuple[str, ...]
    id: str
    signature: Signature | None = field(default=None, repr=False)
    warnings: tuple[str, ...] = ()
    boxes: list[list[Box]] | None = field(default=None, repr=False)

    @property
    def output(self) -> Array:
        """The first output. For a classifier these are its scores, which are logits if a job has trained it."""
        return next(iter(self.outputs.values()))

    @property
    def labels(self) -> list[str] | None:
        """The name of each sample's class: the model's own label if it gives one, otherwise the most likely class. None
        without `classes`.
        """
        if (scores := self._scores()) is None:
            return None
        # `signature.label` is set if one of the model's outputs is the predicted class.
        if self.signature and (label := self.signature.label):
            return label.class_names(self.outputs[label.output].ravel().tolist(), self.classes)
        return [self.classes[index] for index in scores.argmax(1).tolist()]

    @property
    def probabilities(self) -> Array | None:
        """For each sample, the probability of each of `classes`: the model's own, or the softmax of its scores. None
        without `classes`.
        """
        scores = self._scores()
        if scores is None:
            return None
        already_probabilities = self.signature.probabilities if self.signature else False
        return class_probabilities(scores, already_probabilities)

    def _scores(self) -> Array | None:
        """Return the first output with the shape (samples, classes), or None if it does not hold class scores."""
        output = self.output
        lacks_batch_axis = output.shape == (len(self.classes),) and len(self.classes) > 1
        if lacks_batch_axis:
            output = output[None]
        if output.ndim == 0 or not self.classes or output.dtype == object:
            return None
        if output.size != len(output) * len(self.classes):
            return None
        return output.reshape(len(output), len(self.classes))


def names_its_columns(rows: Any, signature: Signature) -> bool:
    """Whether `rows`, as `input_arrays` takes it, gives the model's columns by name."""
    if isinstance(rows, Mapping):
        return is_keyed_by_column(rows, signature)
    return bool(signature.features) and hasattr(rows, "columns")


def input_arrays(rows: Any, signature: Signature) -> list[Array]:
    """Convert `rows` into one array for each input of the model, or raise ConfigError if they do not fit.

    `rows` is a single array, a dict of arrays by input name, a DataFrame, or a dict of columns. For a model that takes
    media (texts, or image or sound files), it may also be the texts, or the files' paths or contents.
    """
    if (media := media_array(rows, signature)) is not None:
        return [media]
    names = [spec.name for spec in signature.inputs]
    if names_its_columns(rows, signature):
        rows = _from_columns(rows, signature)
    elif inputs_are_columns(signature) and hasattr(rows, "columns"):  # the model has a separate input for each column
        rows = {name: rows[[name]] for name in names if name in rows.columns}
    inputs_by_name = rows if isinstance(rows, Mapping) else {names[0]: rows}
    if set(inputs_by_name) != set(names):
        or_columns = f"; or for each of its columns: {format_names(signature.features)}" if signature.features else ""
        raise ConfigError(
            f"rows: expected a dict with an array for each of the model's inputs: {', '.join(names)}" + or_columns
        )
    arrays = []
    for spec, allowed in zip(signature.inputs, signature.request_inputs, strict=True):
        value = inputs_by_name[spec.name]
        argument_name = f"rows[{spec.name!r}]" if inputs_by_name is rows else "rows"
        # A DataFrame's columns may be in any order.
        if hasattr(value, "columns") and (columns := dict(column_inputs(signature)).get(allowed)):
            if missing := [column.name for column in columns if column.name not in value.columns]:
                raise ConfigError(f"{argument_name} has no column {format_names(missing)}, which the model takes")
            value = _stack_columns(value, spec, columns)
        x = _string_array(argument_name, value) if spec.datatype == "BYTES" else _numeric_array(argument_name, value)
        has_fixed_row_shape = min(spec.shape[1:], default=0) > 0
        if x.ndim == 2 and has_fixed_row_shape and x.shape[1] == np.prod(spec.shape[1:]):
            x = x.reshape(len(x), *spec.shape[1:])  # the rows came flattened, as images do in a CSV file
        if not shape_matches(x.shape, allowed.shape) or not x.size:
            raise ConfigError(
                f"{argument_name} has shape {x.shape}, the model takes {spec.shape}; "
                "-1 stands for any length above 0, such as the number of rows"
            )
        arrays.append(cast_to_input_type(argument_name, x, spec))
        # Check the values here, because a node's error would number the rows within a single request.
        if (signature.columns or signature.missing_numbers) and (
            problem := values_problem(signature, spec.name, arrays[-1])
        ):
            raise ConfigError(f"rows: {problem}")
    if signature.batches and len({len(x) for x in arrays}) > 1:
        raise ConfigError(f"rows: the inputs have different numbers of rows: {', '.join(str(len(x)) for x in arrays)}")
    return arrays


def _from_columns(table: Any, signature: Signature) -> dict[str, Any]:
    """Build the inputs, by name, from a table's columns. Columns that the model does not take are ignored."""
    given_names = set(table if isinstance(table, Mapping) else table.columns)
    if reason := missing_columns_problem(given_names, signature):
        raise ConfigError(f"rows {reason}")
    named_inputs = {spec.name: table[spec.name] for spec in signature.inputs if spec.name in given_names}
    return named_inputs | {
        spec.name: _stack_columns(table, spec, columns) for spec, columns in column_inputs(signature)
    }


def _stack_columns(table: Any, spec: TensorSpec, columns: tuple[ServedColumn, ...]) -> Array:
    try:
        arrays = [
            _column_array(table[column.name], column, len(spec.shape), spec.datatype == "BYTES") for column in columns
        ]
    except ValueError as error:
        raise ConfigError(f"rows: {error}") from None
    for column, x in zip(columns, arrays, strict=True):
        if x.shape != arrays[0].shape:
            raise ConfigError(
                f"rows: column {column.name!r} has shape {x.shape}, but {columns[0].name!r} has {arrays[0].shape}"
            )
    return np.stack(arrays, axis=1)


def _column_array(values: Any, column: ServedColumn, axes: int, as_strings: bool) -> Array:
    """Convert one column into an array whose first axis is the rows, and which has no axis for the columns.

    `axes` is the rank of the model's input. A single value counts as one row.
    """
    x = np.atleast_1d(np.asarray(values, object) if isinstance(values, list | tuple) else np.asarray(values))
    if x.ndim == axes and x.shape[1:2] == (1,):
        x = x[:, 0]
    if x.dtype.kind == "M":
        x = x.astype("datetime64[us]")  # `tolist` gives these as datetime
    if x.dtype.kind in "biuf" and not as_strings:
        return x
    if hasattr(values, "isna"):  # pandas has its own markers for missing values
        x = np.where(np.asarray(values.isna()).reshape(x.shape), np.array(None), x.astype(object))
    flat = [
        value.item() if isinstance(value, np.generic) and value.dtype.kind != "M" else value
        for value in x.ravel().tolist()
    ]
    flat = [value.astype("datetime64[us]").item() if isinstance(value, np.datetime64) else value for value in flat]
    return np.array(convert_cells(flat, column), object if as_strings else float).reshape(x.shape)


def _numeric_array(argument_name: str, value: Any) -> Array:
    first = value[0] if isinstance(value, list | tuple) and value else value
    if isinstance(first, str | bytes | os.PathLike):
        raise ConfigError(
            f"{argument_name}: expected an array of numbers, got {type(first).__name__}; {HOW_TO_DECLARE}"
        )
    try:
        x = np.asarray(value.detach().cpu() if hasattr(value, "detach") else value)
        if x.dtype == object:
            x = x.astype(float)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"{argument_name}: expected an array of numbers: {error}") from None
    if x.dtype.kind not in "biuf":
        raise ConfigError(f"{argument_name}: expected an array of numbers, got {x.dtype}")
    return x


def _string_array(argument_name: str, value: Any) -> Array:
    x = np.asarray(value, object)
    if not all(isinstance(text, str) for text in x.flat):
        raise ConfigError(f"{argument_name}: expected an array of strings")
    return x


class Asker:
    """Asks a model about batches of samples, in as many requests as they need.

    The version that answers the first request answers all, also during a rollout. `deadline_s` is for each request.
    """

    def __init__(self, model: ServedModel, id: str = "", deadline_s: float = 0.0, version: int = 0) -> None:
        self._model, self._id, self._deadline_s, self._version = model, id, deadline_s, version
        self._requests = self._rows = 0
        self._first_id = ""
        self._nodes: set[str] = set()
        self._warnings: list[InputWarning] = []

    def predict(
        self, arrays: list[Array], by_name: bool = True, on_rows: Callable[[int], None] = lambda answered_rows: None
    ) -> Prediction:
        """Return the outputs for one array for each input, with the nodes and warnings of all batches so far.

        `by_name` says that the arrays were made of named columns, so that their order is beyond doubt. `on_rows` gets
        the number of rows that are answered so far. Raises the errors of `InferenceClient.infer`.
        """
        model = self._model
        replies: list[tuple[str, InferAnswer]] = []
        photos: list[list[Box]] = []
        expected = model.signature_of(self._version) if self._version else model.signature
        if expected.needs_names and not by_name:
            raise ConfigError(unnamed_values_problem(expected.features))
        is_media = expected.takes_media and arrays[0].dtype == object
        # Each request is an iterator over its possible encodings. Only media can have a second one, as a fallback.
        if is_media:
            requests = media_requests(arrays[0], expected)
        else:
            requests = (iter([Encoding(inputs)]) for inputs in _requests(arrays, expected, model.request_bytes))
        for encodings in requests:
            inputs, framings, pieces = next(encodings)
            id = f"{self._id}-{self._requests}" if self._id and self._requests else self._id
            self._requests += 1
            try:
                node, answer = model.infer(inputs, id, self._deadline_s, self._version)
            except ConfigError:
                if (fallback := next(encodings, None)) is None:
                    raise
                inputs, framings, pieces = fallback
                node, answer = model.infer(inputs, id, self._deadline_s, self._version)
            self._version = answer.version
            signature = model.signature_of(answer.version)
            if is_media and signature.takes_files and _preprocessing(signature) != _preprocessing(expected):
                # The files may have been decoded for another version than the one that a rollout chose.
                return self.predict(arrays, on_rows=on_rows)
            if is_media and signature.detector:
                photos += _checked_boxes(node, answer, signature, inputs[0], framings)
            elif framings:
                placed = with_boxes_in_photos(signature, answer.outputs, [framing.seen for framing in framings])
                answer = replace(answer, outputs=placed)
            elif sum(pieces) > len(pieces):
                _join_outputs([(node, answer)], signature)  # checks the answer
                answer = replace(answer, outputs=join_pieces(signature, answer.outputs, pieces))
            replies.append((node, answer))
            self._nodes.add(node)
            self._first_id = self._first_id or answer.id
            self._warnings += [replace(each, first_row=self._rows + each.first_row) for each in answer.warnings or ()]
            self._rows += len(pieces) or (inputs[0].shape[0] if inputs[0].shape else 1)
            on_rows(self._rows)
        return Prediction(
            box_outputs(photos) if photos else _join_outputs(replies, signature),
            tuple(signature.detector.classes if photos and signature.detector else signature.classes),
            model.route.model,
            self._version,
            tuple(sorted(self._nodes)),
            self._first_id,
            signature,
            tuple(warning_texts(self._warnings)),
            photos or None,
        )


def above_score(prediction: Prediction, min_score: float) -> Prediction:
    """Leave out the boxes with a lower score."""
    photos = [[box for box in boxes if box.score >= min_score] for boxes in prediction.boxes or ()]
    return dataclasses.replace(prediction, boxes=photos, outputs=box_outputs(photos))


def _preprocessing(signature: Signature) -> tuple[object, object]:
    """Return what decides how a client encodes files. `declared_input` is the format that the model's author gave."""
    return signature.declared_input, signature.accepted_image if signature.detector else None


def _checked_boxes(
    node: str, answer: InferAnswer, signature: Signature, files: InferTensor, framings: Sequence[Framing]
) -> list[list[Box]]:
    """Return the boxes of each photo of one request. `framings` is given if the photos were fitted here."""
    if problem := photo_answer_problem(signature, answer.outputs, files.shape[0]):
        raise WireError(f"the answer of {node} {problem}; ask another node with --node")
    photos = unpack_boxes(answer.outputs)
    if not framings:
        return photos
    image = signature.accepted_image
    assert image is not None
    return [boxes_in_original(boxes, image, framing) for boxes, framing in zip(photos, framings, strict=True)]


def box_outputs(photos: list[list[Box]]) -> dict[str, Array]:
    """Return the tensors that answer photos, without their padding."""
    edges = [np.array([box.edges for box in boxes], np.float32).reshape(-1, 4) for boxes in photos]
    return {
        BOXES_OUTPUT: _ragged_array(edges),
        SCORES_OUTPUT: _ragged_array([np.array([box.score for box in boxes], np.float32) for boxes in photos]),
        CLASSES_OUTPUT: _ragged_array([np.array([box.name for box in boxes], object) for boxes in photos]),
        COUNT_OUTPUT: np.array([len(boxes) for boxes in photos], np.int64),
    }


def cast_to_input_type(file: str, x: Array, spec: TensorSpec) -> Array:
    """Cast an array to the input's data type. Raise ConfigError if that type cannot hold a value.

    `file` is what the error calls the array: the file or the argument that it came from.
    """
    if spec.datatype == "BYTES":
        return _string_array(file, x)
    with np.errstate(all="ignore"):
        values = x.astype(DTYPES[spec.datatype])
    # A float may be rounded, but must not overflow. Any other value must stay the same.
    is_float = values.dtype.kind == "f"
    is_lost = (np.isfinite(values) != np.isfinite(x)) if is_float else (values != x)
    if is_lost.any():
        raise ConfigError(f"{file} has a value that {spec.datatype}, which the model takes, cannot hold")
    return values


def _requests(arrays: list[Array], signature: Signature, request_bytes: int) -> Iterator[list[InferTensor]]:
    parts = [arrays]
    if signature.batches or (signature.takes_single_rows and len({len(x) for x in arrays}) == 1):
        step = 1
        if signature.batches:
            output_bytes = sum(8 * prod(spec.concrete_shape(1, 1)) for spec in signature.outputs)
            min_bytes = MIN_TABLE_ROW_BYTES if signature.features and not signature.windows else MIN_ROW_BYTES
            step = max(1, request_bytes // max(min_bytes, output_bytes, sum(x[:1].nbytes for x in arrays)))
        parts = [[x[start : start + step] for x in arrays] for start in range(0, len(arrays[0]), step)]
    for part in parts:
        yield [array_tensor(spec, x) for spec, x in zip(signature.inputs, part, strict=True)]


def _join_outputs(replies: list[tuple[str, InferAnswer]], signature: Signature) -> dict[str, Array]:
    """Join each output across all answers. Raise WireError if an answer does not match the model's signature."""
    parts: dict[str, list[Array]] = {spec.name: [] for spec in signature.outputs}
    for node, answer in replies:
        tensors = {tensor.name: tensor for tensor in answer.outputs}
        for spec in signature.outputs:
            if spec.name not in tensors or not shape_matches(tensors[spec.name].shape, spec.shape):
                raise WireError(
                    f"the answer of {node} does not fit the model's output {spec.name!r}; ask another node with --node"
                )
            parts[spec.name].append(tensor_array(tensors[spec.name]))
    # An output of variable length arrives padded, and another output holds its true length.
    length_output_of = signature.length_outputs
    outputs = {}
    for name, output_parts in parts.items():
        if name in length_output_of:
            padded_parts = zip(output_parts, parts[length_output_of[name]], strict=True)
            outputs[name] = _ragged_array([padded[0, : max(0, length[0])] for padded, length in padded_parts])
        elif name not in length_output_of.values():
            if len(output_parts) > 1:
                outputs[name] = _concatenate_rows(output_parts, signature.batches)
            else:
                outputs[name] = output_parts[0]
    return outputs


def _concatenate_rows(parts: list[Array], supports_batches: bool) -> Array:
    """Join the parts of one output. Answers to single rows may lack a batch axis or differ in shape."""
    if not supports_batches and len({part.shape for part in parts}) > 1:
        all_have_batch_axis = all(part.shape[:1] == (1,) for part in parts)
        return _ragged_array([part[0] for part in parts] if all_have_batch_axis else parts)
    has_batch_axis = supports_batches or parts[0].shape[:1] == (1,)
    return np.concatenate(parts) if has_batch_axis else np.stack(parts)


def _ragged_array(rows: list[Array]) -> Array:
    """Return an object array of arrays, even if they happen to have the same shape."""
    joined = np.empty(len(rows), object)
    for index, row in enumerate(rows):
        joined[index] = row
    return joined
