"""Which files of a folder hold the table of a data set, and which of them are its test part."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fog_learning.data.base import Columns, DataError
from fog_learning.data.images.folders import IMAGE_SUFFIXES, images_in
from fog_learning.data.labels import natural
from fog_learning.data.tables.column_roles import LABEL_COLUMNS, listed
from fog_learning.data.tables.reader import SUFFIXES
from fog_learning.data.train_test import parts_of, visible

_ABOUT: Final = re.compile(r"(read_?me|licen[cs]e|copying|notice|notes|changelog|citation|requirements|(md5|sha\d+)sums?)(\b|_).*", re.IGNORECASE)
"""Names of text files that describe a data set."""


@dataclass(frozen=True, slots=True)
class Parts:
    """The files of a table, each part in the natural order of their names."""

    train: tuple[Path, ...]
    test: tuple[Path, ...] = ()
    notes: tuple[str, ...] = ()


def table_files(place: Path, columns: Columns = Columns()) -> Parts | None:
    """Find the tables at a place; None if it has none, or if they only accompany folders of images.

    A folder's tables are its files of one format, CSV if it has any. Those of a part may also lie in a folder of their own, such as `train`.

    Raises:
        DataError: Some files are named as training files, and others neither as training nor as test files.
    """
    if place.is_file():
        return Parts((place,)) if table_suffix(place) else None
    files = _tables(place)
    folders = [entry for entry in visible(place) if entry.is_dir() and os.access(entry, os.R_OK)]
    if _has_classes(folders):
        files, folders = [file for file in files if not _describes_images(file, columns)], []
    entries = _of_one_format(files)
    inside = {folder: found for folder in folders if (found := _of_one_format(_tables(folder)))}
    train, test, others = parts_of([*entries, *inside])
    if test and not (train or {*others} & {*entries}):
        train, others = others, []
    elif not (train and test) or _is_pair(entries) or (entries and not {*entries} & {*train, *test}):
        train, test, others = parts_of(entries)
    others = [entry for entry in others if entry not in inside]
    if train and others:
        raise DataError(
            f"{place} holds {listed(entry.name for entry in others)} beside {train[0].name}; put `train` or `test` into the name of each "
            "table, or move it out of the folder",
            "its folder holds tables of no part; put `train` or `test` into the name of each, or move it out of the folder",
        )
    if not (train or others):
        train, test = test, []
    first, second = (tuple(file for entry in part for file in inside.get(entry, [entry])) for part in (train or others, test))
    if not first:
        return None
    notes = [f"{place}: {len(part)} files are read as one table ({listed((file.name for file in part), 3)})" for part in (first, second) if part[1:]]
    if left := [file.name for file in files if file not in entries]:
        notes.append(f"{place}: only the {table_suffix(entries[0])} files are read, not {listed(left, 3)}")
    return Parts(first, second, tuple(notes))


def table_suffix(file: Path) -> str:
    """The suffix by which a file is a table, such as `.csv.gz`; '' for another file."""
    return next((suffix for suffix in SUFFIXES if file.name.lower().endswith(suffix)), "")


def _tables(folder: Path) -> list[Path]:
    """Without the lock files of Excel, and texts such as README.txt."""
    files = [file for file in visible(folder) if table_suffix(file) and not file.name.startswith("~$") and file.is_file()]
    return sorted((file for file in files if table_suffix(file) != ".txt" or not _ABOUT.fullmatch(file.name)), key=lambda file: natural(file.name))


def _of_one_format(files: list[Path]) -> list[Path]:
    """A packed file is of the format of its content, as when old logs are compressed; it is left out if it is also there unpacked."""
    formats = {file: table_suffix(file).removesuffix(".gz") for file in files if not (file.suffix.lower() == ".gz" and file.with_suffix("") in files)}
    best = min(formats.values(), key=lambda each: (each != ".csv", each == ".txt", each), default="")
    return [file for file, format in formats.items() if format == best]


def _is_pair(files: list[Path]) -> bool:
    return all(parts_of(files)[:2])


def _describes_images(file: Path, columns: Columns) -> bool:
    """Whether a table beside folders of images is about them: by its name, because it names images, or because it has nothing to learn."""
    if columns.label or columns.features or columns.ignore:
        return False
    with file.open("rb") as content:
        head = content.read(1 << 16).replace(b"\0", b"").decode("latin-1").lower()
    named = re.search(r"meta|label|annotation|class|index|manifest", file.stem.lower())
    return bool(named) or any(suffix in head for suffix in IMAGE_SUFFIXES) or not {*re.findall(r"\w+", head)} & {*LABEL_COLUMNS}


def _has_classes(folders: list[Path]) -> bool:
    """Whether two or more folders, here or one level down, hold images."""
    below = (entry for folder in folders for entry in (folder, *visible(folder)) if entry.is_dir() and os.access(entry, os.R_OK) and images_in(entry))
    return next(below, None) is not None and next(below, None) is not None
