"""Ids of rows, by which nodes know the same example: whole numbers, as they are or made of texts, the same on every node."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from blake3 import blake3

from fog_common.disclosure import Problem
from fog_learning.data.base import DataError

Array = np.ndarray[Any, Any]

ID: Final = "id"
"""Column or array that holds the ids unless the job names another."""
_WHOLE: Final = re.compile(r"([+-]?[0-9]{1,19})(\.0*)?")


def found_ids(where: object, values: Sequence[str] | Array, named: bool) -> tuple[Array | None, str | None]:
    """(ids, None), or (None, why the values are none). named: the job says that they are: DataError where they are none."""
    try:
        return ids_of(where, values), None
    except DataError as error:
        if named:
            raise
        return None, str(error)


def ids_of(where: object, values: Sequence[str] | Array) -> Array:
    """int64 (rows,): whole numbers that fit are ids as they are, any other text becomes 63 bits of its BLAKE3 hash. DataError for a missing id,
    and for one that stands twice. values: a text or a value of an array for each row."""
    texts = id_texts(where, values)
    if "" in texts:
        raise DataError(
            f"{where}: the id of row {texts.index('')} is missing; complete or remove the row",
            "the id of a row is missing; complete or remove the row",
        )
    ids = np.fromiter(map(_number, texts), np.int64, len(texts))
    order = np.argsort(ids, kind="stable")
    again = np.flatnonzero(ids[order][1:] == ids[order][:-1])
    if len(again):
        one, other = (texts[row][:40] for row in order[again[0] : again[0] + 2])
        raise DataError(
            Problem(
                f"{where}: id {one} appears twice{'' if one == other else f', once as {other}'}; each row needs a unique id",
                "an id appears twice; each row needs a unique id",
            ),
        )
    return ids


def id_texts(where: object, values: Sequence[str] | Array) -> list[str]:
    """Ids as texts. DataError for an array of anything else than a whole number or a text per row."""
    if isinstance(values, np.ndarray):
        values = values[:, 0] if values.shape[1:] == (1,) else values
        if values.ndim != 1 or values.dtype.kind not in "iufUS":
            raise DataError(
                f"{where} has dtype {str(values.dtype)[:40]} and shape {values.shape}; ids are one whole number or text per row",
                "the ids are not one whole number or text per row",
            )
        values = [value.decode(errors="replace") if isinstance(value, bytes) else str(value) for value in values.tolist()]
    return [text.strip() for text in values]


def _number(text: str) -> int:
    if (whole := _WHOLE.fullmatch(text)) and -(2**63) <= int(whole[1]) < 2**63:
        return int(whole[1])
    return int.from_bytes(blake3(text.encode(errors="surrogateescape")).digest()[:8], "big") >> 1


def mixed(ids: Array) -> Array:
    """uint64 (rows,): each id as a number that looks drawn at random, by the id alone (the mixer of SplitMix64, Steele et al. 2014)."""
    value: Array = ids.astype(np.uint64)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        value = (value ^ (value >> np.uint64(shift))) * np.uint64(factor)
    return value ^ (value >> np.uint64(31))
