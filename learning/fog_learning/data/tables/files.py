"""Finds the files in a folder that hold a data set's table, and divides them into training and test files.

A "part" is the training or the test part, and an entry is a file or a subfolder.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Final

from fog_common.system.text_encoding import decode_text
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.class_folders import MAX_FOLDER_DEPTH
from fog_learning.data.images.folders import IMAGE_SUFFIXES, IMAGES
from fog_learning.data.labels import natural_sort_key
from fog_learning.data.tables.column_roles import LABEL_COLUMNS, format_column_names
from fog_learning.data.tables.reader import TABLE_SUFFIXES
from fog_learning.data.tables.reader.logger_files import holds_table, logger_suffix
from fog_learning.data.train_test import group_by_train_test, list_visible, unused_validation_note, validation_entries

_DOCUMENTATION_NAME_PATTERN: Final = re.compile(
    r"(read_?me|licen[cs]e|copying|notice|notes|changelog|citation|requirements|(md5|sha\d+)sums?)(\b|_).*",
    re.IGNORECASE,
)
"""Names of text files that describe a data set."""


@dataclass(frozen=True, slots=True)
class TrainTestFiles:
    """The files of a table, each part in the natural order of their names."""

    train: tuple[Path, ...]
    test: tuple[Path, ...] = ()
    notes: tuple[str, ...] = ()


def find_table_files(path: Path, options: LoadOptions = LoadOptions()) -> TrainTestFiles | None:
    """Find the tables at `path`. Return None if there are none, or if they only describe folders of images.

    Only files of one format are used, preferably CSV. The files of a part may also lie in a subfolder, such as `train`.
    Validation files beside the training files are the test part if there is no other, and are otherwise left out.
    `.dat` and `.log` files count only if they hold tables, and if there are neither other tables nor images.

    Raises:
        DataError: Some files are named as training files, and others neither as training nor as test files.
    """
    if path.is_file():
        is_table = holds_table(path, options.format) if logger_suffix(path) else table_suffix(path)
        return TrainTestFiles((path,)) if is_table else None

    def list_logger_tables(folder: Path) -> list[Path]:
        return [file for file in _list_files(folder, logger_suffix) if holds_table(file, options.format)]

    found = _find_parts(path, options, lambda folder: _list_files(folder, _is_table))
    if found is None and len(list(islice(_images_below(path), 2))) < 2:
        found = _find_parts(path, options, list_logger_tables)
    return found and replace(found, notes=(*found.notes, *_unread_logger_files_note(path, found, options)))


def _find_parts(path: Path, options: LoadOptions, list_tables: Callable[[Path], list[Path]]) -> TrainTestFiles | None:
    files = list_tables(path)
    folders = _folders_in(path)
    if _has_image_classes(folders):
        files = [file for file in files if not _describes_images(file, options)]
        folders = []
    direct_files = _keep_preferred_format(files)
    tables_by_folder = {folder: found for folder in folders if (found := _keep_preferred_format(list_tables(folder)))}
    skipped_names = [file.name for file in files if file not in direct_files]
    suffix = table_suffix(direct_files[0]) if direct_files else ""
    entries = [*direct_files, *tables_by_folder]
    validation = validation_entries(entries)
    if _has_train_and_test(entries):
        direct_files = [file for file in direct_files if file not in validation]
        entries = [entry for entry in entries if entry not in validation]
    train, test, others = group_by_train_test(entries, as_test=validation)
    has_unassigned_files = not set(others).isdisjoint(direct_files)
    no_direct_file_names_a_part = bool(direct_files) and set(direct_files).isdisjoint([*train, *test])
    if test and not train and not has_unassigned_files:
        # Only the test part is named, so the other subfolders hold the training part.
        train, others = others, []
    elif not (train and test) or _has_train_and_test(direct_files, validation) or no_direct_file_names_a_part:
        # The subfolders do not complete a pair of parts, or the files directly in `path` are a table by themselves.
        # Use only those files.
        train, test, others = group_by_train_test(direct_files, as_test=validation)
    others = [entry for entry in others if entry not in tables_by_folder]
    if train and others:
        raise DataError(
            f"{path} holds {format_column_names(entry.name for entry in others)} beside {train[0].name}; "
            "put `train` or `test` into the name of each table, or move it out of the folder",
            "its folder holds tables of no part; put `train` or `test` into the name of each, "
            "or move it out of the folder",
        )
    if not (train or others):
        train, test = test, []  # there are only test files, so they are used for training
    train_files, test_files = (
        tuple(file for entry in part for file in tables_by_folder.get(entry, [entry]))
        for part in (train or others, test)
    )
    if not train_files:
        return None
    notes = [
        f"{path}: {len(part)} files are read as one table ({format_column_names((file.name for file in part), 3)})"
        for part in (train_files, test_files)
        if len(part) > 1
    ]
    if skipped_names:
        notes.append(f"{path}: only the {suffix} files are read, not {format_column_names(skipped_names, 3)}")
    if test and (unused_names := [entry.name for entry in validation if entry not in test]):
        notes.append(unused_validation_note(path, format_column_names(unused_names, 3)))
    return TrainTestFiles(train_files, test_files, tuple(notes))


def table_suffix(file: Path) -> str:
    """Return the suffix that marks a file as a table, such as `.csv.gz`, or an empty string for any other file.

    A `.dat` or `.log` file may still turn out to hold something else.
    """
    return next((suffix for suffix in TABLE_SUFFIXES if file.name.lower().endswith(suffix)), logger_suffix(file))


def _list_files(folder: Path, is_wanted: Callable[[Path], object]) -> list[Path]:
    files = [file for file in list_visible(folder) if is_wanted(file) and file.is_file()]
    return sorted(files, key=lambda file: natural_sort_key(file.name))


def _unread_logger_files_note(path: Path, found: TrainTestFiles, options: LoadOptions) -> list[str]:
    """Return a note about the `.dat` and `.log` files that may have been meant as data, but are left out."""
    read_files = {*found.train, *found.test}
    suffix = table_suffix(found.train[0]).removesuffix(".gz")
    folders = dict.fromkeys(file.parent for file in (*found.train, *found.test))
    unread = [file for folder in folders for file in _list_files(folder, logger_suffix) if file not in read_files]
    if logger_suffix(found.train[0]):
        names = [
            file.name
            for file in unread
            if logger_suffix(file).startswith(suffix) and not holds_table(file, options.format)
        ]
        text = "left out, because they hold no table:"
    else:
        # A few are enough to name, and a folder may hold thousands.
        names = [file.name for file in unread[:20] if holds_table(file, options.format)]
        text = f"only the {suffix} files are read, not"
    return [f"{path}: {text} {format_column_names(names, 3)}"] if names else []


def _images_below(folder: Path, max_depth: int = MAX_FOLDER_DEPTH) -> Iterator[Path]:
    """Yield the image files in a folder and its subfolders."""
    yield from IMAGES.files_in(folder)
    for entry in _folders_in(folder) if max_depth else ():
        yield from _images_below(entry, max_depth - 1)


def _is_table(file: Path) -> bool:
    """Whether a file is named like a table, and is neither Excel's lock file nor a document such as README.txt."""
    is_document = table_suffix(file) == ".txt" and _DOCUMENTATION_NAME_PATTERN.fullmatch(file.name)
    return file.name.lower().endswith(TABLE_SUFFIXES) and not file.name.startswith("~$") and not is_document


