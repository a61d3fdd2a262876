"""Recover the input scaling, columns and classes of an old trained model by measuring its data set again.

Models that foglearn saved before release 0.1.0 (format version 1) do not store these facts. That version took the
columns of a table in file order, and ignored row ids when it chose the rows to hold out for testing, so the same is
done here.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

from fog_common.wire.data.inputs import Inputs
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.base import stratified_split
from fog_learning.data.labels import normalise_label
from fog_learning.data.loading import load_dataset
from fog_learning.data.moments import compute_moments
from fog_learning.data.scaling import scale_from_moments
from fog_learning.data.tables.column_roles import LABEL_COLUMNS
from fog_learning.data.tables.dataset import read_table_by_position
from fog_learning.data.train_test import HOLDOUT_FRACTION, find_train_test_files


def measure_v1_inputs(name: str, path: Path) -> tuple[Inputs, int]:
    """Measure a data set as version 1 did.

    Args:
        name: The job's `data.name`, which seeds the choice of the held-out rows.

    Returns:
        The model's input shape, normalisation ((x - shift) / divide), feature names and class names, and the number of
        classes.

    Raises:
        DataError: The path holds no data set.
    """
    if not path.exists():
        raise DataError(f"data set {name}: {path} does not exist")
    has_array_files = path.is_dir() and any(any(path.glob(pattern)) for pattern in ("*-idx3-ubyte*", "*.npz"))
    if not has_array_files and (files := find_train_test_files(path, ".csv")) is not None:
        return _table_inputs(name, *files)
    dataset = load_dataset(name, {name: str(path)}, {}, LoadOptions(with_ids=False))
    scale = dataset.scale or scale_from_moments(compute_moments(dataset.train_x, dataset.train_y, exact=True))
    return Inputs(dataset.input_shape, scale.shift, scale.divide, classes=dataset.class_names), dataset.classes


def _table_inputs(name: str, train: Path, test: Path | None) -> tuple[Inputs, int]:
    train_rows, features, label_texts = read_table_by_position(train)
    if not label_texts:
        raise DataError(
            f"{train} has no label column ({', '.join(LABEL_COLUMNS)}); give the file on which the job was trained"
        )
    if test:
        _, _, test_label_texts = read_table_by_position(test)
        label_texts += test_label_texts
    labels = [str(int(text)) if text.isdecimal() else text for text in label_texts]
    x = train_rows.x
    if not test:
        # The last two arguments seed the choice.
        train_indices, _ = stratified_split(np.array(labels), HOLDOUT_FRACTION, "split", name)
        x = x[train_indices]
    # Only the inputs are measured, so zeros stand in for the labels.
    scale = scale_from_moments(compute_moments(x.astype(np.float32), np.zeros(len(x), np.int64), exact=True))
    # If all labels are integers of up to four digits, they are the class numbers. Otherwise they are class names.
    are_class_indices = all(label.isdecimal() and len(label) <= 4 for label in labels)
    classes = () if are_class_indices else tuple(map(normalise_label, sorted(set(labels))))
    inputs = Inputs(x.shape[1:], scale.shift, scale.divide, features=features, classes=classes)
    class_count = len(classes) or max(map(int, labels)) + 1
    return inputs, class_count
