"""The `y` of a data set with boxes: an array of objects, with a float32 array (objects, 5) for each photo.

The coordinator imports this module, so it loads numpy only inside functions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fog_learning.array_type import Array


def box_targets(boxes_by_photo: Sequence[Array]) -> Array:
    import numpy as np

    y = np.empty(len(boxes_by_photo), object)
    for row, boxes in enumerate(boxes_by_photo):
        y[row] = np.asarray(boxes, np.float32).reshape(-1, 5)
    return y


def are_boxes(y: Array) -> bool:
    return y.dtype.kind == "O"


def label_map_shape(y: Array) -> tuple[int, ...]:
    """Return the shape of one row's labels if each token or pixel has one, and otherwise ()."""
    return tuple(y.shape[1:]) if y.dtype.kind == "i" else ()


def label_classes(y: Array) -> Array:
    """Return the class of every box, or of every token or pixel that counts. Other labels are returned as they are."""
    import numpy as np

    if not are_boxes(y):
        return y[y >= 0] if label_map_shape(y) else y
    return np.concatenate([np.empty(0), *(boxes[:, 4] for boxes in y)]).astype(np.int64)


def count_by_class(y: Array, class_count: int = 0) -> Array:
    """Count the `label_classes`, without the int64 copy of them that `bincount` would make."""
    import numpy as np

    labels = label_classes(y)
    counts = np.zeros(max(class_count, int(labels.max(initial=-1)) + 1), np.int64)
    np.add.at(counts, labels, 1)
    return counts


def photos_by_class(y: Array, class_count: int = 0) -> Array:
    """Count the photos that show each class."""
    import numpy as np

    classes = [int(label) for boxes in y for label in set(boxes[:, 4].tolist())]
    return np.bincount(np.array(classes, np.int64), minlength=class_count)


def rarest_classes(y: Array) -> Array:
    """Return for each photo the one of its classes that the fewest photos show, or -1 if it has no objects."""
    import numpy as np

    counts = photos_by_class(y).tolist()
    rarest = [min(map(int, boxes[:, 4].tolist()), key=lambda label: (counts[label], label), default=-1) for boxes in y]
    return np.array(rarest, np.int64)


def renumbered_labels(y: Array, new_numbers: Array) -> Array:
    """Return a copy of class labels or of boxes in which class i has become `new_numbers[i]`."""
    import numpy as np

    if not are_boxes(y):
        return np.asarray(new_numbers[y])
    return box_targets([np.column_stack([boxes[:, :4], new_numbers[boxes[:, 4].astype(np.int64)]]) for boxes in y])
