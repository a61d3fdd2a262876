"""Sends the rows of a file to a served model, and turns its outputs into an answer (a class or a value) for each row.

`fogctl infer` and the web page use this. The model's signature, which describes its inputs and outputs, decides how the
file is read: as the body of an HTTP request, as images, sound or text, as raw rows (a table with columns that are not
numbers, sent unencoded), or as numeric arrays. A model with several inputs may take a file for each. A single file for
the whole model goes under the name ALL_SOURCES. This does not need torch.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, BOX_OUTPUT, SCORE_OUTPUT
from fog_common.wire.data.baselines import MACHINE_OUTPUT
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.data import LoadOptions
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fog_learning.data.requests.prediction_inputs import PredictionInputs, align_sources
from fog_learning.data.requests.served_columns import column_inputs, inputs_are_columns
from fog_learning.data.series.windows import series_files
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.baseline_answers import baseline_answers, baseline_fields
from fog_learning.serving.inference.checks import HOW_TO_DECLARE, is_media, request_problem
from fog_learning.serving.inference.flat_answers import is_anomaly_detector, locates_anomalies
from fog_learning.serving.inference.messages import InferRequest, unpack_bytes, unpack_texts
from fogctl.prediction.box_answers import above_score, detector_answers, with_drawings
from fogctl.prediction.box_options import BoxOptions
from fogctl.prediction.box_scores import DetectorFromScore
from fogctl.prediction.log_answers import log_answers
from fogctl.prediction.log_options import LogOptions
from fogctl.prediction.media_rows import load_media_samples, load_photos
from fogctl.prediction.named_camera import NamedCamera
from fogctl.prediction.raw_rows import load_raw_rows, load_rows_by_input, takes_raw_rows
from fogctl.prediction.request_rows import (
    ALL_SOURCES,
    anomaly_answers,
    load_rows_of_shape,
    parse_source_files,
    parse_table_format,
    predict_with_stdin,
    read_request_file,
    row_answers,
)
from fogctl.prediction.sound_rows import SOUND_SUFFIXES, load_sound_samples
from foglearn.client import Client
from foglearn.inference import InferenceClient
from foglearn.long_work import long_work
from foglearn.prediction import Prediction, ServedModel, cast_to_input_type, predict


def query_served_model(
    client: Client,
    model: str,
    files: Sequence[str],
    node: str,
    id: str,
    deadline_s: float,
    format: Sequence[str] = (),
    box_options: BoxOptions = BoxOptions(),
) -> dict[str, Any]:
    """Ask a served model about the rows of these files, and return the data of `fogctl infer --json`.

    `node` is the node to ask, or empty for any. `id` identifies the request, and `format` holds the --format options.
    """
    inference_client = InferenceClient(client, model, node=node)
    scales_per_node = inference_client.signature.own_scale
    if scales_per_node and not node:
        raise ConfigError(
            f"{model} scales its inputs differently on each node (data.scale: per_node); "
            "pass --node to name the node that these samples come from"
        )
    return predict_with_stdin(
        files,
        lambda file_args: served_answers(
            inference_client, file_args, id, deadline_s, parse_table_format(format), box_options=box_options
        ),
        inference_client.signature.text or None,  # set for a model that takes texts
    )


def served_answers(
    model: ServedModel,
    file_args: Sequence[str],
    id: str,
    deadline_s: float,
    format: TableFormat = TableFormat(),
    label: str | None = None,
    box_options: BoxOptions = BoxOptions(),
    log_options: LogOptions = LogOptions(),
) -> dict[str, Any]:
    """Query a model with the rows of these files, and return the data for --json.

    The result has the fields of `row_answers` for the first output, all `outputs`, and the version and nodes that
    answered. `file_args` is one FILE, or NAME=FILE for each input. `deadline_s` applies to each request. `label` is
    the column with the true answers, unless it has a usual name. Raises ConfigError if the rows do not fit the model,
    and passes on the errors of the model's `infer`.
    """
    box_options.check_model(model.signature)
    if model.signature.image and log_options.machine:
        model, log_options = NamedCamera(model, log_options.machine), log_options._replace(machine="")
    elif model.signature.baselines and model.signature.windows:
        path = parse_source_files(file_args, ())[ALL_SOURCES]
        if path.exists() and read_request_file(path, model.signature) is None and (files := series_files(path, format)):
            return log_answers(model, files, format, log_options, box_options.draw, id, deadline_s)
    samples, arrays = _load_inputs(file_args, model.signature, format, label)
    log_options.refuse_without_log()
    if arrays[0].dtype != object:
        box_options.refuse_without_photos()
    if box_options.min_score is not None:
        model = DetectorFromScore(model, box_options.min_score)
    with long_work("predicting", "samples") as report:
        by_name = not samples.assumed_column_order
        prediction = predict(
            model, arrays, id, deadline_s, by_name=by_name, on_rows=lambda rows: report(rows, len(samples.names))
        )
    samples = dataclasses.replace(samples, notes=(*samples.notes, *prediction.warnings))
    if prediction.boxes is None:
        answers = _tensor_answers(samples, prediction)
    else:
        prediction = above_score(prediction, box_options.min_score) if box_options.min_score else prediction
        answers = detector_answers(samples, prediction)
    if box_options.draw and prediction.signature:
        box_options.check_model(prediction.signature)  # during a rollout, another version may have answered
        answers = with_drawings(answers, arrays[0].tolist(), prediction.signature, prediction.outputs, box_options.draw)
    return {
        "model": prediction.model,
        "version": prediction.version,
        "nodes": list(prediction.nodes),
        "id": prediction.id,
        **answers,
        "outputs": {name: _as_lists(values) for name, values in prediction.outputs.items()},
    }


def _tensor_answers(samples: PredictionInputs, prediction: Prediction) -> dict[str, Any]:
    """Return the fields of `row_answers` or `anomaly_answers` for the outputs of a graph."""
    first_output = prediction.output
    if first_output.shape[:1] != (len(samples.names),):
        # The output does not have one answer for each row, so it is shown as a single answer for all of them.
        samples = PredictionInputs(
            samples.x, names=("all",), notes=samples.notes, assumed_column_order=samples.assumed_column_order
        )
        first_output = first_output[None]
    is_ragged = first_output.size > 0 and isinstance(first_output.flat[0], np.ndarray)  # the rows differ in length
    first_output = first_output.reshape(len(first_output), first_output.size // len(first_output))
    if samples.targets is not None and samples.targets.size != first_output.size:
        # A classifier without class names was taken for a regression, so its labels cannot be scored as targets.
        samples = dataclasses.replace(samples, targets=None)
    classes = prediction.classes
    predicted_classes = prediction.labels
    # `signature.label` is set for a model that outputs each row's class itself, and lists the possible values.
    if prediction.signature and (class_output := prediction.signature.label):
        classes = classes or class_output.values
        predicted_classes = predicted_classes or [str(value) for value in first_output.ravel().tolist()]
        if not {*samples.labels} <= {"", *classes}:  # a file may have the model's own labels in place of their names
            samples = dataclasses.replace(samples, labels=tuple(class_output.class_names(samples.labels, classes)))
    model_classification = None
    if predicted_classes and len(predicted_classes) == len(first_output):
        model_classification = (predicted_classes, prediction.probabilities)
    if (
        prediction.signature
        and is_anomaly_detector(prediction.signature)
        and len(prediction.output) == len(samples.names)
    ):
        outputs = prediction.outputs
        boxes = outputs[BOX_OUTPUT] if locates_anomalies(prediction.signature) else None
        answers = anomaly_answers(samples, outputs[SCORE_OUTPUT], outputs[ANOMALY_OUTPUT], boxes)
        if (baselines := prediction.signature.baselines) and prediction.signature.image:
            for answer, number in zip(answers["answers"], outputs[MACHINE_OUTPUT].tolist(), strict=True):
                answer.update(baseline_fields(baselines, number), ratio=answer["score"])
        elif baselines:
            explained = baseline_answers(
                prediction.signature, {name: array.tobytes() for name, array in outputs.items()}
            )
            answers["answers"] = [answer | fields for answer, fields in zip(answers["answers"], explained, strict=True)]
    else:
        answers = row_answers(samples, first_output, classes if model_classification else (), model_classification)
    if is_ragged:
        for answer in answers["answers"]:
            answer["answer"] = answer["answer"].ravel().tolist()
    return answers


def _as_lists(values: Array) -> Any:
    if values.dtype == object and values.ndim == 1:
        return [row.tolist() if isinstance(row, np.ndarray) else row for row in values]
    return values.tolist()


def _load_inputs(
    file_args: Sequence[str], signature: Signature, format: TableFormat, label: str | None
) -> tuple[PredictionInputs, list[Array]]:
    """Return the rows' names and true labels (the "samples"), and an array for each input of the model."""
    finds_boxes = signature.detector or locates_anomalies(signature)
    if finds_boxes and signature.accepted_image and (photos := load_photos(file_args, signature.accepted_image)):
        return photos, [photos.x]
    specs = signature.request_inputs if signature.baselines else signature.inputs
    has_raw_rows = takes_raw_rows(signature)
    takes_file_per_input = len(specs) > 1 and not has_raw_rows
    paths = parse_source_files(file_args, [spec.name for spec in specs] if takes_file_per_input else ())
    if ALL_SOURCES in paths and (from_request := _load_request_file(paths[ALL_SOURCES], signature)):
        samples, arrays = from_request
        return _with_row_names(samples), arrays
    conventions = signature.conventions or TableConventions()
    load_options = LoadOptions(
        label,
        regression=not (signature.classes or signature.label or is_anomaly_detector(signature)),
        format=format,
        conventions=conventions,
    )
    if ALL_SOURCES in paths and (media := _load_media(paths[ALL_SOURCES], load_options, signature)):
        return _with_row_names(media), [media.x]
    if has_raw_rows or (ALL_SOURCES in paths and inputs_are_columns(signature)):
        load_options = LoadOptions(
            label,
            features=signature.features,
            regression=not (signature.classes or signature.label),
            format=format,
            conventions=conventions,
        )
        load_rows = load_raw_rows if has_raw_rows else load_rows_by_input
        samples, arrays = load_rows(paths[ALL_SOURCES], load_options, signature)
        return _with_row_names(samples), arrays
    if len(paths) != len(specs):
        raise ConfigError(f"the model takes a file for each input: {' '.join(f'{spec.name}=FILE' for spec in specs)}")
    samples_by_file = {}
    for spec in specs:
        source = spec.name if len(specs) > 1 else ALL_SOURCES
        load_options = LoadOptions(
            label,
            features=signature.features if spec is specs[0] else (),  # the column names of the first input
            regression=not (signature.classes or signature.label),
            by_position=True,  # without column names, take the columns in the file's order
            format=format,
            windows=signature.windows or None,  # how a time series is cut into examples
            conventions=conventions,
        )
        has_pixel_scores = len(signature.outputs[0].shape) > 3 and paths[source].suffix.lower() == ".npz"
        if is_anomaly_detector(signature) or has_pixel_scores:
            load_options = dataclasses.replace(load_options, regression=False, labelled=False)
        file_argument = f"{source}={paths[source]}".removeprefix("=")  # NAME=FILE, or just FILE for ALL_SOURCES
        samples_by_file[file_argument] = _load_tensor_rows(paths[source], load_options, spec, source)
    # Match the rows of the files by id, or else by position.
    samples, row_indices = align_sources(samples_by_file)
    for file, file_rows in zip(samples_by_file, row_indices, strict=True):
        if file_rows.min() < 0:  # -1 marks an example that this file lacks
            raise ConfigError(
                f"{file} has no row {samples.names[file_rows.argmin()]}; a served model needs all its inputs"
            )
    return samples, [
        cast_to_input_type(file, samples_by_file[file].x[file_rows], spec)
        for file, file_rows, spec in zip(samples_by_file, row_indices, specs, strict=True)
    ]


