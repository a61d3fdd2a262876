"""Decides which examples enter the sums that a node sends without a mask, and words the warnings about it.

The sum over a class with one example is that example's features. With fewer examples than features, the products of
the features show the space that the examples span.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np

from fog_common.disclosure import public
from fog_learning.job.sums import MIN_EXAMPLES

Array = np.ndarray[Any, Any]
MASK_HINT: Final = "set `privacy: {secure_aggregation: true}`"
MAX_NAMED_CLASSES: Final = 5


def rows_in_large_classes(y: Array, min_examples: int) -> Array:
    """Return the numbers of the rows whose class has at least `min_examples`. A regression counts as one class."""
    classes = _classes(y)
    return np.flatnonzero(np.bincount(classes)[classes] >= min_examples)


def exposure_warnings(parts: Sequence[Array], feature_count: int, class_names: Sequence[str] | None) -> Iterator[str]:
    """Yield the warnings of a node that sends its sums without a mask.

    Args:
        parts: The targets of the node's own examples, and of those that it has captured.
        class_names: It is None if the job has no classes, and empty if they are only numbered.
    """
    small_classes = sorted(
        {number for y in parts for number, count in enumerate(np.bincount(_classes(y))) if 0 < count < MIN_EXAMPLES}
    )
    if small_classes:
        effect = "" if class_names is None else "; the model never answers a class that all nodes leave out"
        yield public(
            f"{_what_is_left_out(small_classes, class_names)} fewer than {MIN_EXAMPLES} training examples here, "
            f"which their sum would reveal{effect}; add examples, or {MASK_HINT}"
        )
    used_count = sum(len(rows_in_large_classes(y, MIN_EXAMPLES)) for y in parts)
    if 0 < used_count < feature_count:
        yield public(
            f"this node has few examples (under {feature_count}), so what it sends for training reveals much about them "
            "to the node that combines the results; if they are confidential, train on 3 nodes or more with "
            "--set privacy.secure_aggregation=true"
        )


def _what_is_left_out(classes: Sequence[int], class_names: Sequence[str] | None) -> str:
    """Return the beginning of the warning, up to the number of examples."""
    if class_names is None:
        return "this node's examples are left out, because there are"
    names = [class_names[number] if number < len(class_names) else str(number) for number in classes]
    if len(names) == 1:
        return f"class {names[0]} is left out, because it has"
    others = " and others" if len(names) > MAX_NAMED_CLASSES else ""
    return f"the classes {', '.join(names[:MAX_NAMED_CLASSES])}{others} are left out, because each has"


def _classes(y: Array) -> Array:
    return np.zeros(len(y), np.int64) if y.dtype.kind == "f" else y
