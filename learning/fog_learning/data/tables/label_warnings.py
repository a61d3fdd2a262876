"""What is probably a slip in the labels of a data set, though it may be meant."""

from __future__ import annotations

import re
import unicodedata

import numpy as np

from fog_learning.data.base import Dataset
from fog_learning.data.tables.column_roles import listed


def likely_mistakes(dataset: Dataset) -> tuple[str, ...]:
    """Sentences about classes that are probably slips: those that are spelled nearly alike, and those that only the test part has."""
    if dataset.train_y.dtype.kind == "f":
        return ()
    names, where = dataset.class_names, dataset.origin
    trained, tested = ({names[at] if names else str(at) for at in np.unique(y).tolist()} for y in (dataset.train_y, dataset.test_y))
    spellings: dict[str, list[str]] = {}
    for name in sorted(trained | tested):
        spellings.setdefault(_bare(name), []).append(name)
    notes = []
    if pairs := [" and ".join(names) for names in spellings.values() if len(names) > 1]:
        notes.append(
            f"{where}: labels that differ only in case, accents or punctuation are separate classes ({listed(pairs, 4)}); if they mean the same, spell them alike"
        )
    if untrained := sorted(tested - trained):
        notes.append(f"{where}: only the test part has the classes {listed(untrained)}, which are never trained; check their spelling")
    return tuple(notes)


def _bare(name: str) -> str:
    """A label without what a slip or an export changes. Signs and decimal points stay, as in -1 and 1.5."""
    letters = "".join(sign for sign in unicodedata.normalize("NFKD", name.casefold()) if not unicodedata.combining(sign))
    return re.sub(r"""[\s_*'"]|(?<=\w)-(?=\w)|[.,;:!](?!\d)""", "", letters)
