"""Divides the photos into a training and a test part, by lists of photos or by the names of their folders.

As with folders of classes, a validation part serves as the test part if there is none, and is otherwise not used.
"""

from __future__ import annotations

from collections.abc import Collection, Container
from pathlib import Path
from typing import Final

from fog_common.grouping import grouped
from fog_common.system.text_encoding import decode_text
from fog_learning.data.boxes.folder import PART_BY_WORD, BoxFolder, Part, part_named, read_bytes, shared_depth
from fog_learning.data.boxes.photo_labels import PartList
from fog_learning.data.train_test import unused_validation_note

MAX_LIST_BYTES: Final = 64 << 20


def divide_photos(
    folder: BoxFolder, photos: Collection[Path], lists: list[PartList], with_boxes: Container[Path]
) -> tuple[set[Path], set[Path]]:
    """Return the training photos and the test photos, which never overlap. There may be no test photos."""
    members: dict[Part, set[Path]] = {"train": set(), "val": set(), "test": set()}
    sources: dict[Part, str] = {}
    for part, source, listed in [*lists, *_folder_parts(folder, photos, lists)]:
        members[part].update(photo for photo in listed if photo in photos)
        sources.setdefault(part, folder.shown(source))
    others = set(photos).difference(*members.values())
    train = members["train"] or others or members["val"] or members["test"]
    held_out: list[Part] = []
    for part in ("test", "val"):
        if not members[part] or train <= members[part]:  # small data sets often name the same photos twice
            continue
        if any(photo in with_boxes for photo in members[part]) or not any(photo in with_boxes for photo in train):
            held_out.append(part)
        else:
            folder.note(f"{sources[part]} is not used, because none of its photos has a box")
    if members["train"]:
        folder.note_files("left out, as in no training, validation or test part", *sorted(others))
    if not held_out:
        if sources:
            folder.note("there is no separate test part, so photos are held out of the training part")
        return train, set()
    test = members[held_out[0]]
    train_source = sources["train"] if members["train"] else "the rest"
    folder.note(f"the training part is {train_source}, and the test part is {sources[held_out[0]]}")
    if len(held_out) > 1 and not members["val"] <= train | test:
        folder.note(unused_validation_note("", sources["val"]).removeprefix(": "))
    folder.note_files("photos of both the training and the test part are only tested on", *sorted(train & test))
    return train - test, test


def _folder_parts(folder: BoxFolder, photos: Collection[Path], lists: list[PartList]) -> list[PartList]:
    """Return the parts that folders give to the photos that no list names.

    A name such as `test_rig` counts only if there is a training part too.
    """
    listed = {photo for part_list in lists for photo in part_list.photos}
    wrappers = shared_depth(min(photos), max(photos)) - len(folder.root.parts)  # the folders that hold all photos
    by_folder: dict[Path, PartList] = {}
    for photo in photos:
        names = folder.folders_of(photo)
        named = [
            (depth, part) for depth, name in enumerate(names, 1) if depth > wrappers and (part := part_named(name))
        ]
        if named and photo not in listed:
            depth, part = next((entry for entry in named if names[entry[0] - 1].lower() in PART_BY_WORD), named[0])
            source = folder.root.joinpath(*names[:depth])
            by_folder.setdefault(source, PartList(part, source, [])).photos.append(photo)
    has_train = any(part_list.part == "train" for part_list in (*lists, *by_folder.values()))
    return [entry for source, entry in by_folder.items() if has_train or source.name.lower() in PART_BY_WORD]


def read_part_lists(folder: BoxFolder) -> list[PartList]:
    """Read lists of photos such as `ImageSets/Main/train.txt`, or the `train.txt` and `valid.txt` of Darknet.

    VOC's lists for each class, such as `cat_train.txt`, count only for a part that has no list of its own.
    """
    files = [file for file in folder.files(".txt") if _last_word(file) in PART_BY_WORD]
    files = [file for file in files if file.parent.name == "Main"] or files
    lists = []
    for directory in dict.fromkeys(file.parent for file in files):
        files_by_word = grouped(
            (_last_word(file), file)
            for file in files
            if file.parent == directory and (directory.name == "Main" or "_" not in file.stem)
        )
        if "train" in files_by_word:
            files_by_word.pop("trainval", None)
        for word, word_files in files_by_word.items():
            for file in [file for file in word_files if "_" not in file.stem] or word_files:
                lists.append(PartList(PART_BY_WORD[word], file, read_photo_list(folder, file)))
    return [part_list for part_list in lists if part_list.photos]


def read_photo_list(folder: BoxFolder, file: Path) -> list[Path]:
    """Return the photos that a file names, one on each line. VOC's lists for a class add 1, 0 or -1 to a name."""
    part = PART_BY_WORD.get(_last_word(file))
    lines = dict.fromkeys(line.strip() for line in decode_text(read_bytes(file, MAX_LIST_BYTES)).splitlines())
    photos = [
        folder.find_photo(line, file, part) or folder.find_photo(line.rsplit(maxsplit=1)[0], file, part)
        for line in lines
        if line
    ]
    if None in photos and any(photos):
        folder.note_files("lists name photos that are not in the folder", file)
    return [photo for photo in photos if photo is not None]


def _last_word(file: Path) -> str:
    return file.stem.lower().rpartition("_")[2]
