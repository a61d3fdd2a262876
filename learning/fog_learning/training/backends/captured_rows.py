"""A node's captured rows as a data set, in the form in which the version's own data set was stored. Torch-free."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from fog_common.disclosure import public
from fog_common.wire.data.inputs import InputColumn, Inputs, Scale
from fog_learning.data import NoData
from fog_learning.data.base import DataError, Dataset
from fog_learning.data.requests.served_columns import format_names
from fog_learning.data.tokens import TextTokenizer
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.sections import Data, JobFile
from fog_learning.models.pretrained.base_file import find_base, read_description
from fog_learning.training.captured import read_captured

Array = np.ndarray[Any, Any]


def captured_dataset(job: JobFile, path: str, inputs: Inputs, weight_files: Mapping[str, str]) -> Dataset | None:
    """Return None without rows. inputs: of the version. files: as of `find_base`. DataError if the rows are those of another model."""
    arrays, y = read_captured(path)
    if not len(y):
        return None
    x, columns, section = arrays[0], tuple[InputColumn, ...](), pretrained_of(job.model)
    shape = (sum(each.shape[1] for each in arrays), *x.shape[2:]) if inputs.columns and x.ndim > 1 else x.shape[1:]
    if shape != (expected_shape := () if inputs.text else section.raw_shape if section else inputs.raw_shape):
        raise DataError(
            public(
                f"the captured examples have shape {shape}, and the version takes {expected_shape}; retrain the version that is served"
            )
        )
    if section is not None and inputs.text:
        x = TextTokenizer(
            read_description(find_base(section, weight_files), section.source).tokenizer, section.max_tokens
        )(x.tolist())
    elif inputs.columns:
        x, columns = _to_raw_rows(inputs.columns, arrays), inputs.columns
    return Dataset(
        job.data.name,
        x,
        y,
        x[:0],
        y[:0],
        max(len(inputs.classes), int(y.max()) + 1),
        scale=Scale(inputs.shift, inputs.divide) if inputs.shift and not columns else None,
        class_names=inputs.classes,
        origin="the captured examples",
        features=inputs.features,
        columns=columns,
        windows=inputs.windows or None,
        image=inputs.image or None,
        text=inputs.text or None,
    )


def _to_raw_rows(columns: Sequence[InputColumn], arrays: Sequence[Array]) -> Array:
    """As `Dataset.columns` describes. A word that the version does not know counts as missing, as it does in a request."""
    columns_by_is_word, parts = {each.dtype == object: iter(np.moveaxis(each, 1, 0)) for each in arrays}, []
    for column in columns:
        values, word_indices = (
            next(columns_by_is_word[column.kind == "word"]),
            {word: index for index, word in enumerate(column.words)},
        )
        parts.append(np.array([word_indices.get(word, np.nan) for word in values]) if column.kind == "word" else values)
    return np.stack(parts, 1).astype(np.float64)


def read_captured_only(dataset: Dataset | None, *_: Any) -> Dataset:
    """In place of the reader of a job with `old_rows: 0`."""
    if dataset is None:
        raise NoData(
            public(
                "this node has no labelled examples to train on, and with old_rows: 0 it reads no others; leave it out"
            )
        )
    return dataset


def read_matching_version(inputs: Inputs, read: Callable[[Data], Dataset], data: Data) -> Dataset:
    """Read the old rows. DataError unless their columns and labels mean what those of the version do."""
    dataset = read(data)
    for aspect, actual, expected in (
        ("columns", dataset.features, inputs.features),
        ("shape", dataset.input_shape, inputs.raw_shape),
        ("classes", dataset.class_names, inputs.classes),
    ):
        if actual != expected:
            actual_text, expected_text = (
                format_names([*map(str, each)]) or "without names" for each in (actual, expected)
            )
            raise DataError(
                f"data set {data.name} has the {aspect} {actual_text}, and the version to retrain has {expected_text}; use the `data` of its own job",
                f"data set {data.name} has other {aspect} than the version to retrain; use the `data` of its own job",
            )
    return dataset
