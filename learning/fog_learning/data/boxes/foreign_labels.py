"""Notices labels that a job would not read, so that their photos or recordings are not taken for normal or empty ones."""

from __future__ import annotations

import csv
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice, repeat
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from fog_common.grouping import grouped
from fog_learning.data.base import DataError
from fog_learning.data.boxes.coco import find_coco_files
from fog_learning.data.boxes.folder import MAX_LABEL_BYTES, PHOTO_FOLDERS, BoxFolder, part_named, path_names, read_start
from fog_learning.data.boxes.voc import is_voc
from fog_learning.data.class_folders import walk_files
from fog_learning.data.images.folders import IMAGES
from fog_learning.data.images.pixels import open_image
from fog_learning.data.sound import SOUND_SUFFIXES
from fog_learning.data.train_test import list_visible

_FILES_TRIED: Final = 2000
_START_BYTES: Final = 1 << 16
_TABLES: Final = (".csv", ".tsv", ".txt")
_PACKED_TABLES: Final = (".xlsx", ".xls", ".ods", ".parquet")
_SUFFIXES: Final = (".json", ".jsonl", ".ndjson", ".manifest", ".xml", *_TABLES, *_PACKED_TABLES)
_TOOLS: Final = {
    "LabelMe": re.compile(r'"shapes"\s*:\s*\[\s*\{'),
    "CVAT": re.compile(r"<(box|polygon|polyline|points|ellipse|mask|tag|track)\b[^<>]{0,200}\blabel="),
    "Label Studio": re.compile(r'"(from_name|rectanglelabels|polygonlabels|annotation_id)"'),
    "VGG Image Annotator": re.compile(r"shape_attributes"),
    "COCO JSON": re.compile(
        r'"annotations"\s*:\s*\[\s*\{[^{}]*"(image_id|bbox)"|"images"\s*:\s*\[\s*\{[^{}]*"file_name"'
    ),
    "Pascal VOC": re.compile(r"<bndbox>"),
    "YOLO": re.compile(r"\A\s*\d+(\.0)?([ \t]+[01](\.[\de-]+)?){4}"),
    "Audacity": re.compile(r"\A\d+[.,]\d{6}\t\d+[.,]\d{6}\t"),
}
BOX_FORMATS: Final = ("COCO JSON", "Pascal VOC", "YOLO")
"""Those that a detector reads."""
_MARKS: Final = re.compile(
    r"(?i)(?<![a-z])(labels?|class(es|_?name|_?id|title)?|categor(y|ies)|target(?!_[a-z])|defects?|faults?|annotations?|regions"
    r"|objects|b?box(es)?|x_?min|polygons?|truth)(?![a-z])"
    r'(?!"\s*:\s*(\[\s*\]|null|false|""|"(ok|good|normal|pass)"))'
    r'|:\s*"(bad|ng|nok|fail(ed)?|defective)"'
)
"""What a camera writes beside its photos, such as their exposure, has none of these words."""
_CIRCUMSTANCE: Final = re.compile(r"(?i)\s*(split|(sub)?set|fold|cam(era)?|flash|shift|operator|line|station)\s*")
_NUMBERS_FILES: Final = re.compile(r"(?i)^\W*\d*$|id\b|index|file|name|ima?g|photo|pic|bild|clip|sample|\bn[or]\b|num")
"""The title of a column in which a bare number may name a file. It is a number itself if the table has no header."""
_LABEL_FOLDER: Final = re.compile(
    r"(?i)^([a-z]+[_ -]?)?(labels?(me)?|annotations?|masks?|ground.?truth)([_ -][a-z\d]+)?$"
    r"|^(gt|anns?|meta(data)?|xmls?|jsons?|coco|voc|yolo|segmentation[a-z]*)$"
)
_MASK_ENDING: Final = re.compile(r"(?i)[_.-](mask|gt|label|seg)$")
_MAX_MASK_COLOURS: Final = 32
_NORMAL_FOLDERS: Final = frozenset(["good", "ok", "normal"])


