"""Warn about labels that are probably mistakes, although they may be intended.

The warnings are shown to the user when a node loads a data set for classification.
"""

from __future__ import annotations

import re
import unicodedata

import numpy as np

from fog_learning.data.base import Dataset
from fog_learning.data.box_targets import label_classes
from fog_learning.data.tables.column_roles import format_column_names


def likely_label_mistakes(dataset: Dataset) -> tuple[str, ...]:
    """Return notes about classes that are spelled nearly alike, and about classes that only the test part has."""
    if dataset.train_y.dtype.kind == "f":
        return ()
    names = dataset.class_names
    location = dataset.origin
    train_classes, test_classes = (
        {names[index] if names else str(index) for index in np.unique(label_classes(y)).tolist()}
        for y in (dataset.train_y, dataset.test_y)
    )
    spellings: dict[str, list[str]] = {}
    for name in sorted(train_classes | test_classes):
        spellings.setdefault(_simplify_spelling(name), []).append(name)
    notes = []
    if pairs := [" and ".join(variants) for variants in spellings.values() if len(variants) > 1]:
        notes.append(
            f"{location}: labels that differ only in case, accents or punctuation are separate classes "
            f"({format_column_names(pairs, 4)}); if they mean the same, spell them alike"
        )
    if untrained := sorted(test_classes - train_classes):
        notes.append(
            f"{location}: only the test part has the classes {format_column_names(untrained)}, "
            "which are never trained; check their spelling"
        )
    return tuple(notes)


def _simplify_spelling(name: str) -> str:
    """Strip case, accents and punctuation from a label. What belongs to a number or a code is kept: -1, 1.5, 1_12."""
    unaccented = "".join(
        character
        for character in unicodedata.normalize("NFKD", name.casefold())
        if not unicodedata.combining(character)
    )
    unaccented = re.sub(r"(?<=\d)[\s_-]+(?=\d)", "/", unaccented)
    return re.sub(r"""[\s_*'"]|(?<=\w)-(?=\w)|[.,;:!](?!\d)""", "", unaccented)
