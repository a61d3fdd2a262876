"""Reads the samples of `fogctl predict` and `fogctl infer` for a model that takes images or texts.

Images come from one file or a folder. Texts come from a .txt file with one on each line, or from a column of a table.
Decoding and tokenising are left to the model.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.media import ImageInput, TextInput
from fog_learning.data import LoadOptions
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fog_learning.data.labels import normalise_label
from fog_learning.data.requests.prediction_inputs import PredictionInputs, load_prediction_inputs
from fog_learning.data.tables.column_roles import (
    LABEL_COLUMNS,
    ColumnSelection,
    find_id_column,
    format_column_names,
    named_column_positions,
)
from fog_learning.data.tables.dataset import column_texts, open_table_part, read_selected_columns
from fog_learning.data.tables.files import table_suffix
from fog_learning.job.images import ImageSection


def load_media_samples(
    path: Path, load_options: LoadOptions, image: ImageInput | None, text: TextInput | None
) -> PredictionInputs | None:
    """Return samples whose `x` holds the path of each image, or each text.

    Returns None if `path` is not of the kind that the model takes. Raises ConfigError if it cannot be read.
    """
    if image is not None and (path.is_dir() or path.suffix.lower() in IMAGE_SUFFIXES):
        # Only the names and labels are needed here, so the images are loaded lazily and not cached.
        lazy_options = replace(load_options, image=ImageSection(cache_mb=0), image_input=image, read_mode="lazy")
        samples = load_prediction_inputs(path, lazy_options, image.shape)
        return replace(samples, x=np.array([path / name if path.is_dir() else path for name in samples.names], object))
    try:
        if text is not None and path.suffix.lower() == ".txt":
            return _load_text_lines(path)
        if text is not None and path.suffix.lower() != ".json" and table_suffix(path):
            return _load_text_column(path, replace(load_options, features=(text.column,)))
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None
    return None


def load_photos(file_args: Sequence[str], image: ImageInput) -> PredictionInputs | None:
    """Load one or more photos or folders of them, without labels. Return None if an argument is anything else."""
    paths = [Path(argument).expanduser() for argument in file_args]
    if not all(path.is_dir() or path.suffix.lower() in IMAGE_SUFFIXES for path in paths):
        return None
    files: list[Path] = []
    names: list[str] = []
    notes: list[str] = []
    for path in paths:
        samples = load_media_samples(path, LoadOptions(labelled=False), image, None)
        assert samples is not None
        files += samples.x.tolist()
        names += samples.names if len(paths) == 1 else map(str, samples.x)
        notes += samples.notes
    return PredictionInputs(np.array(files, object), tuple(names), notes=tuple(notes))


def _load_text_lines(file: Path) -> PredictionInputs:
    """Load each non-blank line as a sample, which is named by its line number."""
    content = file.read_bytes()
    try:
        # The json module tells UTF-8, UTF-16 and UTF-32 apart by their first bytes, which suits plain text too.
        decoded = content.decode(json.detect_encoding(content))
    except UnicodeError:
        decoded = content.decode("cp1252", "replace")
    numbered_lines = enumerate(decoded.replace("\r\n", "\n").replace("\r", "\n").split("\n"), 1)
    texts = {str(line_number): line for line_number, line in numbered_lines if line.strip()}
    if not texts:
        raise ConfigError(f"{file} is empty; write one text on each line")
    return PredictionInputs(np.array([*texts.values()], object), tuple(texts))


def _load_text_column(file: Path, load_options: LoadOptions) -> PredictionInputs:
    """Load the texts in the one column of `load_options.features`, with the ids and labels if the table has them."""
    table_files = open_table_part([file], load_options)
    (name,) = load_options.features
    column_indices = named_column_positions(file, table_files.names)
    if name not in column_indices:  # accept a column whose name differs only in case
        name = next((column for column in column_indices if column.casefold() == name.casefold()), name)
    if name not in column_indices:
        raise ConfigError(
            f"{file} has no column {name}, which holds the model's text (found: "
            f"{format_column_names(column_indices)}); a .txt file has a text on each line"
        )
    label = load_options.label or next(
        (candidate for candidate in column_indices if candidate.lower() in LABEL_COLUMNS), ""
    )
    id_column = find_id_column(file, column_indices, label, load_options) or ""
    selection = ColumnSelection(
        column_indices.get(label), {name: column_indices[name]}, id=column_indices.get(id_column)
    )
    # The kind "word" keeps the values as strings, even if they look like numbers.
    table = read_selected_columns(table_files, selection, replace(load_options, kinds=((name, "word"),)))
    texts = column_texts(table.columns[column_indices[name]])
    if "" in texts:
        raise ConfigError(
            f"{table.locate_row(texts.index(''))}, column {name}: the text is missing; complete or remove the row"
        )
    row_names = () if selection.id is None else column_texts(table.columns[selection.id])
    samples = PredictionInputs(np.array(texts, object), row_names, notes=table.notes)
    if selection.label is None:
        return samples
    labels = table.columns[selection.label]
    if load_options.regression:
        return replace(samples, targets=labels.values)
    return replace(samples, labels=tuple(map(normalise_label, column_texts(labels))))
