"""Lists the folder of a data set with boxes, and finds the photo that a label means.

A path in a label file is never opened. It is only compared with the photos that were found in the folder, because tools
write the paths of the machine on which they ran, and because a path must not lead out of the folder.
"""

from __future__ import annotations

import os
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property, lru_cache
from itertools import takewhile
from pathlib import Path
from typing import Final, Literal
from urllib.parse import unquote

from fog_common.system.text_encoding import decode_text
from fog_common.wire.text import printable
from fog_learning.data.base import DataError
from fog_learning.data.class_folders import TRAIN_FOLDERS, format_file_count, walk_files
from fog_learning.data.images.folders import IMAGE_SUFFIXES, IMAGES
from fog_learning.data.train_test import VALIDATION_NAMES

Part = Literal["train", "val", "test"]
PART_BY_WORD: Final[dict[str, Part]] = {
    **dict.fromkeys((*TRAIN_FOLDERS, "trainval"), "train"),
    **dict.fromkeys(VALIDATION_NAMES, "val"),
    **dict.fromkeys(("test", "testing"), "test"),
}
PHOTO_FOLDERS: Final = frozenset({"images", "jpegimages"})
MAX_LABEL_BYTES: Final = 4 << 20
"""The limit on the label file of one photo, and on a file of class names."""
_LAYOUT_FOLDERS: Final = PHOTO_FOLDERS | {"labels", "annotations"}
_MASK_FOLDERS: Final = frozenset({"SegmentationClass", "SegmentationObject"})
_UPLOAD_PREFIX: Final = re.compile(r"^[0-9a-f]{8}(-|__)")
"""What Label Studio puts before the name of a photo."""


