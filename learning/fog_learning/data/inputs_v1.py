"""The inputs of a job of format version 1, measured again on its data set.

That version took the columns of a table in the order of the file, and ids had no part in which rows were held out.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

from fog_common.wire.data.inputs import Inputs
from fog_learning.data import Columns, DataError
from fog_learning.data.base import stratified_split
from fog_learning.data.labels import word
from fog_learning.data.loading import load_dataset
from fog_learning.data.moments import moments
from fog_learning.data.scaling import scale_of
from fog_learning.data.tables.column_roles import LABEL_COLUMNS
from fog_learning.data.tables.dataset import table_by_place
from fog_learning.data.train_test import HOLDOUT, chosen


def measured_inputs(name: str, place: Path) -> tuple[Inputs, int]:
    """Measure a data set as version 1 did.

    Args:
        name: The job's `data.name`, which seeds the choice of the held-out rows.
        place: The file or folder of the data set.

    Returns:
        The inputs of the model, and the number of classes.

    Raises:
        DataError: The place holds no data set.
    """
    if not place.exists():
        raise DataError(f"data set {name}: {place} does not exist")
    arrays = place.is_dir() and any(any(place.glob(pattern)) for pattern in ("*-idx3-ubyte*", "*.npz"))
    if not arrays and (files := chosen(place, ".csv")) is not None:
        return _table_inputs(name, *files)
    dataset = load_dataset(name, {name: str(place)}, {}, Columns(with_ids=False))
    scale = dataset.scale or scale_of(moments(dataset.train_x, dataset.train_y))
    return Inputs(dataset.input_shape, scale.shift, scale.divide, classes=dataset.class_names), dataset.classes


def _table_inputs(name: str, train: Path, test: Path | None) -> tuple[Inputs, int]:
    part, features, texts = table_by_place(train)
    if not texts:
        raise DataError(f"{train} has no label column ({', '.join(LABEL_COLUMNS)}); give the file on which the job was trained")
    words = [str(int(text)) if text.isdecimal() else text for text in (*texts, *(table_by_place(test)[2] if test else ()))]
    x = part.x if test else part.x[stratified_split(np.array(words), HOLDOUT, "split", name)[0]]
    scale = scale_of(moments(x.astype(np.float32), np.zeros(len(x), np.int64)))
    plain = all(each.isdecimal() and len(each) <= 4 for each in words)
    classes = () if plain else tuple(map(word, sorted(set(words))))
    return Inputs(x.shape[1:], scale.shift, scale.divide, features=features, classes=classes), len(classes) or max(map(int, words)) + 1