class ForeignLabels(NamedTuple):
    file: Path
    format: str

    @property
    def error(self) -> DataError:
        if self.format in BOX_FORMATS:
            advice = "name the folder that holds both the photos and their labels, and train a detector on it"
        else:
            advice = (
                "sort the examples into a folder for each class, or export boxes as COCO JSON, YOLO or Pascal VOC. "
                "To train without these labels, move them elsewhere"
            )
        format_name = self.format
        return DataError(
            f"{self.file} seems to hold labels ({format_name}) that the job would not read; {advice}",
            f"a file seems to hold labels ({format_name}) that the job would not read; {advice}",
        )


def find_foreign_labels(folder: BoxFolder, photos: Iterable[Path]) -> ForeignLabels | None:
    """Return a file in the folder that marks some of these photos, in a format that no detector reads."""
    coco = set(find_coco_files(folder))
    files = (
        file for file in folder.files(*_SUFFIXES) if file not in coco and file.suffix != ".txt" and not is_voc(file)
    )
    return _find_labels(folder, _trained_on(folder, photos), files)


def foreign_labels_in(path: Path) -> ForeignLabels | None:
    """Return labels for the photos or recordings at `path` other than their folders' names. They may lie around it."""
    with suppress(DataError, OSError):
        if path.is_dir() and (examples := _trained_on(folder := BoxFolder(path), _examples(folder))):
            inside = folder.files(*_SUFFIXES)
            around = [*islice(_files_around(folder.root), 50 * _FILES_TRIED)]
            return (
                _find_labels(folder, examples, inside)
                or _find_labels(folder, examples, (file for file in around if file.suffix.lower() in _SUFFIXES))
                or _find_masks(folder, examples, filter(IMAGES.matches, (*walk_files(folder.root), *around)))
            )
    return None


def _examples(folder: BoxFolder) -> list[Path]:
    return [*folder.photos, *folder.files(*SOUND_SUFFIXES)]


def _trained_on(folder: BoxFolder, examples: Iterable[Path]) -> list[Path]:
    """Labels do not matter for the examples to test on, or for those in a folder such as `good`."""
    return [
        file
        for file in examples
        if folder.part_of(file) in (None, "train") and file.parent.name.lower() not in _NORMAL_FOLDERS
    ]


def _files_around(root: Path) -> Iterator[Path]:
    """Yield the files beside a folder, and in folders of labels there. For `images/train`, go up one more level."""
    is_nested = any(part_named(name) or name.lower() in PHOTO_FOLDERS for name in root.parts[-2:])
    for parent in root.parents[: 1 + is_nested]:
        for entry in list_visible(parent) if os.access(parent, os.R_OK) else ():
            with suppress(OSError):
                if entry.is_file():
                    yield entry
                elif _LABEL_FOLDER.search(entry.name) and not root.is_relative_to(entry):
                    yield from filter(Path.is_file, walk_files(entry, 1))


