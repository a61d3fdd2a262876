"""Finds the samples of a model that takes images, recordings or texts. Decoding and tokenising are left to the model.

Images and recordings come from one file or a folder, and texts from a .txt file or from a column of a table.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from io import BytesIO
from pathlib import Path

import numpy as np

from fog_common.errors import ConfigError
from fog_common.system.text_encoding import decode_text
from fog_common.wire.data.media import ImageInput, SoundInput
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.text import format_list
from fog_learning.data import LoadOptions
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fog_learning.data.labels import normalise_label
from fog_learning.data.requests.prediction_inputs import load_prediction_inputs
from fog_learning.data.sound import SOUND_SUFFIXES, BadSound, read_recording
from fog_learning.data.tables.column_roles import (
    LABEL_COLUMNS,
    ColumnSelection,
    find_id_column,
    format_column_names,
    named_column_positions,
)
from fog_learning.data.tables.dataset import column_texts, open_table_part, read_selected_columns
from fog_learning.data.tables.files import table_suffix
from fog_learning.data.tables.prediction import PredictionInputs
from fog_learning.data.train_test import list_visible
from fog_learning.job.images import ImageSection
from fog_learning.serving.inference.checks import HOW_TO_DECLARE
from fog_learning.serving.inference.media import read_sound_file


def load_media_samples(path: Path, options: LoadOptions, signature: Signature) -> PredictionInputs | None:
    """Return samples whose `x` holds the path of each image or recording, or each text.

    Returns None if `path` holds numbers. Raises ConfigError if it cannot be read, or is media of another kind.
    """
    suffix, image, text = path.suffix.lower(), signature.accepted_image, signature.text
    if suffix in SOUND_SUFFIXES and not signature.sound:
        expected_input = f"{signature.media_noun}s" if signature.takes_media else f"numbers; {HOW_TO_DECLARE}"
        raise ConfigError(f"{path} is a recording, but the model takes {expected_input}")
    if suffix in IMAGE_SUFFIXES and signature.sound:
        raise ConfigError(f"{path} is an image, but the model takes recordings")
    try:
        if signature.sound and (path.is_dir() or suffix in SOUND_SUFFIXES):
            samples = load_sound_samples(path, signature.sound)
            return samples if options.labelled else replace(samples, labels=())
        if image and holds_images(path):
            return _load_images(path, options, image)
        if text and suffix == ".txt":
            return _load_text_lines(path)
        if text and suffix != ".json" and table_suffix(path):
            return _load_text_column(path, replace(options, features=(text.column,)))
    except OSError as error:
        raise ConfigError(f"{error.filename or path} cannot be read: {error.strerror}") from None
    return None


def holds_images(path: Path) -> bool:
    return path.is_dir() or path.suffix.lower() in IMAGE_SUFFIXES


def load_photos(file_args: Sequence[str], image: ImageInput) -> PredictionInputs | None:
    """Load one or more photos or folders of them, without labels. Return None if an argument is anything else."""
    paths = [Path(argument).expanduser() for argument in file_args]
    if not all(map(holds_images, paths)):
        return None
    parts = [_load_images(path, LoadOptions(labelled=False), image) for path in paths]
    files = np.concatenate([part.x for part in parts])
    names = parts[0].names if len(parts) == 1 else tuple(map(str, files))
    return PredictionInputs(files, names, notes=tuple(note for part in parts for note in part.notes))


def _load_images(path: Path, options: LoadOptions, image: ImageInput) -> PredictionInputs:
    # Only the names and labels are needed here, so the images are loaded lazily and not cached.
    lazy_options = replace(options, image=ImageSection(cache_mb=0), image_input=image, read_mode="lazy")
    samples = load_prediction_inputs(path, lazy_options, image.shape)
    return replace(samples, x=np.array([path / name if path.is_dir() else path for name in samples.names], object))


def load_sound_samples(path: Path, sound: SoundInput) -> PredictionInputs:
    """`path` is one recording, a folder of recordings, or a folder with a subfolder for each label."""
    top_level_files = _sounds_in(path) if path.is_dir() else [path]
    files = top_level_files or [file for each in list_visible(path) if each.is_dir() for file in _sounds_in(each)]
    if not files:
        raise ConfigError(f"{path} holds no WAV, FLAC or Ogg file, neither itself nor in a subfolder for each class")
    labels = () if top_level_files else tuple(normalise_label(file.parent.name) for file in files)
    names = tuple(file.name if top_level_files else str(file.relative_to(path)) for file in files)
    padded = []
    for name, file in zip(names, files, strict=True):
        try:
            recording = read_recording(BytesIO(read_sound_file(file)), sound)
        except BadSound as error:
            raise ConfigError(f"{file} {error}") from None
        if not sound.min_length and recording.seconds < (sound.length - 1) / sound.rate:
            padded.append(name)
    note = (
        f"the model takes {sound.length / sound.rate:.3g} s, so silence was added to {format_list(padded, 3)}, "
        "which can change the answer or look like an anomaly"
    )
    return PredictionInputs(np.array(files, object), names, labels, notes=(note,) if padded else ())


def _sounds_in(folder: Path) -> list[Path]:
    return [file for file in list_visible(folder) if file.suffix.lower() in SOUND_SUFFIXES and file.is_file()]


def _load_text_lines(file: Path) -> PredictionInputs:
    """Load each non-blank line as a sample, which is named by its line number."""
    decoded = decode_text(file.read_bytes())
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
