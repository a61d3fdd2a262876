"""Convert the labels in files to class indices or regression targets.

Small non-negative integers are used as class indices directly, since a node may lack some classes. All other labels are
class names, which each node sorts and numbers by itself. Nodes compare their class names before they train.

A *label map* holds a class index for each token or pixel of a row. Such a `y` has an integer dtype and several axes.

`location` names the file or array in error messages.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from fog_common.grouping import grouped
from fog_learning.data.arrays import check_fits_float32, float32_problem
from fog_learning.data.base import AmbiguousDataError, DataError

if TYPE_CHECKING:
    from fog_learning.array_type import Array

CLASS_INDEX_LIMIT: Final = 10_000
"""Integer labels below this are class indices. Larger ones are treated as class names."""
IGNORED_LABEL: Final = -100
"""Marks a token or pixel whose label does not count, such as padding. It is torch's `ignore_index`."""
MAX_MAP_CLASSES: Final = 1 << 20
_INTEGER_PATTERN: Final = re.compile(r"-?[0-9]{1,100}")
_NUMBER_PATTERN: Final = re.compile(r"[+-]?(?:(?:\d+\.\d*|\.\d+)(?:[eE][+-]?\d+)?|\d+(?:[eE][+-]\d+)?)")
"""Matches a number as programs write it. `float` would also accept codes such as `1_12`, `2E5` and `inf`."""
_MAX_MERGES_SHOWN: Final = 4


@dataclass(frozen=True, slots=True)
class Labels:
    """The class of each row. `index` is an int64 array of shape (rows,) that points into `names`."""

    index: Array
    names: tuple[str, ...]


def normalise_label(text: str) -> str:
    """Return a whole number in its shortest form, so that 07 and 7.0 become 7. Any other label stays as written."""
    text = " ".join(text.split())
    if _INTEGER_PATTERN.fullmatch(text):
        return str(int(text))
    return as_whole_number(text) if _NUMBER_PATTERN.fullmatch(text) else text


def label_for_model(label: str, model_classes: Collection[str]) -> str:
    """Return a normalised label as a trained model names it. A model of an earlier release knows `1_12` as 112."""
    if label in model_classes:
        return label
    number = as_whole_number(label)
    return number if number in model_classes else label


def merged_labels_note(location: object, written_labels: Iterable[str]) -> list[str]:
    """Return a note about the labels that are written differently but are one class, or no note if there are none."""
    spellings = grouped((normalise_label(text), text) for text in sorted({text.strip() for text in written_labels}))
    merges = [" and ".join(repr(text[:20]) for text in texts[:3]) for texts in spellings.values() if len(texts) > 1]
    if not merges:
        return []
    more = f", and {len(merges) - _MAX_MERGES_SHOWN} more" if len(merges) > _MAX_MERGES_SHOWN else ""
    return [
        f"{location}: labels that differ only in spaces or in how a number is written are one class "
        f"({', '.join(merges[:_MAX_MERGES_SHOWN])}{more}); if they are different classes, put a letter into their names"
    ]


def as_whole_number(text: str) -> str:
    """Return a text that `float` reads as a whole number in its shortest form, and any other text as it is."""
    number = _parse_float(text)
    return str(int(number)) if number is not None and abs(number) < 1e15 and number.is_integer() else text


def _parse_float(text: str) -> float | None:
    try:
        return float(text)
    except ValueError:
        return None


def natural_sort_key(name: str) -> tuple[Any, ...]:
    """Return a sort key that orders digits by their value, so that t2 comes before t10."""
    pieces: list[Any] = re.split(r"([0-9]+)", name)  # they alternate between text and digits
    pieces[1::2] = [(len(digits.lstrip("0")), digits.lstrip("0")) for digits in pieces[1::2]]
    return tuple(pieces), name


def class_names(location: object, label_names: Iterable[str]) -> tuple[tuple[str, ...], int]:
    """Return the ordered class names and the number of classes. The names are empty if the labels are class indices.

    Raises:
        AmbiguousDataError: The labels are numbers but not all integers, so the job may have been meant as a regression.
    """
    names = set(label_names)
    if all(_INTEGER_PATTERN.fullmatch(name) for name in names):
        values = sorted(map(int, names))
        # Labels beyond the limit are indices too if they are exactly 0, 1, 2, … without a gap.
        if not values or (values[0] >= 0 and values[-1] < max(CLASS_INDEX_LIMIT, len(values))):
            return (), max(values, default=-1) + 1
        return tuple(map(str, values)), len(values)
    measurements = [name for name in sorted(names) if _is_measurement(name)]
    if measurements and all(_parse_float(name) is not None and "_" not in name for name in names):
        raise AmbiguousDataError(
            f"{location}: labels such as {measurements[0][:40]!r} are measurements, not classes; set `loss: "
            "mse` to learn numbers, or name classes by words",
            "the labels are measurements, not classes; set `loss: mse` to learn numbers, or name classes by words",
        )
    return tuple(sorted(names)), len(names)


def _is_measurement(name: str) -> bool:
    """Whether a normalised label is a number but not an integer."""
    is_number = _NUMBER_PATTERN.fullmatch(name) or name.lower().lstrip("+-") in ("inf", "infinity")
    return bool(is_number) and not _INTEGER_PATTERN.fullmatch(name)


def labels_from_array(location: object, y: Array, regression: bool, label_maps: bool = False) -> Labels | Array:
    """Read an array as regression targets or as class labels. Raise `DataError` if it is unsuitable."""
    return regression_targets(location, y) if regression else class_labels_from_array(location, y, label_maps)