def _find_labels(folder: BoxFolder, examples: Sequence[Path], files: Iterable[Path]) -> ForeignLabels | None:
    by_name = grouped((example.name, example) for example in examples)
    by_either = grouped((example.stem, example) for example in examples) | by_name
    other_stems = {example.stem for example in _examples(folder)} - by_either.keys()
    files = (file for file in files if file.stem not in other_stems and os.access(file, os.R_OK))
    for file in islice(files, _FILES_TRIED) if examples else ():
        is_inside, suffix = file.is_relative_to(folder.root), file.suffix.lower()
        if file.stem.lower() == "readme" or (is_inside and folder.part_of(file) not in (None, "train")):
            continue
        start = read_start(file, _START_BYTES)
        tool = next((tool for tool, pattern in _TOOLS.items() if pattern.search(start)), "")
        if suffix in _PACKED_TABLES:
            is_found = is_inside and bool(_MARKS.search(file.stem))
        elif file.stem in by_either:
            as_folder = rf'"\w+"\s*:\s*"{re.escape(file.parent.name)}"'
            is_found = bool(tool or _MARKS.search(re.sub(as_folder, "", start)))
        elif suffix in _TABLES and not tool:
            # The rows of an unrelated table may be numbered as the files are.
            is_found = _has_label_column(file, start, by_either if is_inside or _MARKS.search(file.stem) else by_name)
        elif tool and is_inside and not other_stems:
            is_found = suffix != ".txt"
        else:
            words = re.split(r'[\r\n\t"<>,;/\\]', unquote(read_start(file, MAX_LABEL_BYTES) if tool else start))
            # Label Studio puts a number and a dash before each name.
            is_named = any(word in by_name or word.partition("-")[2] in by_name for word in words)
            is_found = is_named and bool(tool or _MARKS.search(start))
        if is_found:
            return ForeignLabels(file, tool or f"{suffix[1:].upper()} in an unknown format")
    return None


def _has_label_column(file: Path, start: str, examples: Mapping[str, Sequence[Path]]) -> bool:
    """Whether a table lists examples, which are given by name, and says more of them than their folders do."""
    lines = start.replace("\0", "").splitlines()
    rows = [*csv.reader(lines, delimiter=next((each for each in "\t;," if each in "".join(lines[:3])), " "))]
    rows_by_folder = defaultdict[Path, list[list[str]]](list)
    for row in rows:
        paths = [path_names(cell) or ("",) for cell in row]
        titled = zip(paths, chain(rows[0], repeat("")), strict=False)
        names = (path for path, title in titled if not "".join(path).isdecimal() or _NUMBERS_FILES.search(title))
        if path := next((path for path in names if path[-1] in examples), None):
            example = max(examples[path[-1]], key=lambda example: example.parent.name in (*path, *row))
            rows_by_folder[example.parent].append(
                [example.parent.name if each == path and row[1:] else "/".join(each) for each in paths]
            )
    listed = [row for each in rows_by_folder.values() for row in each]
    if not listed or len(listed) < min(len(rows), len(examples) / 2) / 2:
        return False
    sizes = Counter(example.parent for example in set().union(*examples.values()))
    lists_some = len(start) < _START_BYTES // 2 and any(len(each) < sizes[key] for key, each in rows_by_folder.items())
    for column, title in islice(enumerate(chain(rows[0], repeat(""))), min(map(len, listed))):
        values = {row[column] for row in listed}
        are_classes = len(values) <= len(listed) / 4 and not any(each[:1].isdigit() for each in values - {"0", "1"})
        is_marked = bool(_MARKS.search(f"{file.stem} {title}"))
        varies = any(len({row[column] for row in each}) > 1 for each in rows_by_folder.values())
        is_news = any(row[column] != key.name for key, each in rows_by_folder.items() for row in each)
        is_label = (varies and (is_marked or are_classes)) or (is_marked and lists_some and is_news)
        if is_label and not _CIRCUMSTANCE.fullmatch(title):
            return True
    return False


def _find_masks(folder: BoxFolder, examples: Sequence[Path], images: Iterable[Path]) -> ForeignLabels | None:
    """Return a picture of few colours that is named after a photo, and by its folder or its ending as a mask."""
    photos = defaultdict[str, set[Path]](set)
    for photo in examples:
        photos[photo.stem].add(photo)
    for image in images:
        folder_names = Path(os.path.relpath(image, folder.root)).parts[:-1]
        stem = _MASK_ENDING.sub("", image.stem)
        is_mask = stem != image.stem or any(map(_LABEL_FOLDER.search, folder_names))
        if is_mask and photos[stem] - {image} and not any(part_named(name) in ("val", "test") for name in folder_names):
            with suppress(DataError), open_image(image) as picture:
                if "masks" in folder_names or picture.getcolors(_MAX_MASK_COLOURS):
                    return ForeignLabels(image, "masks")
    return None