class BoxFolder:
    """The files below `root`, and the notes for the user that arise while they are read.

    `path` is that folder, or a YAML file in it that says which of its photos are the data set.
    """

    def __init__(self, path: Path) -> None:
        path = Path(os.path.abspath(path))
        self.named_yaml = None if path.is_dir() else path
        self.root = path.parent if self.named_yaml else path
        self.photos: list[Path] = []
        self._others: list[Path] = []
        for file in walk_files(self.root):
            if not IMAGES.matches(file):
                self._others.append(file)
            elif _MASK_FOLDERS.isdisjoint(file.parts) and not _is_special(file):
                self.photos.append(file)
        self._notes: list[str] = []
        self._files_by_finding: dict[str, dict[Path, None]] = defaultdict(dict)

    def files(self, *suffixes: str) -> list[Path]:
        """Return the files with these suffixes, which are not those of photos."""
        return [file for file in self._others if file.suffix.lower() in suffixes and not _is_special(file)]

    def folders_of(self, file: Path) -> tuple[str, ...]:
        """Return the names of the folders between the root and a file."""
        return file.parts[len(self.root.parts) : -1]

    def shown(self, file: Path) -> str:
        return "/".join((*self.folders_of(file), file.name))

    def part_of(self, file: Path) -> Part | None:
        """Return the part that the outermost of a file's folders names, as `train` and `val2017` do."""
        return next(filter(None, map(part_named, self.folders_of(file))), None)

    def note(self, text: str) -> None:
        self._notes.append(f"{self.root}: {text}")

    def note_files(self, finding: str, *files: Path) -> None:
        """Add files to the one note that lists all files with this finding."""
        for file in files:
            self._files_by_finding[finding][file] = None

    def notes(self) -> list[str]:
        findings = [
            f"{self.root}: {finding}: {format_file_count([Path(self.shown(file)) for file in files])}"
            for finding, files in self._files_by_finding.items()
        ]
        return [printable(note) for note in (*dict.fromkeys(self._notes), *findings)]

    def photos_of(self, label_files: Iterable[Path]) -> dict[Path, Path]:
        """Pair label files with the photos of the same name, and return the photo of each file that has one.

        A file that lies beside a photo, or in the folder that mirrors the photo's, has the first claim to it.
        """
        photo_by_place = {self._place(photo): photo for photo in reversed(self.photos)}
        photos = {file: photo_by_place.get(self._place(file)) for file in label_files}
        taken = set(photos.values())
        mirrored_folders = {place[:-1] for place in photo_by_place} - {()}
        for file in [file for file, photo in photos.items() if photo is None]:
            if self._place(file)[:-1] in mirrored_folders:
                continue  # its photo is missing, and one of that name in another folder is another photo
            if (photo := self._closest((*self.folders_of(file), file.stem), "", file)) not in taken:
                photos[file] = photo
        return {file: photo for file, photo in photos.items() if photo is not None}

    def find_photo(self, written: str, source: Path, part: Part | None = None) -> Path | None:
        """Return the photo that a path in the file `source` means. `part` is the one that this file describes."""
        if (beside := source.parent.joinpath(*path_names(written))) in self._photo_set:
            return beside
        for text in dict.fromkeys((written, unquote(written).rpartition("?d=")[2].partition("?")[0])):
            *folders, name = path_names(text) or ("",)
            stem, suffix = os.path.splitext(name)
            if suffix.lower() not in IMAGE_SUFFIXES:
                stem, suffix = name, ""
            for candidate in dict.fromkeys((stem, _UPLOAD_PREFIX.sub("", stem))):
                if photo := self._closest((*folders, candidate), suffix, source, part):
                    return photo
        return None

    def _names_other_folder(self, folders: Sequence[str], photo: Path) -> bool:
        """Whether a written path ends in a folder of photos that is here, but is not the one of this photo."""
        return bool(folders) and folders[-1] in self._photo_folder_names and folders[-1] not in self.folders_of(photo)

    def _closest(self, names: Sequence[str], suffix: str, source: Path, part: Part | None = None) -> Path | None:
        """Return the photo whose path ends most like `names`. Raise `DataError` if several are equally likely."""
        folder_part = self.part_of(source)
        scope = next((parent for parent in source.parents if parent in self.photo_folders), self.root).parts
        ending = tuple(map(_folded, names[-10:]))
        for start in range(len(ending)):
            photos = [
                photo
                for photo in self._photos_by_ending.get(ending[start:], ())
                if photo.parts[: len(scope)] == scope
                and (folder_part is None or self.part_of(photo) in (None, folder_part))
                and not self._names_other_folder(names[:-1], photo)
            ]
            if photos:
                break
        if len(photos) <= 1:
            return photos[0] if photos else None
        likeness = {
            photo: (
                shared_depth(photo, source),
                self.part_of(photo) == (part or folder_part),
                photo.stem == names[-1],
                photo.suffix == suffix,
                not PHOTO_FOLDERS.isdisjoint(map(str.lower, self.folders_of(photo))),
                _folded(photo.parent.name) in _folded(source.stem),
                -len(photo.parts),
            )
            for photo in photos
        }
        best, second = sorted(photos, key=likeness.__getitem__, reverse=True)[:2]
        if likeness[best] == likeness[second] and best.parent != second.parent:
            advice = "give the photos different names, or keep each folder's labels in that folder"
            raise DataError(
                f"{source} may mean {self.shown(best)} or {self.shown(second)}; {advice}",
                f"a label file may mean either of two photos; {advice}",
            )
        return best

    def _place(self, file: Path) -> tuple[str, ...]:
        """Return what the paths of a photo and of its label file have in common in the usual layouts."""
        return *(name for name in self.folders_of(file) if name.lower() not in _LAYOUT_FOLDERS), file.stem

    @cached_property
    def photo_folders(self) -> set[Path]:
        """The root, and every folder in it that has photos somewhere below it."""
        folders = {self.folders_of(photo) for photo in self.photos}
        return {self.root.joinpath(*names[:depth]) for names in folders for depth in range(len(names) + 1)}

    @cached_property
    def _photo_folder_names(self) -> set[str]:
        return {name for photo in self.photos for name in self.folders_of(photo)[-1:]}

    @cached_property
    def _photo_set(self) -> set[Path]:
        return set(self.photos)

    @cached_property
    def _photos_by_ending(self) -> dict[tuple[str, ...], list[Path]]:
        index = defaultdict(list)
        for photo in self.photos:
            names = tuple(map(_folded, (*self.folders_of(photo), photo.stem)))
            for start in range(len(names)):
                index[names[start:]].append(photo)
        return index


@lru_cache(maxsize=1024)
def part_named(name: str) -> Part | None:
    """Return the part that a word in the name of a file or folder stands for."""
    words = re.findall("[a-z]+", name.lower())
    parts = {PART_BY_WORD[word] for word in words if word in PART_BY_WORD and (word != "dev" or name == "dev")}
    return parts.pop() if len(parts) == 1 else None


def path_names(written: str) -> tuple[str, ...]:
    """Split a path that was written on any operating system."""
    return tuple(name for name in re.split(r"[/\\]", written.strip()) if name not in ("", ".", ".."))


def shared_depth(first: Path, second: Path) -> int:
    """Return how many of their folders two files have in common."""
    pairs = zip(first.parts[:-1], second.parts[:-1], strict=False)
    return len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))


def read_bytes(file: Path, limit: int = MAX_LABEL_BYTES) -> bytes:
    if file.stat().st_size > limit:
        advice = "move it out of the folder, or divide the data set"
        raise DataError(
            f"{file} is larger than {limit >> 20} MiB, the limit for such a file; {advice}",
            f"a label file is too large; {advice}",
        )
    return file.read_bytes()


def read_start(file: Path, size: int = 4096) -> str:
    """Return the start of a file, by which its format is recognised."""
    with file.open("rb") as stream:
        return decode_text(stream.read(size))


def _folded(name: str) -> str:
    """Remove the differences that the file systems of Windows and macOS ignore."""
    return unicodedata.normalize("NFC", name).casefold()


def _is_special(file: Path) -> bool:
    """Whether this is a pipe or a device, whose reading might never end."""
    return not file.is_file() and file.exists()
