"""Find the files of a data set that has one folder per class, such as images or recordings.

A "part" is the training or the test part of the data set, and its root is the folder that holds its class folders.
Notes are warnings for the user.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from fog_common.grouping import grouped
from fog_common.wire.data.name_words import faulty_values
from fog_common.wire.text import format_list
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.copies import equal_files
from fog_learning.data.errors import NoClassFolders
from fog_learning.data.labels import Labels, normalise_label
from fog_learning.data.train_test import VALIDATION_NAMES, list_visible, unused_validation_note
from fog_learning.job.sums import MIN_EXAMPLES

TRAIN_FOLDERS: Final = ("train", "training")
TEST_FOLDERS: Final = ("test", "testing", *VALIDATION_NAMES)
"""The first of these folders that exists holds the test part."""
SYSTEM_FILE_NAMES: Final = ("thumbs.db", "desktop.ini")
MAX_FOLDER_DEPTH: Final = 8
"""How many levels of subfolders are searched inside a class folder."""

Parts = list[dict[str, list[Path]]]
"""The files of each class, for the training part and for the test part if there is one."""


class FileKind(NamedTuple):
    """The files that are examples. `plural` is what messages call them."""

    plural: str
    suffixes: tuple[str, ...]
    readable_formats: str
    """The formats that a note names when it lists other files."""

    def matches(self, file: Path) -> bool:
        return file.suffix.lower() in self.suffixes

    def files_in(self, folder: Path) -> list[Path]:
        """Return those directly in a folder, sorted by name."""
        return [file for file in list_visible(folder) if self.matches(file) and file.is_file()]

    def files_below(self, folder: Path) -> list[Path]:
        """Return those in a folder and its subfolders, in name order."""
        return [*filter(self.matches, walk_files(folder))]


def walk_files(folder: Path, max_depth: int = MAX_FOLDER_DEPTH) -> Iterator[Path]:
    """Yield the files in a folder and its subfolders in name order, without following links to a parent folder."""
    for entry in list_visible(folder):
        if not entry.is_dir():
            yield entry
        elif max_depth and os.access(entry, os.R_OK):
            links_to_parent = entry.is_symlink() and folder.resolve().is_relative_to(entry.resolve())
            if not links_to_parent:
                yield from walk_files(entry, max_depth - 1)


def find_part_roots(path: Path, kind: FileKind, flat_parts: bool = False) -> tuple[list[Path], list[Path]]:
    """Return the training folder followed by the test folder if there is one, and the unused validation folders.

    Exact names such as `train` win over names such as `seg_train`. The latter do not count if another subfolder,
    say `cat`, holds files directly. That one is a class, so `seg_train` is then taken for a class too. With
    `flat_parts`, a part may hold its files directly, unless there is such a class beside it.
    """
    subfolders = sorted(filter(Path.is_dir, list_visible(path)), key=lambda entry: len(entry.name))
    folders = [(set(re.findall("[a-z]+", entry.name.lower())), entry) for entry in subfolders]
    has_class_folder = any(
        kind.files_in(entry)
        for name_words, entry in folders
        if name_words.isdisjoint(TRAIN_FOLDERS + TEST_FOLDERS) and os.access(entry, os.R_OK)
    )
    may_be_flat = flat_parts and not has_class_folder

    def folders_named(names: tuple[str, ...]) -> list[Path]:
        exact_matches = [entry for name in names for _, entry in folders if entry.name.lower() == name]
        partial_matches = [
            entry for name in names for name_words, entry in folders if name in name_words and not has_class_folder
        ]
        return [
            entry
            for entry in exact_matches + partial_matches
            if (may_be_flat or not kind.files_in(entry)) and any(map(kind.matches, walk_files(entry)))
        ]

    train_folders = folders_named(TRAIN_FOLDERS)
    if not train_folders:
        return [path], []
    train = train_folders[0]
    # `dev` comes last even if its name is exact, because it is also a common name for other things.
    test_folders = [entry for entry in folders_named(TEST_FOLDERS) if entry != train]
    test_folders.sort(key=lambda entry: entry.name.lower() == "dev")
    roots = [train, *test_folders[:1]]
    return roots, [entry for entry in dict.fromkeys(folders_named(VALIDATION_NAMES)) if entry not in roots]


def files_by_class(root: Path, kind: FileKind) -> dict[str, list[Path]]:
    """Map each class folder's name to its files. A folder that holds only other files is not a class.

    Raise `DataError` if the classes could equally be the folders one level down.
    """
    classes = {}
    for folder in filter(Path.is_dir, list_visible(root)):
        files = kind.files_below(folder)
        if files or not list_visible(folder):
            classes[folder.name] = files
    # For each class, the subfolders in which its files lie. "" stands for the class folder itself.
    subfolder_names = [
        {file.relative_to(root).parts[1] if file.parent.parent != root else "" for file in files}
        for files in classes.values()
        if files
    ]
    all_in_subfolders = bool(subfolder_names) and not any("" in names for names in subfolder_names)
    common_subfolders = sorted(set.intersection(*subfolder_names)) if all_in_subfolders else []
    if common_subfolders:
        raise DataError(
            f"{root}: the classes may be {', '.join([*classes][:3])} or the folders inside them, "
            f"{', '.join(common_subfolders[:3])}; "
            f"put the {kind.plural} into CLASS/, or into train/CLASS/ and test/CLASS/",
            "it is unclear which folders are the classes; "
            f"put the {kind.plural} into CLASS/, or into train/CLASS/ and test/CLASS/",
        )
    return classes


def files_of(*parts: Mapping[str, list[Path]]) -> list[Path]:
    """Return the files of all classes of these parts, in order."""
    return [file for classes in parts for files in classes.values() for file in files]


def usable_files(roots: list[Path], parts: Parts, options: LoadOptions) -> tuple[Parts, list[Path], list[str]]:
    """Leave out copies of a labelled file, or else the folders whose names say that they hold faults.

    Returns:
        The files by class of each part that has any left, the files that are left out, and a note on them.
    """
    return _without_copies(roots, parts) if options.labelled else _without_faults(roots, parts, options)


def _without_copies(roots: list[Path], parts: Parts) -> tuple[Parts, list[Path], list[str]]:
    """Keep the first of a class's equal files, which is a training file if any is, unless too few would remain."""
    copies = set[Path]()
    for name, training_files in parts[0].items():
        groups = equal_files(file for part in parts for file in part.get(name, ()))
        repeated = {file for _, *others in groups for file in others}
        if len({*training_files} - repeated) > MIN_EXAMPLES:
            copies |= repeated
    if not copies:
        return parts, [], []
    files = format_file_count(sorted(file.relative_to(roots[0].parent) for file in copies))
    return _without(parts, copies), [*copies], [f"{roots[0].parent}: left out, as copies of other files: {files}"]


