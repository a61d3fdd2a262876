"""A node's own data set under differential privacy, where no row may decide anything about another."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from fog_learning.data.base import Columns, DataError, Dataset
from fog_learning.data.labels import class_names, word


def without_holdout(read: Callable[..., Dataset], name: str, paths: Mapping[str, str], env: Mapping[str, str], columns: Columns) -> Dataset:
    """Read a data set whose rows all train. Holding out a fifth of each class would let one row move others."""
    return read(name, paths, env, replace(columns, holds_out=False))


def with_given_classes(dataset: Dataset, classes: Sequence[str | int]) -> Dataset:
    """Number the labels as if all of `privacy.dp.classes` occurred here. The errors name no label."""
    import numpy as np

    if not classes:
        if dataset.named:
            raise DataError(f"data set {dataset.name} names its classes, and may not tell which ones occur; list all of them in privacy.dp.classes")
        return dataset
    names, count = class_names("privacy.dp.classes", (word(str(name)) for name in classes))
    places = {name: place for place, name in enumerate(names or map(str, range(count)))}
    numbers = np.array([places.get(name, -1) for name in dataset.class_names or map(str, range(dataset.classes))], np.int64)
    train_y, test_y = numbers[dataset.train_y], numbers[dataset.test_y]
    if (train_y < 0).any() or (test_y < 0).any():
        raise DataError(f"data set {dataset.name} has a class that privacy.dp.classes does not list; `fog-agent check` on the node shows its classes")
    return replace(dataset, train_y=train_y, test_y=test_y, classes=count, class_names=names)