def class_labels_from_array(location: object, y: Array, label_maps: bool = False) -> Labels | Array:
    """Read classes from integers or strings of shape (rows,), from one-hot rows, or from label maps if allowed."""
    import numpy as np

    if y.ndim == 2 and y.shape[1] == 1:
        y = y[:, 0]
    if y.ndim > 1 and y.dtype.kind in "biuf":
        if y.ndim == 2 and y.shape[1] and ((y != 0).sum(1) == 1).all() and (y.max(1, initial=0) == 1).all():
            return Labels(y.argmax(1).astype(np.int64), tuple(map(str, range(y.shape[1]))))
        if label_maps:
            return _label_maps(location, y)
        advice = "a class for each token or pixel needs a module of your own, and numbers need `loss: mse`"
        raise AmbiguousDataError(
            f"{location} has shape {y.shape}, but not one 1 and otherwise 0 in each row; {advice}",
            f"the labels are not one class per row; {advice}",
        )
    if y.ndim != 1 or y.dtype.kind not in "biufUS":
        raise DataError(
            f"{location} has dtype {str(y.dtype)[:40]} and shape {y.shape}; accepted: "
            "one whole number or word per row, or one-hot rows",
            "the labels are not one whole number or word per row",
        )
    values, index = np.unique(y.astype(np.uint8) if y.dtype.kind == "b" else y, return_inverse=True)
    try:
        label_names = tuple(
            normalise_label(value.decode() if isinstance(value, bytes) else str(value)) for value in values.tolist()
        )
        "".join(label_names).encode()  # raises for text that is not valid Unicode
    except (UnicodeError, ValueError) as error:
        raise DataError(f"{location} holds a word that is not text: {error}", "a label is not text") from None
    label_names = tuple("" if name in ("nan", "NaN") else name for name in label_names)  # a NaN, also as text
    if "" in label_names:
        raise DataError(
            f"{location}: the label of row {int(np.flatnonzero(index == label_names.index(''))[0])} is missing; "
            "complete or remove the row",
            "a label is missing; complete or remove the row",
        )
    return Labels(index.astype(np.int64), label_names)


def _label_maps(location: object, y: Array) -> Array:
    """Return the class numbers of tokens or pixels in the smallest signed dtype, with IGNORED_LABEL for -1 too."""
    import numpy as np

    y = y[:, 0] if y.ndim == 4 and y.shape[1] == 1 else y[..., 0] if y.ndim == 4 and y.shape[3] == 1 else y
    values = set(np.unique(y).tolist()) - {-1, IGNORED_LABEL}
    advice = f"write each token's or pixel's class number, or {IGNORED_LABEL} in a signed array if it does not count"
    if invalid := [value for value in values if not 0 <= value < MAX_MAP_CLASSES or value % 1]:
        reason = f"no class number; {advice}, or set `loss: mse` to learn numbers"
        raise AmbiguousDataError(f"{location} holds {min(invalid)}, which is {reason}", f"a label is {reason}")
    if not values:
        raise AmbiguousDataError(f"{location} has no label that counts; {advice}", f"no label counts; {advice}")
    if y.ndim > 2 and max(values) == 255 and 254 not in values:
        reason = f"255, which in a mask may mean the object or no label; {advice}"
        raise DataError(f"{location} holds {reason}", f"the labels hold {reason}")
    y = y.astype(np.min_scalar_type(-1 - int(max(values))), order="C")
    y[y < 0] = IGNORED_LABEL
    return y


def regression_targets(location: object, y: Array) -> Array:
    """Return the targets as float64 of shape (rows,) or (rows, outputs). Raise `DataError` if they are unsuitable."""
    import numpy as np

    if y.dtype.kind not in "biuf" or y.ndim not in (1, 2) or y.shape[1:] == (0,):
        raise DataError(
            f"{location} has dtype {str(y.dtype)[:40]} and shape {y.shape}; accepted with `loss: mse`: "
            "numbers, (rows,) or (rows, outputs)",
            "the labels are not numbers, which `loss: mse` learns",
        )
    with np.errstate(over="ignore", invalid="ignore"):  # a value that becomes infinite is found in the next line
        y = np.ascontiguousarray(y[:, 0] if y.shape[1:] == (1,) else y, dtype=np.float64)
    check_fits_float32(location, y)
    return y


def labels_as_targets(location: object, labels: Labels) -> Array:
    """Parse class names as float64 regression targets. Raise `DataError` if a name is not a number."""
    import numpy as np

    for name in labels.names:
        if reason := "not a number" if "_" in name else float32_problem(name):
            raise DataError(
                f"{location}: the class {name[:40]!r} is {reason}; `loss: mse` learns numbers",
                "a class is not a usable number; `loss: mse` learns numbers",
            )
    return np.array([float(name) for name in labels.names])[labels.index]


def encode_labels(location: object, parts: Sequence[Labels]) -> tuple[list[Array], int, tuple[str, ...]]:
    """Number the classes consistently across the parts of a data set, which are its training and its test rows.

    Returns:
        The int64 class indices of each part, the number of classes, and the class names (empty for plain indices).
    """
    import numpy as np

    names, classes = class_names(location, (name for part in parts for name in part.names))
    index_by_name = {name: index for index, name in enumerate(names)}
    class_indices = []
    for part in parts:
        lookup = np.array([index_by_name[name] if names else int(name) for name in part.names], dtype=np.int64)
        class_indices.append(lookup[part.index])
    return class_indices, classes, names