def _with_row_names(samples: PredictionInputs) -> PredictionInputs:
    """Return the names and labels of one file's rows, without their values. Unnamed rows are numbered from 1."""
    named_samples, _ = align_sources({ALL_SOURCES: samples})
    return named_samples


def _load_media(path: Path, load_options: LoadOptions, signature: Signature) -> PredictionInputs | None:
    """Load images, recordings or texts for a model that takes them, or return None if `path` holds numeric data.

    `signature.sound`, `accepted_image` and `text` are empty for the kinds of media that the model does not take.
    Raises ConfigError for media of the wrong kind.
    """
    suffix = path.suffix.lower()
    if suffix in SOUND_SUFFIXES and not signature.sound:
        expected_input = f"{signature.media_noun}s" if signature.takes_media else f"numbers; {HOW_TO_DECLARE}"
        raise ConfigError(f"{path} is a recording, but the model takes {expected_input}")
    if not signature.sound:
        return load_media_samples(path, load_options, signature.accepted_image, signature.text or None)
    if suffix in IMAGE_SUFFIXES:
        raise ConfigError(f"{path} is an image, but the model takes WAV files")
    return load_sound_samples(path, signature.sound)


def _load_tensor_rows(path: Path, load_options: LoadOptions, spec: TensorSpec, source: str) -> PredictionInputs:
    """Load the rows of one input. `source` is that input's name, or ALL_SOURCES if the model has only one.

    If the model declares no image input, images must already have its size and are not scaled. An error or a note tells
    the user so.
    """
    if not (path.is_dir() or path.suffix.lower() in IMAGE_SUFFIXES):
        return load_rows_of_shape(path, load_options, spec.shape[1:], source)
    try:
        samples = load_rows_of_shape(path, load_options, spec.shape[1:], source)
    except ConfigError as error:
        raise ConfigError(f"{error}; {HOW_TO_DECLARE}" if path.exists() else str(error)) from None
    note = (
        "the model declares no image, so it got the pixels unscaled; "
        "if it needs a scale, see `fogctl docs photos-and-sound`"
    )
    return dataclasses.replace(samples, notes=(*samples.notes, note)) if spec.datatype.startswith("FP") else samples


