"""Makes one class of labels that people have typed differently, such as `Worn`, `worn` and `WORN`."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fog_common.wire.text import format_list
from fog_learning.data.base import Dataset
from fog_learning.data.box_targets import label_classes, renumbered_labels
from fog_learning.data.merged_classes import spelling_key


def merge_spellings(dataset: Dataset) -> Dataset:
    """Give each class the spelling that most of its examples have, and say so in a note."""
    names = dataset.class_names
    keys = list(map(spelling_key, names))
    if len(set(keys)) == len(names):
        return dataset
    counts = sum(np.bincount(label_classes(y), minlength=len(names)) for y in (dataset.train_y, dataset.test_y))
    commonest = {keys[number]: names[number] for number in np.argsort(counts, kind="stable")}
    kept = tuple(name for name, key in zip(names, keys, strict=True) if name == commonest[key])
    numbers = np.array([kept.index(commonest[key]) for key in keys])
    train_y, test_y = (renumbered_labels(y, numbers) for y in (dataset.train_y, dataset.test_y))
    merges = [f"{name} as {kept[number]}" for name, number in zip(names, numbers, strict=True) if name not in kept]
    notes = (f"{dataset.origin}: labels are read alike ({format_list(merges, 4)})", *dataset.notes)
    return replace(dataset, train_y=train_y, test_y=test_y, classes=len(kept), class_names=kept, notes=notes)