def _without(parts: Parts, left_out: Container[Path]) -> Parts:
    kept = [{name: [file for file in files if file not in left_out] for name, files in part.items()} for part in parts]
    return [kept[0], *(part for part in kept[1:] if any(part.values()))]


def _without_faults(roots: list[Path], parts: Parts, options: LoadOptions) -> tuple[Parts, list[Path], list[str]]:
    folders = {
        file: file.relative_to(root).parent.parts
        for root, classes in zip(roots, parts, strict=True)
        for file in files_of(classes)
    }
    faults: dict[Path, str] = {}
    for depth in (0, -1):  # as in defect/night/1.jpg and pump-1/abnormal/1.wav
        names = {file: path[depth] for file, path in folders.items() if len(path) > -depth}
        faulty = faulty_values("class", Counter(name for name in names.values() if not name.isdecimal()))
        faults |= {file: name for file, name in names.items() if name in faulty}
    if options.keeps_test_faults:
        faults = {file: name for file, name in faults.items() if file.is_relative_to(roots[0])}
    if not faults:
        return parts, [], []
    kept = _without(parts, faults)
    finding = f"the folders {format_list(sorted({*map(repr, faults.values())}))} seem to hold faults"
    if not any(kept[0].values()):
        raise DataError(f"{roots[0]}: {finding}; add normal examples", "it has only faults; add normal examples")
    note = f"{roots[0]}: {len(faults)} files are left out, because {finding}; move normal ones into the folder `good`"
    return kept, [*faults], [note]


def no_class_folders_error(root: Path, kind: FileKind) -> NoClassFolders:
    advice = f"put the {kind.plural} into a folder for each class, or find anomalies in them with the model kmeans"
    return NoClassFolders(f"{root} has no classes; {advice}", f"it has no classes; {advice}")


def unused_file_notes(path: Path, kind: FileKind, known_files: list[Path], validation_folders: list[Path]) -> list[str]:
    """Return notes about the unused validation folders, and about any other files that are not among the known ones."""
    notes = [unused_validation_note(path, folder.name) for folder in validation_folders]
    validation_files = [file for folder in validation_folders for file in walk_files(folder)]
    return notes + skipped_file_notes(path, kind, known_files + validation_files)


def skipped_file_notes(
    path: Path, kind: FileKind, files: list[Path], unused_reason: str = "in no class of the training or test part"
) -> list[str]:
    """Return notes about the files under `path` that are not in `files`, with the reason for each group."""
    used_files = set(files)
    skipped_files = [
        file for file in walk_files(path) if file not in used_files and file.name.lower() not in SYSTEM_FILE_NAMES
    ]
    reasons = {
        f"not {kind.readable_formats}": [file for file in skipped_files if not kind.matches(file)],
        unused_reason: [file for file in skipped_files if kind.matches(file)],
    }
    return [
        f"{path}: left out, as {reason}: {format_file_count([file.relative_to(path) for file in skipped])}"
        for reason, skipped in reasons.items()
        if skipped
    ]


def folder_labels(root: Path, classes: dict[str, list[Path]], readable: Container[Path]) -> Labels:
    """Label each readable file with the name of its class folder."""
    for folder in classes:
        if not folder.isprintable():  # this also catches names that are not valid UTF-8
            raise DataError(
                f"{root / folder}: the name of the folder, which is a class, is not readable text; rename it",
                "the name of a folder, which is a class, is not readable text; rename it",
            )
    files_per_class = [sum(file in readable for file in files) for files in classes.values()]
    return Labels(np.repeat(np.arange(len(classes)), files_per_class), tuple(map(normalise_label, classes)))


def broken_file_notes(folder: Path, reasons: Mapping[Path, str]) -> list[str]:
    """Return a note for each kind of broken file. `reasons` says what is wrong with each file below `folder`."""
    # Reasons that differ only in their numbers count as one kind.
    files_by_problem = grouped(("".join(filter(str.isalpha, reason)), file) for file, reason in reasons.items())
    return [
        f"{folder}: left out {format_file_count([file.relative_to(folder) for file in files])}, "
        f"{'which' if len(files) == 1 else 'of which the first'} {reasons[files[0]]}"
        for files in files_by_problem.values()
    ]


def format_file_count(files: list[Path]) -> str:
    if len(files) == 1:
        return f"1 file ({files[0]})"
    ellipsis = ", …" if len(files) > 3 else ""
    return f"{len(files)} files ({', '.join(map(str, files[:3]))}{ellipsis})"
