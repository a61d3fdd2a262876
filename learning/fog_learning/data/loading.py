"""Find a data set by its name, and read it with the loader for its format.

A name is looked up in the `datasets:` mapping of the agent, then in $FOGLEARN_DATA/NAME. `digits` and `diabetes` come
with scikit-learn. A path may hold idx files (MNIST and its relatives), npz files, tables, or one folder of images or
WAV files per class. The file names decide which loader is used. A detector's job reads photos with boxes instead.

Rows are returned unscaled, because the normalisation is part of the model (see the module `scaling`). It is fixed for
well-known data sets such as MNIST, and is measured on the training rows of all nodes for the others.

It also makes one class of labels that people have typed differently, such as `Worn`, `worn` and `WORN`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from fog_common import disclosure
from fog_common.disclosure import Problem, problem_of, wrap_problem
from fog_common.ids import is_id
from fog_common.wire.data.inputs import Scale
from fog_common.wire.text import format_list
from fog_learning.data import dataset_search_paths
from fog_learning.data.array_files.idx import load_idx
from fog_learning.data.array_files.npz import load_npz
from fog_learning.data.array_files.sklearn_sets import load_diabetes, load_digits
from fog_learning.data.base import DataError, Dataset, LoadOptions, NoData
from fog_learning.data.box_targets import label_classes, renumbered_labels
from fog_learning.data.boxes.dataset import load_box_photos
from fog_learning.data.boxes.foreign_labels import BOX_FORMATS, foreign_labels_in
from fog_learning.data.boxes.formats import DETECTOR_HINT, holds_box_labels
from fog_learning.data.class_folders import FileKind, no_class_folders_error
from fog_learning.data.images.folders import IMAGES, load_image_folders
from fog_learning.data.known import find_known_dataset
from fog_learning.data.lazy import LazyRows
from fog_learning.data.merged_classes import spelling_key
from fog_learning.data.series.windows import load_windows
from fog_learning.data.sounds.folders import (
    RECORDINGS,
    holds_mostly_recordings,
    holds_recordings,
    is_sound_shape,
    load_sound_folders,
)
from fog_learning.data.tables.dataset import load_table_dataset
from fog_learning.data.tables.reader.files import TABLE_SUFFIXES_HINT
from fog_learning.data.train_test import list_visible, placeholder_labels


def merge_spellings(dataset: Dataset) -> Dataset:
    """Give each class the spelling that most of its examples have, and say so in a note."""
    names = dataset.class_names
    keys = list(map(spelling_key, names))
    if len(set(keys)) == len(names):
        return dataset
    counts = sum(np.bincount(label_classes(y), minlength=len(names)) for y in (dataset.train_y, dataset.test_y))
    commonest = {keys[number]: names[number] for number in np.argsort(counts, kind="stable")}
    kept = tuple(name for name, key in zip(names, keys, strict=True) if name == commonest[key])
    numbers = np.array([kept.index(commonest[key]) for key in keys])
    train_y, test_y = (renumbered_labels(y, numbers) for y in (dataset.train_y, dataset.test_y))
    merges = [f"{name} as {kept[number]}" for name, number in zip(names, numbers, strict=True) if name not in kept]
    notes = (f"{dataset.origin}: labels are read alike ({format_list(merges, 4)})", *dataset.notes)
    return replace(dataset, train_y=train_y, test_y=test_y, classes=len(kept), class_names=kept, notes=notes)


_Reader = Callable[[str, Path, LoadOptions], Dataset | None]
_READERS: Final[tuple[_Reader, ...]] = (load_idx, load_npz, load_table_dataset, load_image_folders)
_BUILT_IN_LOADERS: Final[dict[str, Callable[[LoadOptions], Dataset]]] = {
    "digits": load_digits,
    "diabetes": load_diabetes,
}


def _known_scale(dataset: Dataset) -> Scale | None:
    """Return the fixed normalisation of a well-known data set, provided that its files have the standard form."""
    entry = find_known_dataset(dataset.name)
    if entry is None or entry.scale is None:
        return None
    has_standard_form = dataset.train_x.dtype.name == "uint8" and dataset.input_shape == entry.input_shape
    return Scale(*entry.scale) if has_standard_form else None


def load_dataset(
    name: str, paths: Mapping[str, str], env: Mapping[str, str], options: LoadOptions = LoadOptions()
) -> Dataset:
    """Load a data set, without scaling it.

    Args:
        paths: The agent's `datasets:` mapping from names to paths.
        env: The environment, from which FOGLEARN_DATA is read.

    Raises:
        NoData: The data set was not found. The message lists the paths that were searched.
        DataError: Its files cannot be used.
    """
    search_paths = dataset_search_paths(name, paths, env)
    for path in search_paths:
        try:
            if path.exists():
                dataset = _drop_unused_labels(_read_with_box_hint(name, path, options), options)
                # Under differential privacy, one row must not decide what the others are called.
                return _add_quality_notes(dataset if options.private else merge_spellings(dataset))
        except DataError as error:
            raise _with_dataset_name(name, error) from None
        except OSError as error:
            raise DataError(
                f"data set {name}: {error.filename or path} cannot be read: {error.strerror or error}",
                f"data set {name} cannot be read: {error.strerror or type(error).__name__}",
            ) from None
    if name in _BUILT_IN_LOADERS and name not in paths:
        if options.boxes:
            raise DataError(disclosure.public(f"data set {name} has no boxes; name your labelled photos in data.name"))
        if options.windows is not None:
            raise DataError(
                disclosure.public(
                    f"data set {name} is no time series; name your table in data.name, or remove data.windows"
                )
            )
        _refuse_image_section(name, options)
        return _drop_unused_labels(_BUILT_IN_LOADERS[name](options), options)
    not_found_text = (
        f"not found in {', '.join(map(str, search_paths))}"
        if search_paths
        else "not found: neither datasets: in the agent's configuration nor $FOGLEARN_DATA gives its location"
    )
    other_names = _dataset_names(paths, env) - {name}
    others_text = f"one of this machine's ({format_list(sorted(other_names), 8)}) or " if other_names else ""
    raise NoData(
        disclosure.public(
            f"data set {name} {not_found_text}; "
            f"put its files there, or use {others_text}a built-in one ({', '.join(_BUILT_IN_LOADERS)})"
        )
    )


def _dataset_names(paths: Mapping[str, str], env: Mapping[str, str]) -> set[str]:
    """Return the names that this node announces: those of its configuration, and the folders in $FOGLEARN_DATA."""
    names = set(paths)
    if root := env.get("FOGLEARN_DATA"):
        with suppress(OSError):
            names |= {entry.name for entry in Path(root).expanduser().iterdir() if entry.is_dir()}
    return set(filter(is_id, names))


def _with_dataset_name(name: str, error: DataError) -> DataError:
    """Prefix the error's public message, which names no file, with the name of the data set.

    The full message is unchanged, and so is `unsealed`, the form that a job which is not private may send unencrypted.
    """
    problem = problem_of(error)
    title = f"data set {name}"
    return type(error)(
        Problem(
            problem,
            problem.public if problem.public.startswith(title) else f"{title}: {problem.public}",
            problem.unsealed,
        )
    )


def _read_with_box_hint(name: str, path: Path, options: LoadOptions) -> Dataset:
    """Read the files as the job asks. Refuse a job that would pass over labels, and name the model that reads boxes."""
    if options.boxes:
        return load_box_photos(name, path, options)
    means_table = options.label or options.features or options.windows
    if not means_table and (labels := foreign_labels_in(path)):
        if labels.format in BOX_FORMATS and holds_box_labels(path):
            hint = f"{DETECTOR_HINT}. To train another model, move the {labels.format} files elsewhere"
            raise DataError(disclosure.public(f"data set {name}: {hint}"))
        raise labels.error
    try:
        return _read_dataset(name, path, options)
    except DataError as error:
        if not holds_box_labels(path):
            raise
        raise type(error)(
            wrap_problem(f"data set {name}: {DETECTOR_HINT}. Without boxes: ", problem_of(error))
        ) from None


def _read_dataset(name: str, path: Path, options: LoadOptions) -> Dataset:
    folder = innermost_folder(path)
    if options.windows is not None:  # the examples are sliding windows over a time series
        _refuse_image_section(name, options)
        return load_windows(name, folder, options)
    if holds_recordings(path):
        return _read_beside_recordings(name, path, options)
    if (dataset := _read_first_format(_READERS, name, folder, options)) is not None:
        return dataset
    if folder.is_dir() and IMAGES.files_in(folder):
        raise no_class_folders_error(folder, IMAGES)
    contents_text = (
        "it is another kind of file"
        if path.is_file()
        else f"found: {', '.join(map(_name_with_first_file, list_visible(folder)[:8])) or 'nothing'}"
    )
    raise DataError(
        f"data set {name}: {folder} holds no idx or npz file, no table and no folder of images per class, "
        f"{IMAGES.readable_formats}, or of WAV files ({contents_text}); {TABLE_SUFFIXES_HINT}",
        f"it holds no idx or npz file, no table and no folder of images per class or of WAV files; "
        f"{TABLE_SUFFIXES_HINT}",
    )


def _read_first_format(readers: Iterable[_Reader], name: str, folder: Path, options: LoadOptions) -> Dataset | None:
    for loader in readers:
        if (dataset := loader(name, folder, options)) is not None:
            if loader is not load_image_folders:
                _refuse_image_section(name, options)
            return replace(dataset, scale=_known_scale(dataset))
    return None


def _read_beside_recordings(name: str, path: Path, options: LoadOptions) -> Dataset:
    """Read a path that holds recordings. Its other files come first if they form a data set that suits the job."""
    names_columns = bool(options.label or options.features or options.ignore or options.id)
    takes_sound = is_sound_shape(options.input_shape) and not names_columns
    readers = (load_idx, load_npz) if takes_sound else _READERS  # no table and no image has the shape of a sound
    try:
        dataset = _read_first_format(readers, name, innermost_folder(path), options)
    except DataError:
        if names_columns or not holds_mostly_recordings(path):
            raise
        dataset = None
    if dataset is not None:
        note = f"{path}: its recordings are not read; to train on them, move the other data files out of the folder"
        return replace(dataset, notes=(*dataset.notes, note))
    _refuse_image_section(name, options)
    return load_sound_folders(name, innermost_folder(path, RECORDINGS), options)


def _refuse_image_section(name: str, options: LoadOptions) -> None:
    """Raise `DataError` if the job has `data.image` settings. Call it for data that are not image files."""
    if options.image != LoadOptions().image:
        raise DataError(
            disclosure.public(f"data set {name} is no folder of image files; remove data.image from the job file")
        )


def _drop_unused_labels(dataset: Dataset, options: LoadOptions) -> Dataset:
    """Drop the labels if the job uses none. Idx files, image folders and built-in sets always come with labels."""
    if options.labelled:
        return dataset
    return replace(
        dataset,
        train_y=placeholder_labels(len(dataset.train_y)),
        test_y=placeholder_labels(len(dataset.test_y)),
        classes=1,
        class_names=(),
    )


def _name_with_first_file(entry: Path) -> str:
    """Return the entry's name. For a folder, append its first file, since that is what could not be read."""
    first_files = list_visible(entry)[:1] if entry.is_dir() else []
    return "/".join((entry.name, *(file.name for file in first_files)))


