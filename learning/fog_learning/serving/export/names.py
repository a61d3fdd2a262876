"""The names of classes or features, as people write them into the metadata of an ONNX file."""

from __future__ import annotations

import ast
import json
import warnings
from collections import Counter
from collections.abc import Sequence
from typing import Any

from fog_common.wire.text import printable


def listed_names(text: str, shape: Sequence[int], axis: int, tensor: str) -> tuple[str, ...]:
    """The names along an axis of a tensor: a list, or a dict by number, in JSON or as Python prints it. ValueError says why they cannot be used."""
    value = _literal(text)
    if isinstance(value, dict):
        by_number = {str(key): name for key, name in value.items()}
        value = [by_number.get(str(number)) for number in range(len(value))]
    if not isinstance(value, list | tuple) or not all(isinstance(name, str | int | float) for name in value):
        raise ValueError(f"{printable(text, 60)!r} is not a list of names; write it with json.dumps(list(names))")
    names = tuple(map(str, value))
    if not -len(shape) <= axis < len(shape) or shape[axis] < 0:
        raise ValueError(f"{tensor} has shape {list(shape)}, without a fixed number of columns")
    if len(names) != shape[axis]:
        commas = "; separate the names with commas" if len(names) == 1 and "," not in text and " " in text else ""
        raise ValueError(f"its length is {len(names)}, but {tensor} has shape {list(shape)}{commas}")
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise ValueError(f"it has {printable(twice[0], 60)!r} more than once")
    return names


def _literal(text: str) -> Any:
    for read in (json.loads, ast.literal_eval):
        try:
            with warnings.catch_warnings(action="ignore"):  # of unknown escapes
                return read(text.strip())
        except (ValueError, SyntaxError, TypeError, RecursionError):
            continue
    return None
