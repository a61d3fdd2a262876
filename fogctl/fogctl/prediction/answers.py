"""Runs a trained model on the rows of a file with torch, and scores its answers against any labels.

This is how `fogctl predict` uses a result, the .safetensors file that a training job produced. The file's model card
(`model.card`) describes the architecture and the inputs. `card.version1` is set for the old file format, which stored
no column names, class names or input scaling.

A model may have several sources, which are named inputs that each hold some of an example's features. Rows that are not
meant for one particular source go under the name ALL_SOURCES. `samples` are a file's rows (`x`) together with their
names and labels.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from fog_common.errors import ConfigError
from fog_common.wire.data.conventions import TableConventions
from fog_learning.core.arrays import Array
from fog_learning.data import LoadOptions
from fog_learning.data.arrays import fits_float32, to_torch_compatible
from fog_learning.data.labels import IGNORED_LABEL
from fog_learning.data.requests.prediction_inputs import PredictionInputs, align_sources, load_prediction_inputs
from fog_learning.data.requests.served_columns import unnamed_values_problem
from fog_learning.data.tables.files import table_suffix
from fog_learning.job.model_traits import traits_of
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.results.loaded import LoadedModel, MarkedValueError, load
from fog_learning.serving.results.result_file import SuppliedDetails, assumptions
from fog_learning.training.losses import one_label_per_row
from fogctl.prediction.media_rows import load_media_samples
from fogctl.prediction.raw_rows import rows_from_request, served_signature
from fogctl.prediction.request_rows import (
    ALL_SOURCES,
    anomaly_answers,
    load_rows_of_shape,
    parse_source_files,
    read_request_file,
    row_answers,
    with_row_info,
)
from fogctl.prediction.sound_rows import load_sound_samples
from foglearn.long_work import long_work

BATCH_SIZE: Final = 512
MEDIA_BATCH_SIZE: Final = 8


def predict_from_result(
    result_file: Path,
    file_args: Sequence[str],
    node: str = "",
    allow_models: Collection[str] = (),
    v1_metadata: SuppliedDetails = SuppliedDetails(),
    format: TableFormat = TableFormat(),
) -> dict[str, Any]:
    """Run a result's model on the given files, and return the data for --json.

    Args:
        result_file: The job's .safetensors file.
        file_args: One file of rows, or NAME=FILE for each source of the model.
        node: The node whose personalised model or input scaling is used.
        allow_models: The Python modules that the result may import.
        v1_metadata: The details that a result of format version 1 did not store.
        format: How the table files are written, such as their delimiter.

    Returns:
        The dictionary of `row_answers` or `anomaly_answers`, with `result` and `file`. Its `notes` also say what had to
            be assumed about a result of format version 1.

    Raises:
        ConfigError: The model cannot be loaded here, or the rows do not fit it.
    """
    model = load(result_file, node, allow_models, v1_metadata)
    paths = parse_source_files(file_args, model.sources)
    samples_by_source = {name: _load_samples(path, model, name, format) for name, path in paths.items()}
    samples_by_file = {f"{name}={path}" if name else str(path): samples_by_source[name] for name, path in paths.items()}
    # Find each example's row in every source.
    samples, row_indices = align_sources(samples_by_file)
    notes = [*assumptions(model.card), *samples.notes]
    if traits_of(model.card.model.get("name")).learns_machines:
        notes.append(
            "only the short window of one baseline is used; for the answers of serving, pip install 'foglearn[export]'"
        )
    if model.needs_names and samples.assumed_column_order:
        raise ConfigError(f"{' '.join(samples_by_file)}: {unnamed_values_problem(model.features)}")
    if model.card.version1 and not model.features and any(map(table_suffix, paths.values())):
        notes.append(
            f"{result_file} stores no column names, so they are taken in the order of the file, "
            "which must be that of the training data"
        )
    lacks_class_names = model.card.version1 and not (model.card.inputs and model.card.inputs.classes)
    if lacks_class_names and not all(label.isdecimal() for label in samples.labels if label):
        notes.append(
            f"{result_file} stores no class names, so the answers are their numbers, in alphabetical order; "
            "--trained-on gives the names"
        )
        samples = replace(samples, labels=())
    rows_by_source = {name: source_samples.x for name, source_samples in samples_by_source.items()}
    model.needs_names = False  # named columns reach it as tensors too
    file_names = {"result": str(result_file), "file": " ".join(samples_by_file)}
    if model.card.inputs and (label_shape := model.card.inputs.label_shape):
        return file_names | _label_map_answers(model, samples_by_source[ALL_SOURCES], samples.names, label_shape)
    try:
        outputs = _run_model(model, rows_by_source, dict(zip(samples_by_source, row_indices, strict=True)))
    except MarkedValueError as error:
        raise ConfigError(f"{' '.join(samples_by_file)}: {error}") from None
    samples = replace(samples, notes=tuple(notes))
    if model.threshold is not None:  # only an anomaly detector has a threshold
        return file_names | anomaly_answers(samples, outputs.numpy(), model.is_anomaly(outputs).numpy())
    return file_names | row_answers(samples, outputs.numpy(), model.classes)


def _label_map_answers(
    model: LoadedModel, samples: PredictionInputs, names: Sequence[str], shape: tuple[int, ...]
) -> dict[str, Any]:
    """Answer with the class of each token or pixel. Rows run one by one, as a vocabulary's scores are large."""
    with torch.no_grad():
        scores = (one_label_per_row(model(x), torch.empty(1, *shape))[0] for x in torch.tensor(samples.x).split(1))
        classes = np.stack([each.argmax(1).reshape(shape).numpy() for each in scores])
    labels = np.full(classes.shape, IGNORED_LABEL) if samples.targets is None else samples.targets
    if labels.shape != classes.shape:
        raise ConfigError(
            f"the file has labels of shape {labels.shape[1:]} per sample, the model {shape}; leave them out"
        )
    hits = (classes == labels)[labels != IGNORED_LABEL]
    answers = [{"row": row, "answer": answer} for row, answer in zip(names, classes.tolist(), strict=True)]
    score = {"label_accuracy": float(hits.mean()) if hits.size else None, "labelled": hits.size}
    return with_row_info(samples, {"answers": answers, "outputs": {"classes": classes.tolist()}, **score})