def _load_request_file(file: Path, signature: Signature) -> tuple[PredictionInputs, list[Array]] | None:
    """Do the same as `_load_inputs` for a file with the body of an HTTP request. Return None for any other file."""
    if (request := read_request_file(file, signature)) is None:
        return None
    if problem := request_problem(InferRequest(request.inputs), signature):
        raise ConfigError(f"{file}: {problem}")
    if signature.baselines and len(request.inputs) > 1:
        raise ConfigError(f"{file}: only HTTP takes a request that names machines; give a log or photos here")
    if is_media(request.inputs, signature):
        unpack = unpack_bytes if signature.takes_files else unpack_texts
        media_tensor = request.inputs[0]
        examples = np.array(unpack(media_tensor.data, media_tensor.shape[0]), object)
        return PredictionInputs(examples, names=()), [examples]
    arrays = [
        tensor_array(tensor) for spec in signature.inputs for tensor in request.inputs if tensor.name == spec.name
    ]
    if signature.baselines and signature.windows:
        arrays = [arrays[0].astype(np.float64)]
    order: tuple[str, ...] = ()
    if not request.has_named_columns:
        order = tuple(column.name for _, columns in column_inputs(signature) for column in columns)
    return PredictionInputs(np.atleast_1d(arrays[0]), names=(), assumed_column_order=order), arrays
