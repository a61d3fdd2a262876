"""Answers of a model that nodes serve to the rows of a file. Needs no torch."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.anomalies import ANOMALY, SCORE
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.data import Columns
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fog_learning.data.requests.prediction_inputs import Asked, matched
from fog_learning.data.requests.served_columns import column_inputs, inputs_are_columns
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.checks import HOW_TO_DECLARE, is_media, request_problem
from fog_learning.serving.inference.messages import InferRequest, unpacked_bytes, unpacked_texts
from fogctl.prediction.media_rows import asked_media
from fogctl.prediction.raw_rows import rows_by_input, served_rows, takes_raw_rows
from fogctl.prediction.request_rows import WHOLE, anomaly_answers, fitting_rows, posted_request, row_answers, source_files, table_format, with_input
from fogctl.prediction.sound_rows import SOUND_SUFFIXES, asked_sounds
from foglearn.client import Client
from foglearn.inference import InferenceClient
from foglearn.prediction import ServedModel, cast, predict


def ask_served(client: Client, model: str, files: Sequence[str], node: str, id: str, deadline_s: float, format: Sequence[str] = ()) -> dict[str, Any]:
    """Ask a served model about the rows of these files, and return the data of `fogctl infer --json`."""
    served = InferenceClient(client, model, node=node)
    if served.signature.own_scale and not node:
        raise ConfigError(
            f"{model} scales its inputs differently on each node (data.scale: per_node); pass --node to name the node that these samples come from"
        )
    return with_input(files, lambda words: served_answers(served, words, id, deadline_s, table_format(format)), served.signature.text or None)


def served_answers(model: ServedModel, words: Sequence[str], id: str, deadline_s: float, format: TableFormat = TableFormat()) -> dict[str, Any]:
    """The data of --json: that of `row_answers` for the first output, all `outputs`, and which version and nodes gave them.

    words: FILE, or NAME=FILE for each input. deadline_s: of each request. ConfigError if the rows do not fit; errors of `infer`.
    """
    asked, arrays = _read(words, model.signature, format)
    found = predict(model, arrays, id, deadline_s)
    first = found.output
    if first.shape[:1] != (len(asked.names),):  # not one answer for each row
        asked, first = Asked(asked.x, ("all",), notes=asked.notes, order=asked.order), first[None]
    varies = first.size > 0 and isinstance(first.flat[0], np.ndarray)  # in length, from row to row
    first = first.reshape(len(first), first.size // len(first))
    if asked.targets is not None and asked.targets.size != first.size:  # classes of a model that does not name them
        asked = dataclasses.replace(asked, targets=None)
    classes, names = found.classes, found.labels
    if found.signature and (label := found.signature.label):
        classes, names = classes or label.values, names or [str(value) for value in first.ravel().tolist()]
        if not {*asked.labels} <= {"", *classes}:  # a file may have the model's own labels in place of their names
            asked = dataclasses.replace(asked, labels=tuple(label.names(asked.labels, classes)))
    told = (names, found.probabilities) if names and len(names) == len(first) else None
    if found.signature and _finds_anomalies(found.signature) and len(found.output) == len(asked.names):
        answers = anomaly_answers(asked, found.outputs[SCORE], found.outputs[ANOMALY])
    else:
        answers = row_answers(asked, first, classes if told else (), told)
    for each in answers["answers"] if varies else ():
        each["answer"] = each["answer"].ravel().tolist()
    return {
        "model": found.model,
        "version": found.version,
        "nodes": list(found.nodes),
        "id": found.id,
        **answers,
        "outputs": {name: _as_lists(values) for name, values in found.outputs.items()},
    }


def _as_lists(values: Array) -> Any:
    if values.dtype == object and values.ndim == 1:
        return [row.tolist() if isinstance(row, np.ndarray) else row for row in values]
    return values.tolist()


def _finds_anomalies(signature: Signature) -> bool:
    return [(spec.name, spec.datatype, spec.shape) for spec in signature.outputs] == [(SCORE, "FP64", (-1,)), (ANOMALY, "BOOL", (-1,))]


def _read(words: Sequence[str], signature: Signature, format: TableFormat) -> tuple[Asked, list[Array]]:
    """(names and labels of the rows, the array of each input)."""
    specs = signature.inputs
    raw = takes_raw_rows(signature)
    places = source_files(words, [spec.name for spec in specs] if len(specs) > 1 and not raw else ())
    if WHOLE in places and (posted := _posted(places[WHOLE], signature)):
        return matched({WHOLE: posted[0]})[0], posted[1]
    columns = Columns(numbers=not (signature.classes or signature.label or _finds_anomalies(signature)), format=format)
    if WHOLE in places and (media := _media(places[WHOLE], columns, signature)):
        return matched({WHOLE: media})[0], [media.x]
    if raw or (WHOLE in places and inputs_are_columns(signature)):
        columns = Columns(features=signature.features, numbers=not (signature.classes or signature.label), format=format)
        asked, arrays = (served_rows if raw else rows_by_input)(places[WHOLE], columns, signature)
        return matched({WHOLE: asked})[0], arrays
    if len(places) != len(specs):
        raise ConfigError(f"the model takes a file for each input: {' '.join(f'{spec.name}=FILE' for spec in specs)}")
    files = {}
    for spec in specs:
        source = spec.name if len(specs) > 1 else WHOLE
        columns = Columns(
            features=signature.features if spec is specs[0] else (),
            numbers=not (signature.classes or signature.label),
            by_place=True,
            format=format,
            windows=signature.windows or None,
        )
        columns = dataclasses.replace(columns, numbers=False, labelled=False) if _finds_anomalies(signature) else columns
        files[f"{source}={places[source]}".removeprefix("=")] = _tensor_rows(places[source], columns, spec, source)
    asked, rows = matched(files)
    for file, own in zip(files, rows, strict=True):
        if own.min() < 0:
            raise ConfigError(f"{file} has no row {asked.names[own.argmin()]}; a served model needs all its inputs")
    return asked, [cast(file, files[file].x[own], spec) for file, own, spec in zip(files, rows, specs, strict=True)]


def _media(place: Path, columns: Columns, signature: Signature) -> Asked | None:
    """The files or texts of a model that takes such; None if the place holds numbers. ConfigError for files of the wrong kind."""
    suffix = place.suffix.lower()
    if suffix in SOUND_SUFFIXES and not signature.sound:
        takes = f"{signature.media_noun}s" if signature.takes_media else f"numbers; {HOW_TO_DECLARE}"
        raise ConfigError(f"{place} is a recording, but the model takes {takes}")
    if not signature.sound:
        return asked_media(place, columns, signature.any_image, signature.text or None)
    if suffix in IMAGE_SUFFIXES:
        raise ConfigError(f"{place} is an image, but the model takes WAV files")
    return asked_sounds(place, signature.sound)


def _tensor_rows(place: Path, columns: Columns, spec: TensorSpec, source: str) -> Asked:
    """As `fitting_rows`. Images for a model that declares none must have its size, and are not scaled; an error or a note says so."""
    if not (place.is_dir() or place.suffix.lower() in IMAGE_SUFFIXES):
        return fitting_rows(place, columns, spec.shape[1:], source)
    try:
        asked = fitting_rows(place, columns, spec.shape[1:], source)
    except ConfigError as error:
        raise ConfigError(f"{error}; {HOW_TO_DECLARE}" if place.exists() else str(error)) from None
    note = "the model declares no image, so it got the pixels unscaled; if it needs a scale, see `fogctl docs photos-and-sound`"
    return dataclasses.replace(asked, notes=(*asked.notes, note)) if spec.datatype.startswith("FP") else asked


def _posted(file: Path, signature: Signature) -> tuple[Asked, list[Array]] | None:
    """As `_read`, for a file that holds the body of an HTTP request; None for any other file."""
    if (request := posted_request(file, signature)) is None:
        return None
    if problem := request_problem(InferRequest(request.inputs), signature):
        raise ConfigError(f"{file}: {problem}")
    if is_media(request.inputs, signature):
        examples = np.array((unpacked_bytes if signature.takes_files else unpacked_texts)(request.inputs[0].data, request.inputs[0].shape[0]), object)
        return Asked(examples, ()), [examples]
    arrays = [tensor_array(tensor) for spec in signature.inputs for tensor in request.inputs if tensor.name == spec.name]
    order = () if request.by_name else tuple(column.name for _, columns in column_inputs(signature) for column in columns)
    return Asked(np.atleast_1d(arrays[0]), (), order=order), arrays