def _load_samples(path: Path, model: LoadedModel, source: str, format: TableFormat) -> PredictionInputs:
    """Load the rows of one source from the body of an HTTP inference request, media files, a table or an array."""
    if source == ALL_SOURCES:
        shape = model.shape
        features = model.features
    else:
        shape = model.sources[source].shape
        features = model.sources[source].features
    inputs = model.card.inputs if source == ALL_SOURCES else model.sources[source]
    # These describe how a table's columns are encoded. There are none if the model takes only plain numbers.
    raw_columns = (inputs and inputs.columns) or ()
    conventions = (inputs and inputs.conventions) or TableConventions()
    signature = served_signature(features, shape, raw_columns, conventions)  # as if the model were served
    if (request := read_request_file(path, signature)) is not None:
        if raw_columns:
            samples = rows_from_request(path, request.inputs, request.has_named_columns, signature, raw_columns)
            return _require_finite(path, samples)
        request_tensors = request.inputs
        only_tensor = request_tensors[0] if len(request_tensors) == 1 else None
        tensor = next((candidate for candidate in request_tensors if candidate.name == source), only_tensor)
        if tensor is None:
            raise ConfigError(
                f"{path} is a request with {len(request_tensors)} inputs; "
                "give one FILE with one input, or NAME=FILE for each source"
            )
        if tensor.shape[1:] != shape or not tensor.shape[0]:
            raise ConfigError(
                f"{path} has an input of shape {list(tensor.shape)}, "
                f"but {source or 'the model'} takes one or more samples of shape {shape}"
            )
        rows = to_torch_compatible(path, tensor_array(tensor).copy())
        assumed_order = () if request.has_named_columns else features
        return _require_finite(path, PredictionInputs(rows, names=(), assumed_column_order=assumed_order))
    load_options = LoadOptions(
        model.card.label,
        features,
        format=format,
        regression=not model.classes,
        label_maps=bool(inputs and inputs.label_shape),
        by_position=bool(model.card.version1),  # without column names, take the columns in the order of the file
        windows=(inputs and inputs.windows) or None,  # how a time series is cut into examples
        conventions=conventions,
    )
    if model.threshold is not None:  # an anomaly detector needs no labels
        load_options = replace(load_options, regression=False, labelled=False)
    if model.sound and not model.sources and (recordings := load_sound_samples(path, model.sound)):
        return recordings if load_options.labelled else replace(recordings, labels=())
    if not model.sources and (media := load_media_samples(path, load_options, model.image, model.text)):
        return media
    if inputs and inputs.image and inputs.image.shape == shape:
        load_options = replace(load_options, image_input=inputs.image)
    # The weights of an old MLP tell only how many values a sample has, so any shape of that size is flattened.
    if model.card.version1 and model.card.model.get("name") == "mlp" and len(shape) == 1:
        samples = load_prediction_inputs(path, load_options, shape)
        if samples.x[0].size == shape[0]:
            return _require_finite(path, replace(samples, x=samples.x.reshape(-1, *shape)))
    return _require_finite(path, load_rows_of_shape(path, load_options, shape, source, raw_columns))


def _require_finite(path: Path, samples: PredictionInputs) -> PredictionInputs:
    if not fits_float32(samples.x):
        raise ConfigError(f"{path} has NaN, infinity, or a value beyond float32; correct or remove its row")
    return samples


def _run_model(model: LoadedModel, x: Mapping[str, Array], row_indices: Mapping[str, Array]) -> torch.Tensor:
    """Run the model in batches, and return its outputs with the shape (examples, outputs).

    `x` holds the rows of each source. `row_indices` gives each example's row in each source, or -1 if it has none
    there. Examples that have the same sources are batched together, and the original order is restored at the end.
    """
    outputs = []
    if ALL_SOURCES in x and x[ALL_SOURCES].dtype == object:  # paths of images or recordings, or texts
        examples = x[ALL_SOURCES][row_indices[ALL_SOURCES]].tolist()
        with torch.no_grad(), long_work("predicting", "samples") as report:
            for start in range(0, len(examples), MEDIA_BATCH_SIZE):
                report(start, len(examples))
                outputs.append(model(examples[start : start + MEDIA_BATCH_SIZE]))
        return torch.cat(outputs)
    has_source = np.stack([indices >= 0 for indices in row_indices.values()], axis=1)
    order: list[Array] = []
    with torch.no_grad(), long_work("predicting", "samples") as report:
        for source_mask in np.unique(has_source, axis=0):
            group_indices = np.flatnonzero((has_source == source_mask).all(axis=1))
            for start in range(0, len(group_indices), BATCH_SIZE):
                batch_indices = group_indices[start : start + BATCH_SIZE]
                report(sum(map(len, order)), len(has_source))
                order.append(batch_indices)
                batch = {
                    name: torch.from_numpy(x[name][row_indices[name][batch_indices]])
                    for name, is_present in zip(row_indices, source_mask, strict=True)
                    if is_present
                }
                # The model takes one tensor for all sources, or a dictionary of tensors by source.
                outputs.append(model(batch.get(ALL_SOURCES, batch)))
    return torch.cat(outputs)[np.concatenate(order).argsort()]
