"""Finds a data set by its name, and reads it with the reader of its format.

A name is looked up in the agent's `datasets:` (name: path), then in $FOGLEARN_DATA/NAME; `digits` and `diabetes` come with scikit-learn.
A place may hold idx files (MNIST and relatives), npz, CSV, or a folder of images per class; the file names decide.

Rows stay as stored. The scale of a model's inputs is a part of the model (`scaling`): constant for the sets in `known`, for all others
measured on the training rows of all nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from fog_common import disclosure
from fog_common.disclosure import Problem, problem_of
from fog_common.wire.data.inputs import Scale
from fog_learning.data import places
from fog_learning.data.array_files.idx import load_idx
from fog_learning.data.array_files.npz import load_npz
from fog_learning.data.array_files.sklearn_sets import load_diabetes, load_digits
from fog_learning.data.base import Columns, DataError, Dataset, NoData
from fog_learning.data.images.folders import IMAGE_SUFFIXES, images_in, load_folders
from fog_learning.data.known import known
from fog_learning.data.lazy import LazyRows
from fog_learning.data.series.windows import load_windows
from fog_learning.data.tables.dataset import load_csv
from fog_learning.data.tables.label_warnings import likely_mistakes
from fog_learning.data.train_test import no_labels, visible

_READERS = (load_idx, load_npz, load_csv, load_folders)
_BUILT_IN: Final[dict[str, Callable[[Columns], Dataset]]] = {"digits": load_digits, "diabetes": load_diabetes}


def _constants(dataset: Dataset) -> Scale | None:
    entry = known(dataset.name)
    if entry is None or entry.scale is None or dataset.train_x.dtype.name != "uint8" or dataset.input_shape != entry.input_shape:
        return None
    return Scale(*entry.scale)


def load_dataset(name: str, paths: Mapping[str, str], env: Mapping[str, str], columns: Columns = Columns()) -> Dataset:
    """The data set, as stored. paths: the agent's `datasets:`; env: for FOGLEARN_DATA. DataError names the places searched, or what is wrong there."""
    searched = places(name, paths, env)
    for place in searched:
        try:
            if place.exists():
                return _noted(_as_wanted(_read(name, place, columns), columns))
        except DataError as error:
            raise _naming(name, error) from None
        except OSError as error:
            raise DataError(
                f"data set {name}: {error.filename or place} cannot be read: {error.strerror or error}",
                f"data set {name} cannot be read: {error.strerror or type(error).__name__}",
            ) from None
    if name in _BUILT_IN and name not in paths:
        if columns.windows is not None:
            raise DataError(disclosure.public(f"data set {name} is no time series; name your table in data.name, or remove data.windows"))
        _refuse_image(name, columns)
        return _as_wanted(_BUILT_IN[name](columns), columns)
    where = (
        f"not found in {', '.join(map(str, searched))}"
        if searched
        else "not found: neither datasets: in the agent's configuration nor $FOGLEARN_DATA gives its location"
    )
    raise NoData(disclosure.public(f"data set {name} {where}; put its files there, or use a built-in one ({', '.join(_BUILT_IN)})"))


def _naming(name: str, error: DataError) -> DataError:
    """Put the data set's name before the error's public form, which names no file."""
    problem, title = problem_of(error), f"data set {name}"
    return type(error)(Problem(problem, problem.public if problem.public.startswith(title) else f"{title}: {problem.public}", problem.unsealed))


def _read(name: str, place: Path, columns: Columns) -> Dataset:
    folder = unpacked(place)
    if columns.windows is not None:
        _refuse_image(name, columns)
        return load_windows(name, folder, columns)
    for reader in _READERS:
        if (dataset := reader(name, folder, columns)) is not None:
            if reader is not load_folders:
                _refuse_image(name, columns)
            return replace(dataset, scale=_constants(dataset))
    found = "it is another kind of file" if place.is_file() else f"found: {', '.join(map(_with_first, visible(folder)[:8])) or 'nothing'}"
    images = ", ".join(suffix[1:] for suffix in IMAGE_SUFFIXES)
    raise DataError(
        f"data set {name}: {folder} holds no idx or npz file, no table and no folder of images per class, {images} ({found})",
        "it holds no idx or npz file, no table and no folder of images per class",
    )


def _refuse_image(name: str, columns: Columns) -> None:
    if columns.image != Columns().image:
        raise DataError(disclosure.public(f"data set {name} is no folder of image files; remove data.image from the job file"))


def _as_wanted(dataset: Dataset, columns: Columns) -> Dataset:
    """Without its labels if the job reads none: idx files, folders of images and the built-in sets always have some."""
    if columns.labelled:
        return dataset
    return replace(dataset, train_y=no_labels(len(dataset.train_y)), test_y=no_labels(len(dataset.test_y)), classes=1, class_names=())


def _with_first(entry: Path) -> str:
    """Name of an entry; of a folder with its first file, since that is what could not be read."""
    inside = visible(entry)[:1] if entry.is_dir() else []
    return "/".join((entry.name, *(file.name for file in inside)))


def unpacked(place: Path) -> Path:
    """The innermost folder, where an archive or a library put folders around the files: MNIST/raw, animals/animals/cat and dog."""
    while place.is_dir() and len(entries := visible(place)) == 1 and entries[0].is_dir() and visible(entries[0]) and not images_in(entries[0]):
        place = entries[0]
    return place


def _noted(dataset: Dataset) -> Dataset:
    """With sentences about doubtful labels, which come first since a job reports only a few, and about columns from which nothing can be learned."""
    dataset = replace(dataset, notes=(*found, *dataset.notes)) if (found := likely_mistakes(dataset)) else dataset
    x = dataset.train_x
    if isinstance(x, LazyRows) or x.ndim != 2 or len(x) < 2 or not (constant := (x.min(0) == x.max(0)).nonzero()[0].tolist()):
        return dataset
    names = ", ".join(dataset.features[at] if dataset.features else str(at) for at in constant[:5])
    more = f" and {len(constant) - 5} more" if len(constant) > 5 else ""
    note = f"{dataset.origin}: the same value in all {len(x)} training rows of column {names}{more}"
    return replace(dataset, notes=(*dataset.notes, note))
