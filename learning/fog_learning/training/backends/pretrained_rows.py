"""Converts a node's data set to the pixels or token ids that a pretrained model takes, as the data set is loaded.

This module does not import torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from msgspec.structs import replace as replace_keys

from fog_common.disclosure import public
from fog_common.wire.data.media import ImageInput, TextInput
from fog_learning.core.arrays import Array
from fog_learning.data import DataError, Dataset, LoadOptions
from fog_learning.data.images.bit_depth import MEASURE_BITS
from fog_learning.data.images.pixels import fit_image
from fog_learning.data.lazy import lazy_rows
from fog_learning.data.scaling import IDENTITY_SCALE
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.dataset import kinds_note
from fog_learning.data.tokens import TextTokenizer
from fog_learning.job.pretrained import Pretrained
from fog_learning.models.pretrained.base_file import find_base, read_description
from fog_learning.training.backends.model_outline import ReadDataset


def wrap_reader_for_pretrained(
    section: Pretrained | None, weight_files: Mapping[str, str], read: ReadDataset
) -> ReadDataset:
    """Wrap the data set loader `read` so that it returns the inputs of the pretrained model, if the job has one.

    `section` is the job's choice of model: `source` is its name, and `pinned` has the facts about its file, such as its
    image format. `weight_files` has the paths of this node's weights files, one of which holds the tokeniser. The
    wrapper's `columns` holds all options for loading, also for images. It raises DataError for data of the wrong kind.
    """
    if section is None:
        return read

    def wrapped(name: str, paths: Mapping[str, str], env: Mapping[str, str], columns: LoadOptions) -> Dataset:
        if (image := section.pinned.image) is not None:
            image_settings = replace_keys(columns.image, size=None, fit=None)  # the model decides these
            image_options = replace(columns, image=image_settings, image_input=replace_keys(image, bits=MEASURE_BITS))
            dataset = _as_pixels(read(name, paths, env, image_options), image, section.source)
        else:
            # The "base" is the file of the pretrained model.
            tokenizer = TextTokenizer(
                read_description(find_base(section, weight_files), section.source).tokenizer, section.max_tokens
            )
            # The kind "word" makes the reader keep the named column as text.
            text_options = replace(columns, kinds=((columns.features[0], "word"),)) if columns.features else columns
            dataset = _as_tokens(read(name, paths, env, text_options), tokenizer, section.source, columns.private)
        return replace(dataset, scale=IDENTITY_SCALE)  # no normalisation by the data set's statistics

    return wrapped


def _as_pixels(dataset: Dataset, image: ImageInput, source: str) -> Dataset:
    if dataset.image and replace_keys(dataset.image, bits=image.bits) == image:
        return dataset
    shape, dtype = dataset.input_shape, dataset.train_x.dtype
    if dtype != np.uint8 or len(shape) != 3 or shape[0] not in (1, 3):
        raise DataError(
            public(
                f"{source} takes images, but data set {dataset.name} has examples of shape {shape} in {dtype}; "
                "give a folder of images for each class, or an array of images in uint8"
            )
        )
    train, test = (lazy_rows(_ResizedImageReader(x, image), len(x)) for x in (dataset.train_x, dataset.test_x))
    return replace(dataset, image=image, train_x=train, test_x=test)


class _ResizedImageReader:
    """Resizes the images of an array as they are read, for a LazyRows (an array whose rows are loaded on demand)."""

    dtype: np.dtype[Any] = np.dtype(np.uint8)
    augments = False

    def __init__(self, x: Array, image: ImageInput) -> None:
        self._x = x
        self._image = image
        self.row_shape: tuple[int, ...] = image.shape

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        from PIL import Image

        result = np.empty((len(rows), *self.row_shape), self.dtype)
        for row, pixels in zip(result, np.asarray(self._x[rows]), strict=True):
            is_greyscale = len(pixels) == 1
            channels_last = pixels[0] if is_greyscale else pixels.transpose(1, 2, 0)
            row[...] = fit_image(Image.fromarray(channels_last), self._image)
        return result


def _as_tokens(dataset: Dataset, tokenizer: TextTokenizer, source: str, is_private: bool) -> Dataset:
    """Tokenise the table's text column.

    The table reader gives such a column the kind "word", and stores it as indices into `column.words`, the list of its
    distinct texts. A long text gives several rows with its label, unless differential privacy protects single rows.
    """
    texts = [column for column in dataset.columns if column.kind == "word"]
    texts = [column for column in texts if column.name.lower() == "text"] or texts
    if not texts:
        raise DataError(
            public(
                f"{source} takes text, but data set {dataset.name} has no column with any; "
                "give a table with a text and a label in each row"
            )
        )
    if len(texts) > 1:
        raise DataError(
            public(
                f"data set {dataset.name}: the text may be in {format_column_names(text.name for text in texts)}; "
                "name its column in data.features"
            )
        )
    name = texts[0].name
    (train, train_pieces), (test, test_pieces) = (
        tokenizer.rows(
            (texts[0].words[int(code)] for code in x[:, dataset.features.index(name)]), 1 if is_private else None
        )
        for x in (dataset.train_x, dataset.test_x)
    )
    if len(train) + len(test) > len(train_pieces) + len(test_pieces):
        dataset = dataset.select_training_rows(np.arange(len(train_pieces)).repeat(train_pieces))
        test_x, test_y = (rows.repeat(test_pieces, 0) for rows in (dataset.test_x, dataset.test_y))
        dataset = replace(dataset, test_x=test_x, test_y=test_y, ids=None, test_ids=None)
    # Notes are remarks for the user. The one that lists the non-numeric columns no longer applies.
    notes = [note for note in dataset.notes if note not in kinds_note(dataset.columns)]
    if unused_columns := [feature for feature in dataset.features if feature != name]:
        notes.append(
            f"{dataset.origin}: the model reads the column {name}, and not {format_column_names(unused_columns)}"
        )
    return replace(
        dataset,
        train_x=train,
        test_x=test,
        features=(),
        columns=(),
        text=TextInput(tokenizer.max_tokens, name),
        notes=tuple(notes),
    )
