"""Notices labels that a job would not read, so that their photos or recordings are not taken for normal or empty ones."""

from __future__ import annotations

import csv
import os
import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from fog_learning.data.base import DataError
from fog_learning.data.boxes.coco import find_coco_files
from fog_learning.data.boxes.folder import BoxFolder, part_named, path_names, read_start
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
    r"(?i)(?<![a-z])(labels?|class(es|_?name|_?id|title)?|categor(y|ies)|target|defects?|faults?|annotations?|regions"
    r"|objects|b?box(es)?|x_?min|polygons?|truth)(?![a-z])"
    r'(?!"\s*:\s*(\[\s*\]|null|false|""|"(ok|good|normal|pass)"))'
    r'|:\s*"(bad|ng|nok|fail(ed)?|defective)"'
)
"""What a camera writes beside its photos, such as their exposure, has none of these words."""
_LABEL_FOLDER: Final = re.compile(r"(?i)label|annot|mask|segmentation|ground.?truth|^(gt|anns?|meta(data)?|xmls?)$")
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
        problem = f"seems to hold labels ({self.format}) that the job would not read; {advice}"
        return DataError(f"{self.file} {problem}", f"a file {problem}")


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
    """Yield the files of the two folders above, and those in their folders of labels, as `labels/train` for `images/train`."""
    for parent in root.parents[:2]:
        for entry in list_visible(parent) if os.access(parent, os.R_OK) else ():
            with suppress(OSError):
                if entry.is_file():
                    yield entry
                elif _LABEL_FOLDER.search(entry.name) and not root.is_relative_to(entry):
                    yield from filter(Path.is_file, walk_files(entry, 1))


def _find_labels(folder: BoxFolder, examples: Sequence[Path], files: Iterable[Path]) -> ForeignLabels | None:
    folders = defaultdict[str, set[Path]](set)
    for example in examples:
        folders[example.name].add(example.parent)
        folders[example.stem].add(example.parent)
    names = {example.name for example in examples}
    other_stems = {example.stem for example in _examples(folder)} - folders.keys()
    files = (file for file in files if file.stem not in other_stems and os.access(file, os.R_OK))
    for file in islice(files, _FILES_TRIED) if examples else ():
        is_inside, suffix = file.is_relative_to(folder.root), file.suffix.lower()
        if is_inside and folder.part_of(file) not in (None, "train"):
            continue
        start = read_start(file, _START_BYTES)
        tool = next((tool for tool, pattern in _TOOLS.items() if pattern.search(start)), "")
        if suffix in _PACKED_TABLES:
            is_found = is_inside and bool(_MARKS.search(file.stem))
        elif file.stem in folders:
            is_found = bool(tool or _MARKS.search(start))
        elif suffix in _TABLES and not tool:
            # Rows of any table may be numbered as the files are.
            is_found = _has_label_column(
                file, start, folders, names if not is_inside and not _MARKS.search(file.stem) else ()
            )
        else:
            words = re.split(r'[\r\n\t"<>,;/\\]', unquote(read_start(file, 1 << 22) if tool else start))
            is_named = not names.isdisjoint(words) or not names.isdisjoint(word.partition("-")[2] for word in words)
            is_found = bool(tool or _MARKS.search(start)) and is_named
            is_found |= is_inside and not other_stems and tool not in ("", "YOLO", "Audacity")
        if is_found:
            return ForeignLabels(file, tool or f"a {suffix[1:].upper()} file in an unknown format")
    return None


def _has_label_column(file: Path, start: str, folders: dict[str, set[Path]], full_names: Container[str]) -> bool:
    """Whether a table lists examples, with a column like a label that says more than their folders do."""
    lines = start.splitlines()
    delimiter = next((each for each in ",;\t" if each in "".join(lines[:3])), " ")
    header, *rows = [*csv.reader((line.replace("\0", "") for line in lines), delimiter=delimiter)] or [[]]
    values = defaultdict[int, defaultdict[Path, list[str]]](lambda: defaultdict(list))
    listed = 0
    for row in rows:
        cells = [(path_names(cell) or ("",))[-1] for cell in row]
        if name := next((cell for cell in cells if cell in (full_names or folders) and cell in folders), ""):
            listed += 1
            written = [each for each in folders[name] if any(each.name in path_names(cell) for cell in row)]
            for column, cell in enumerate(cells):
                values[column][min(written or folders[name])] += [cell] * (cell != name)
    for column, by_folder in values.items() if listed >= min(len(rows), len(folders) / 2) / 2 else ():
        cells = [cell for each in by_folder.values() for cell in each]
        has_words = len({*cells}) <= len(cells) / 4 and not any(cell[:1].isdigit() for cell in {*cells} - {"0", "1"})
        is_label = has_words or _MARKS.search(" ".join([file.stem, *header[column : column + 1]]))
        if is_label and any(len({*each}) > 1 for each in by_folder.values()):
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
