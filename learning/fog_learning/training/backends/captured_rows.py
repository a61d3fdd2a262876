"""Turns the examples that a node captured while serving a model into a data set on which to retrain that model.

The rows get the same form as the old rows, the data on which the served version of the model was trained. This module
does not import torch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from msgspec.structs import replace

from fog_common.disclosure import public
from fog_common.wire.data.inputs import InputColumn, Inputs, Scale
from fog_learning.core.arrays import Array
from fog_learning.data import NoData
from fog_learning.data.base import DataError, Dataset
from fog_learning.data.requests.served_columns import format_names
from fog_learning.data.tokens import TextTokenizer
from fog_learning.job.images import ImageSection
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.sections import Data, JobFile
from fog_learning.models.pretrained.base_file import find_base, read_description
from fog_learning.training.captured import read_captured


def captured_dataset(job: JobFile, path: str, inputs: Inputs, weight_files: Mapping[str, str]) -> Dataset | None:
    """Return the captured examples in the file `path` as a data set, or None if there are none.

    `inputs` describes the inputs of the version to retrain. `weight_files` is used to find the tokenizer of a
    pretrained text model.

    Raises:
        DataError: The examples were captured for another model.
    """
    arrays, y = read_captured(path)
    if not len(y):
        return None
    x = arrays[0]
    columns = tuple[InputColumn, ...]()
    pretrained = pretrained_of(job.model)
    # The shape of one example. A table's columns may be divided between two arrays, of numbers and of strings.
    shape = (sum(array.shape[1] for array in arrays), *x.shape[2:]) if inputs.columns and x.ndim > 1 else x.shape[1:]
    # `raw_shape` is an example's shape as it is stored, before any encoding. A text is a single string.
    expected_shape = () if inputs.text else (pretrained or inputs).raw_shape
    if shape != expected_shape:
        raise DataError(
            public(
                f"the captured examples have shape {shape}, and the version takes {expected_shape}; "
                "retrain the version that is served"
            )
        )
    if pretrained is not None and inputs.text:
        # The "base" is the file of the pretrained model.
        description = read_description(find_base(pretrained, weight_files), pretrained.source)
        x, pieces = TextTokenizer(description.tokenizer, pretrained.max_tokens).rows(
            x.tolist(), 1 if job.privacy.dp else None
        )
        y = y.repeat(pieces, 0)
    elif inputs.columns:
        x = _to_raw_rows(inputs.columns, arrays)
        columns = inputs.columns
    return Dataset(
        job.data.name,
        x,
        y,
        x[:0],  # the test set is empty
        y[:0],
        max(len(inputs.classes), int(y.max()) + 1),
        # The version's normalisation, (value - shift) / divide.
        scale=Scale(inputs.shift, inputs.divide) if inputs.shift and not columns else None,
        class_names=inputs.classes,
        origin="the captured examples",
        features=inputs.features,
        columns=columns,
        windows=inputs.windows or None,  # how consecutive rows of a table become one example
        image=inputs.image or None,
        text=inputs.text or None,
        sound=inputs.sound or None,
    )


def _to_raw_rows(columns: Sequence[InputColumn], arrays: Sequence[Array]) -> Array:
    """Merge a table's inputs, one array of numbers and one of strings, into one float64 array in column order.

    A column of the kind `word` is categorical, and each string becomes its index in `column.words`. An unknown category
    counts as missing (NaN), as in serving.
    """
    columns_by_is_word = {array.dtype == object: iter(np.moveaxis(array, 1, 0)) for array in arrays}
    numeric_columns = []
    for column in columns:
        values = next(columns_by_is_word[column.kind == "word"])
        if column.kind == "word":
            word_indices = {word: index for index, word in enumerate(column.words)}
            values = np.array([word_indices.get(word, np.nan) for word in values])
        numeric_columns.append(values)
    return np.stack(numeric_columns, 1).astype(np.float64)


def read_captured_only(dataset: Dataset | None, *_: Any) -> Dataset:
    """Return the captured data set. This replaces the data reader in a job that uses no old rows (`old_rows: 0`)."""
    if dataset is None:
        raise NoData(
            public(
                "this node has no labelled examples to train on, and with old_rows: 0 it reads no others; leave it out"
            )
        )
    return dataset


def read_matching_version(inputs: Inputs, read: Callable[[Data], Dataset], data: Data) -> Dataset:
    """Read the old rows, and raise DataError unless their columns, shape and classes match the version's."""
    dataset = read(data)
    if dataset.image and inputs.image and dataset.image.bits != inputs.image.bits:
        # The version knows 16-bit images at the brightness of its own training.
        image_settings = replace(data.image or ImageSection(), bits=inputs.image.bits or 16)
        dataset = read(replace(data, image=image_settings))
    if dataset.features != inputs.features and {*dataset.features} == {*inputs.features}:
        dataset = read(replace(data, features=list(inputs.features)))
    for aspect, actual, expected in (
        ("columns", dataset.features, inputs.features),
        ("shape", dataset.input_shape, inputs.raw_shape),
        ("classes", dataset.class_names, inputs.classes),
    ):
        if actual != expected:
            actual_text, expected_text = (
                format_names([*map(str, values)]) or "without names" for values in (actual, expected)
            )
            # The second text is the one to show where the names must not be revealed.
            raise DataError(
                f"data set {data.name} has the {aspect} {actual_text}, "
                f"and the version to retrain has {expected_text}; use the `data` of its own job",
                f"data set {data.name} has other {aspect} than the version to retrain; use the `data` of its own job",
            )
    return dataset
