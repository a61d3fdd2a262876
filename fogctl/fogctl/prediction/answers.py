"""Answers of a finished model to the rows of a file, and how many are right. Imports torch."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from fog_common.errors import ConfigError
from fog_learning.core.arrays import Array
from fog_learning.data import Columns
from fog_learning.data.arrays import for_torch, holds
from fog_learning.data.requests.prediction_inputs import Asked, load_asked, matched
from fog_learning.data.tables.files import table_suffix
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.results.loaded import LoadedModel, load
from fog_learning.serving.results.result_file import Supplied, assumptions
from fogctl.prediction.media_rows import asked_media
from fogctl.prediction.raw_rows import posted_rows, served_form
from fogctl.prediction.request_rows import WHOLE, anomaly_answers, fitting_rows, posted_request, row_answers, source_files

BATCH: Final = 512
MEDIA_BATCH: Final = 8


def answers(
    result: Path,
    words: Sequence[str],
    node: str = "",
    allow_models: Collection[str] = (),
    supplied: Supplied = Supplied(),
    format: TableFormat = TableFormat(),
) -> dict[str, Any]:
    """The data of --json: `answers`, one per row, and `accuracy` (of a regression `rmse`), null without labels.

    result: JOB.safetensors. words: a file with rows; or, for a model over several sources, a file for each: NAME=FILE. ConfigError if the
    model cannot be loaded here, or the rows do not fit it. `notes` also say what a result of format version 1 never stored.
    """
    model = load(result, node, allow_models, supplied)
    places = source_files(words, model.sources)
    every = {name: _asked(place, model, name, format) for name, place in places.items()}
    files = {f"{name}={place}" if name else str(place): every[name] for name, place in places.items()}
    asked, rows = matched(files)
    notes = [*assumptions(model.card), *asked.notes]
    if model.card.version1 and not model.features and any(map(table_suffix, places.values())):
        notes.append(f"{result} stores no column names, so they are taken in the order of the file, which must be that of the training data")
    if model.card.version1 and not (model.card.inputs and model.card.inputs.classes) and not all(map(str.isdecimal, filter(None, asked.labels))):
        notes.append(f"{result} stores no class names, so the answers are their numbers, in alphabetical order; --trained-on gives the names")
        asked = replace(asked, labels=())
    outputs = _outputs(model, {name: each.x for name, each in every.items()}, dict(zip(every, rows, strict=True)))
    asked, about = replace(asked, notes=tuple(notes)), {"result": str(result), "file": " ".join(files)}
    if model.threshold is not None:
        return about | anomaly_answers(asked, outputs.numpy(), model.is_anomaly(outputs).numpy())
    return about | row_answers(asked, outputs.numpy(), model.classes)


def _asked(place: Path, model: LoadedModel, source: str, format: TableFormat) -> Asked:
    shape, features = (model.shape, model.features) if source == WHOLE else (model.sources[source].shape, model.sources[source].features)
    inputs = model.card.inputs if source == WHOLE else model.sources[source]
    raw = (inputs and inputs.columns) or ()
    form = served_form(features, shape, raw)
    if (request := posted_request(place, form)) is not None:
        if raw:
            return _finite(place, posted_rows(place, request.inputs, request.by_name, form, raw))
        posted = request.inputs
        tensor = next((each for each in posted if each.name == source), posted[0] if len(posted) == 1 else None)
        if tensor is None:
            raise ConfigError(f"{place} is a request with {len(posted)} inputs; give one FILE with one input, or NAME=FILE for each source")
        if tensor.shape[1:] != shape or not tensor.shape[0]:
            raise ConfigError(
                f"{place} has an input of shape {list(tensor.shape)}, but {source or 'the model'} takes one or more samples of shape {shape}"
            )
        return _finite(place, Asked(for_torch(place, tensor_array(tensor).copy()), (), order=() if request.by_name else features))
    columns = Columns(
        model.card.label,
        features,
        format=format,
        numbers=not model.classes,
        by_place=bool(model.card.version1),
        windows=(inputs and inputs.windows) or None,
    )
    columns = columns if model.threshold is None else replace(columns, numbers=False, labelled=False)
    if not model.sources and (media := asked_media(place, columns, model.image, model.text)):
        return media
    columns = replace(columns, image_input=inputs.image) if inputs and inputs.image and inputs.image.shape == shape else columns
    if model.card.version1 and model.card.model.get("name") == "mlp" and len(shape) == 1:  # the weights give only the number of values
        asked = load_asked(place, columns, shape)
        if asked.x[0].size == shape[0]:
            return _finite(place, replace(asked, x=asked.x.reshape(-1, *shape)))
    return _finite(place, fitting_rows(place, columns, shape, source, raw))


def _finite(place: Path, asked: Asked) -> Asked:
    if not holds(asked.x):
        raise ConfigError(f"{place} has NaN, infinity, or a value beyond float32; correct or remove its row")
    return asked


def _outputs(model: LoadedModel, x: Mapping[str, Array], rows: Mapping[str, Array]) -> torch.Tensor:
    """(examples, outputs) of the model. x: by source. rows: each example's row there, -1 for none."""
    if WHOLE in x and x[WHOLE].dtype == object:
        examples = x[WHOLE][rows[WHOLE]].tolist()
        with torch.no_grad():
            return torch.cat([model(examples[first : first + MEDIA_BATCH]) for first in range(0, len(examples), MEDIA_BATCH)])
    there = np.stack([each >= 0 for each in rows.values()], axis=1)
    order, outputs = [], []
    with torch.no_grad():
        for sources in np.unique(there, axis=0):
            alike = np.flatnonzero((there == sources).all(axis=1))
            for first in range(0, len(alike), BATCH):
                order.append(alike[first : first + BATCH])
                part = {name: torch.from_numpy(x[name][rows[name][order[-1]]]) for name, sees in zip(rows, sources, strict=True) if sees}
                outputs.append(model(part.get(WHOLE, part)))
    return torch.cat(outputs)[np.concatenate(order).argsort()]