def _keep_preferred_format(files: list[Path]) -> list[Path]:
    """Keep only the files of one format, preferring CSV, and anything to plain text.

    A gzipped file, such as an old log, has the format of its content. It is dropped if an unpacked copy exists.
    """
    formats = {
        file: table_suffix(file).removesuffix(".gz")
        for file in files
        if not (file.suffix.lower() == ".gz" and file.with_suffix("") in files)
    }
    preferred_format = min(formats.values(), key=lambda name: (name != ".csv", name == ".txt", name), default="")
    return [file for file, format in formats.items() if format == preferred_format]


def _folders_in(folder: Path) -> list[Path]:
    return [entry for entry in list_visible(folder) if entry.is_dir() and os.access(entry, os.R_OK)]


def _has_train_and_test(files: list[Path], as_test: Collection[Path] = ()) -> bool:
    train, test, _ = group_by_train_test(files, as_test)
    return bool(train and test)


def _describes_images(file: Path, options: LoadOptions) -> bool:
    """Whether a table is metadata for nearby images, judging by its name, image names in it, or a lack of labels."""
    if options.label or options.features or options.ignore:
        return False  # the job names columns, so it is meant to read a table
    with file.open("rb") as content:
        first_text = decode_text(content.read(1 << 16)).lower()
    has_metadata_name = re.search(r"meta|label|annotation|class|index|manifest", file.stem.lower())
    return (
        bool(has_metadata_name)
        or any(suffix in first_text for suffix in IMAGE_SUFFIXES)
        or not {*re.findall(r"\w+", first_text)} & {*LABEL_COLUMNS}
    )


def _has_image_classes(folders: list[Path]) -> bool:
    """Whether two or more folders, here or one level down, hold images."""
    image_folders = (entry for folder in folders for entry in (folder, *_folders_in(folder)) if IMAGES.files_in(entry))
    return len(list(islice(image_folders, 2))) == 2
