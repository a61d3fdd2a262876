"""Load a node's own data set under differential privacy, where no row may influence what happens to another.

The `load_` functions wrap `read`, a function with the signature of `load_dataset`. Each error has a message that
reveals nothing about the rows, and so may leave the node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from blake3 import blake3

from fog_common.disclosure import public
from fog_learning.data.base import DataError, Dataset, LoadOptions
from fog_learning.data.labels import class_names, normalise_label
from fog_learning.data.lazy import iter_row_blocks


def load_without_holdout(
    read: Callable[..., Dataset], name: str, paths: Mapping[str, str], env: Mapping[str, str], columns: LoadOptions
) -> Dataset:
    """Read a data set without holding out test rows. A stratified split would let one row move others.

    `paths` and `env` say where the node keeps its data sets, and `columns` says how to read the files.
    """
    return read(name, paths, env, replace(columns, hold_out_test=False))


def load_in_hash_order(seed: int, read: Callable[..., Dataset], *arguments: Any) -> Dataset:
    """Read a data set with its training rows in the order of their hashes, so that the first ones can be held out.

    A row's hash depends on no other row and not on its place in the files, which are often sorted by class. Replacing a
    row therefore replaces at most one of the held-out rows and one of the others. The hash of a duplicate includes its
    copy number. Otherwise identical rows would have one hash, and be held out all together or not at all.
    """
    dataset = read(*arguments)
    rows = (row for block in iter_row_blocks(dataset.train_x) for row in block.astype(np.float32))
    duplicate_counts: Counter[bytes] = Counter()
    hashes = []
    for row, label in zip(rows, dataset.train_y.tolist(), strict=True):
        name = dataset.class_names[label] if dataset.class_names else label
        row_digest = blake3(f"{seed}/{name}/".encode() + row.tobytes()).digest()
        duplicate_counts[row_digest] += 1
        hashes.append(blake3(row_digest + duplicate_counts[row_digest].to_bytes(8, "big")).digest())
    return dataset.select_training_rows(np.array(sorted(range(len(hashes)), key=hashes.__getitem__)))


def with_declared_classes(dataset: Dataset, classes: Sequence[str | int]) -> Dataset:
    """Number the labels by the job's list `privacy.dp.classes`, so as not to reveal which classes this node has."""
    if not classes:
        if dataset.class_names:
            raise DataError(
                public(
                    f"data set {dataset.name} names its classes, and may not tell which ones occur; "
                    "list all of them in privacy.dp.classes"
                )
            )
        return dataset
    # `names` is empty if the listed classes are already class indices.
    names, class_count = class_names("privacy.dp.classes", (normalise_label(str(name)) for name in classes))
    index_by_name = {name: index for index, name in enumerate(names or map(str, range(class_count)))}
    local_names = dataset.class_names or map(str, range(dataset.classes))
    new_labels = np.array([index_by_name.get(name, -1) for name in local_names], np.int64)
    train_y, test_y = new_labels[dataset.train_y], new_labels[dataset.test_y]
    unlisted = np.concatenate([dataset.train_y[train_y < 0], dataset.test_y[test_y < 0]])
    if len(unlisted):
        name = dataset.class_names[unlisted[0]] if dataset.class_names else str(unlisted[0])
        raise DataError(
            f"data set {dataset.name} has the class {name[:40]!r}, which privacy.dp.classes does not list",
            f"data set {dataset.name} has a class that privacy.dp.classes does not list",
        )
    return replace(dataset, train_y=train_y, test_y=test_y, classes=class_count, class_names=names)
