"""Provide the unlabelled rows that all nodes of a job have in common (`data.public`), as for distillation.

They are either set aside from the job's data set or read from separate files. `paths` and `env` say where the node
keeps its data sets, and `stream` returns a random generator that is the same on every node.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data import dataset_search_paths
from fog_learning.data.array_files.idx import load_idx
from fog_learning.data.base import DataError, Dataset, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.random_streams import stream
from fog_learning.data.requests.prediction_inputs import load_prediction_inputs
from fog_learning.data.train_test import list_visible


def set_aside_public_rows(dataset: Dataset, rows: int, train_limit: int | None, seed: int) -> Dataset:
    """Move `rows` training rows to `public_x`, and keep at most `train_limit` of the others.

    `Dataset.limit_rows` takes the training rows from the start of a seeded shuffle, and the public rows come from the
    end of the same shuffle. A job without public rows but with the same limit therefore trains on the same rows.

    Raises:
        DataError: No training rows would be left.
    """
    count = len(dataset.train_y)
    if rows >= count:
        raise DataError(
            f"data.public.rows: data set {dataset.name} has {count} training examples, "
            f"so {rows} leave none for the nodes; lower it"
        )
    public = dataset.train_x[stream("train_limit", seed).permutation(count)[-rows:]]
    kept_count = min(train_limit or count, count - rows)
    return replace(dataset.limit_rows(kept_count, None, seed), public_x=public)


def with_public_dataset(
    dataset: Dataset, name: str, rows: int, paths: Mapping[str, str], env: Mapping[str, str], seed: int
) -> Dataset:
    """Return the data set with `rows` random rows of the data set `name` as `public_x`.

    Raises:
        DataError: That data set is missing, too small or of another shape.
    """
    try:
        public = _read_public_rows(dataset, name, paths, env)
    except DataError as error:
        raise DataError(f"data.public.name: {error}") from None
    if public.shape[1:] != dataset.input_shape:
        raise DataError(
            f"data.public.name: the rows of {name} have shape {public.shape[1:]}, "
            f"those of {dataset.name} {dataset.input_shape}"
        )
    if len(public) < rows:
        raise DataError(f"data.public.rows: data set {name} has {len(public)} rows on this node, not {rows}; lower it")
    return replace(dataset, public_x=public[stream("public", seed).permutation(len(public))[:rows]])


def public_digest(rows: Array) -> str:
    """Hash the values and their order, but not their dtype, so that nodes can check that their public rows agree."""
    digest = hashlib.sha256()
    for first in range(0, len(rows), 256):
        digest.update(np.asarray(rows[first : first + 256], "<f8").tobytes())
    return digest.hexdigest()[:16]


def _read_public_rows(dataset: Dataset, name: str, paths: Mapping[str, str], env: Mapping[str, str]) -> Array:
    """Read the public rows, which need no labels. IDX files (MNIST's format) and built-in sets give training rows."""
    try:
        path = next((path for path in dataset_search_paths(name, paths, env) if path.exists()), None)
        if path is None:
            return load_dataset(name, paths, env).train_x
        if (idx := load_idx(name, path, LoadOptions())) is not None:
            return idx.train_x
        if path.is_dir() and len(entries := list_visible(path)) == 1:
            path = entries[0]
    except OSError as error:
        raise DataError(f"{error.filename or name} cannot be read: {error.strerror or error}") from None
    options = LoadOptions(features=dataset.features, image_input=dataset.image)
    return load_prediction_inputs(path, options, dataset.input_shape).x
