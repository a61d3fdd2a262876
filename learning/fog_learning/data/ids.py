"""Row ids, by which nodes recognise the same example. An id is an int64 that every node derives in the same way.

Ids matter when several nodes hold different features of the same examples. `location` names the file or array in error
messages.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import numpy as np
from blake3 import blake3

from fog_common.disclosure import Problem
from fog_learning.array_type import Array
from fog_learning.data.base import DataError

DEFAULT_ID_COLUMN: Final = "id"
"""Column or array that holds the ids unless the job names another."""
_INTEGER_PATTERN: Final = re.compile(r"([+-]?[0-9]{1,19})(\.0*)?")
"""Also matches "7.0", so that an id is the same on a node that stores it as a float."""


def try_parse_ids(location: object, values: Sequence[str] | Array, required: bool) -> tuple[Array | None, str | None]:
    """Return `(ids, None)`, or `(None, reason)` if the values are not valid ids.

    If the job has named this column as its ids (`required`), raise `DataError` instead of returning a reason.
    """
    try:
        return parse_ids(location, values), None
    except DataError as error:
        if required:
            raise
        return None, str(error)


def parse_ids(location: object, values: Sequence[str] | Array) -> Array:
    """Convert one value per row to int64 ids.

    An integer that fits is kept. Any other text is replaced by 63 bits of its BLAKE3 hash, a non-negative int64.

    Raises:
        DataError: An id is missing or appears twice.
    """
    texts = id_texts(location, values)
    if "" in texts:
        raise DataError(
            f"{location}: the id of row {texts.index('')} is missing; complete or remove the row",
            "the id of a row is missing; complete or remove the row",
        )
    ids = np.fromiter(map(_id_from_text, texts), np.int64, len(texts))
    order = np.argsort(ids, kind="stable")
    duplicates = np.flatnonzero(ids[order][1:] == ids[order][:-1])
    if len(duplicates):
        one, other = (texts[row][:40] for row in order[duplicates[0] : duplicates[0] + 2])
        raise DataError(
            # A `Problem` holds both messages. It keeps the quoted ids out of every form that may leave the node.
            Problem(
                f"{location}: id {one} appears twice{'' if one == other else f', once as {other}'}; "
                "each row needs a unique id",
                "an id appears twice; each row needs a unique id",
            ),
        )
    return ids


def id_texts(location: object, values: Sequence[str] | Array) -> list[str]:
    """Return the ids as stripped strings. Raise `DataError` unless there is one number or string per row."""
    if isinstance(values, np.ndarray):
        values = values[:, 0] if values.shape[1:] == (1,) else values
        if values.ndim != 1 or values.dtype.kind not in "iufUS":
            raise DataError(
                f"{location} has dtype {str(values.dtype)[:40]} and shape {values.shape}; "
                "ids are one whole number or text per row",
                "the ids are not one whole number or text per row",
            )
        values = [
            value.decode(errors="replace") if isinstance(value, bytes) else str(value) for value in values.tolist()
        ]
    return [text.strip() for text in values]


def _id_from_text(text: str) -> int:
    if (integer_match := _INTEGER_PATTERN.fullmatch(text)) and -(2**63) <= int(integer_match[1]) < 2**63:
        return int(integer_match[1])
    return int.from_bytes(blake3(text.encode(errors="surrogateescape")).digest()[:8], "big") >> 1


def splitmix64(ids: Array) -> Array:
    """Hash each id to a pseudo-random uint64 with the mixer of SplitMix64 (Steele et al. 2014)."""
    value: Array = ids.astype(np.uint64)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        value = (value ^ (value >> np.uint64(shift))) * np.uint64(factor)
    return value ^ (value >> np.uint64(31))
