"""Partition a training set among a job's slots.

This is for jobs in which all nodes have the same data set, and each trains on a part of it. The result depends only on
the labels, the number of slots, the settings and the seed, so every node computes the same one.
"""

from __future__ import annotations

from math import isfinite
from typing import TYPE_CHECKING

from fog_common.errors import ConfigError
from fog_learning.data.box_targets import are_boxes, rarest_classes
from fog_learning.data.random_streams import stream

if TYPE_CHECKING:
    import numpy as np

    from fog_learning.array_type import Array
    from fog_learning.job.sections import Partition


def check_partition(spec: Partition) -> None:
    """Raise `ConfigError` for settings that are invalid for any data set."""
    if not (isfinite(spec.alpha) and spec.alpha > 0):
        raise ConfigError(f"data.partition.alpha must be a number above 0, got {spec.alpha}")
    if spec.shards_per_node < 1:
        raise ConfigError(f"data.partition.shards_per_node must be at least 1, got {spec.shards_per_node}")


def partition(labels: Array, slots: int, spec: Partition, seed: int) -> list[Array]:
    """Assign every row to exactly one slot, giving each slot at least one row.

    `spec.kind` chooses the method:
    - `iid` shuffles the rows and divides them evenly.
    - `dirichlet` divides each class in shares drawn from Dir(alpha) (Hsu et al. 2019). An empty slot takes one row from
      the largest.
    - `shards` sorts by class, cuts `shards_per_node` shards per slot and deals them at random (McMahan et al. 2017).
    - `labels` gives each slot `labels_per_node` labels, using all labels about equally often. The rows of a label are
      divided evenly among its slots.

    Args:
        labels: The class of each row, or regression targets of shape (rows,) or (rows, outputs). Targets are sorted by
            their first output, and cannot be used with `dirichlet` or `labels`. A photo with boxes counts as its
            rarest class, and the photos without objects as one more class.
        spec: The job's `data.partition`.

    Returns:
        The sorted row indices of each slot.

    Raises:
        ConfigError: There are too few rows, or the settings do not suit the labels.
    """
    import numpy as np

    check_partition(spec)
    labels = np.asarray(labels)
    rows = len(labels)
    if are_boxes(labels):
        labels = rarest_classes(labels)
    if labels.dtype.kind == "f":
        if spec.kind in ("dirichlet", "labels"):
            raise ConfigError(
                f"data.partition.kind: {spec.kind} needs classes, but this job is a regression; use iid or shards"
            )
        labels = labels[:, 0] if labels.ndim > 1 else labels
    if slots < 1:
        raise ConfigError(f"data cannot be divided over {slots} nodes; at least 1")
    if slots > rows:
        raise ConfigError(
            f"{slots} nodes share {rows} training examples; each needs at least one: use fewer nodes or more data"
        )
    rng = stream("partition", spec.kind, seed)
    match spec.kind:
        case "iid":
            parts = np.array_split(rng.permutation(rows), slots)
        case "dirichlet":
            parts = _partition_dirichlet(labels, slots, spec.alpha, rng)
        case "labels":
            # `labels_per_node` may be unset by its type, but a validated job of this kind always has it.
            parts = _partition_by_labels(labels, slots, spec.labels_per_node or 1, rng)
        case "shards":
            shard_count = slots * spec.shards_per_node
            if shard_count > rows:
                raise ConfigError(
                    f"{slots} nodes x {spec.shards_per_node} shards = {shard_count} shards of {rows} "
                    "training examples; use fewer"
                )
            shuffled = rng.permutation(rows)
            shards = np.array_split(shuffled[np.argsort(labels[shuffled], kind="stable")], shard_count)
            shards_by_slot = rng.permutation(shard_count).reshape(slots, spec.shards_per_node)
            parts = [np.concatenate([shards[shard] for shard in slot_shards]) for slot_shards in shards_by_slot]
    return [np.sort(part) for part in parts]


def _partition_by_labels(labels: Array, slots: int, labels_per_slot: int, rng: np.random.RandomState) -> list[Array]:
    import numpy as np

    classes = np.unique(labels)
    min_labels = (len(classes) + slots - 1) // slots
    if not min_labels <= labels_per_slot <= len(classes):
        raise ConfigError(
            f"data.partition.labels_per_node: {slots} nodes share {len(classes)} labels; "
            f"expected {min_labels} to {len(classes)}, got {labels_per_slot}"
        )
    slots_by_label: list[list[int]] = [[] for _ in classes]
    for slot in range(slots):
        shuffled_labels = rng.permutation(len(classes)).tolist()
        least_used_first = sorted(shuffled_labels, key=lambda index: len(slots_by_label[index]))
        for index in least_used_first[:labels_per_slot]:
            slots_by_label[index].append(slot)
    chunks_by_slot: list[list[Array]] = [[] for _ in range(slots)]
    for label, label_slots in zip(classes, slots_by_label, strict=True):
        rows = rng.permutation(np.flatnonzero(labels == label))
        if len(rows) < len(label_slots):
            raise ConfigError(
                f"{len(label_slots)} nodes share the {len(rows)} training examples of label {label}; "
                "use fewer nodes or more data"
            )
        for slot, chunk in zip(label_slots, np.array_split(rows, len(label_slots)), strict=True):
            chunks_by_slot[slot].append(chunk)
    return [np.concatenate(slot_chunks) for slot_chunks in chunks_by_slot]


def _partition_dirichlet(labels: Array, slots: int, alpha: float, rng: np.random.RandomState) -> list[Array]:
    import numpy as np

    chunks_by_slot: list[list[Array]] = [[] for _ in range(slots)]
    for label in np.unique(labels):
        rows = rng.permutation(np.flatnonzero(labels == label))
        # A tiny alpha underflows to 0/0 = NaN. In that limit one slot gets the entire class. The slot is always drawn,
        # so that the random stream advances in the same way in both cases.
        fallback_slot = rng.randint(slots)
        with np.errstate(invalid="ignore", divide="ignore"):
            shares = rng.dirichlet(np.full(slots, alpha)) if slots > 1 else np.ones(1)
        if not np.isfinite(shares).all():
            shares = np.eye(slots)[fallback_slot]
        cuts = np.round(np.cumsum(shares)[:-1] * len(rows)).astype(np.int64)
        for slot_chunks, chunk in zip(chunks_by_slot, np.split(rows, cuts), strict=True):
            slot_chunks.append(chunk)
    parts = [np.concatenate(slot_chunks) for slot_chunks in chunks_by_slot]
    for slot in range(slots):
        if not len(parts[slot]):
            largest = max(range(slots), key=lambda other: len(parts[other]))
            parts[slot], parts[largest] = parts[largest][-1:], parts[largest][:-1]
    return parts