def innermost_folder(path: Path, kind: FileKind = IMAGES) -> Path:
    """Descend through wrapper folders that an archive or a library created, as in `MNIST/raw` or `animals/animals`."""
    while path.is_dir():
        entries = list_visible(path)
        if len(entries) != 1:
            break
        child = entries[0]
        if not child.is_dir() or not list_visible(child) or kind.files_in(child):
            break
        path = child
    return path


def _add_quality_notes(dataset: Dataset) -> Dataset:
    """Add notes about classes that are never trained, and about constant columns."""
    if dataset.train_y.dtype.kind != "f" and dataset.train_y.ndim == 1:
        untrained = sorted({*label_classes(dataset.test_y).tolist()} - {*label_classes(dataset.train_y).tolist()})
        if classes := format_list([dataset.class_names[i] if dataset.class_names else str(i) for i in untrained], 8):
            note = f"only the test part has the classes {classes}, which are never trained; check their spelling"
            dataset = replace(dataset, notes=(f"{dataset.origin}: {note}", *dataset.notes))
    x = dataset.train_x
    if isinstance(x, LazyRows) or x.ndim != 2 or len(x) < 2:
        return dataset
    constant_columns = (x.min(0) == x.max(0)).nonzero()[0].tolist()
    if not constant_columns:
        return dataset
    names = format_list([dataset.features[index] if dataset.features else str(index) for index in constant_columns])
    note = f"{dataset.origin}: the same value in all {len(x)} training rows of column {names}"
    return replace(dataset, notes=(*dataset.notes, note))
