"""Notices label files that we cannot read, so that their photos are not taken for normal ones, or for empty ones."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from fog_learning.data.base import DataError
from fog_learning.data.boxes.coco import find_coco_files
from fog_learning.data.boxes.folder import BoxFolder, read_start
from fog_learning.data.boxes.voc import is_voc
from fog_learning.data.images.folders import IMAGE_SUFFIXES

_FILES_TRIED: Final = 2000
_START_BYTES: Final = 1 << 16
_SUFFIXES: Final = (".json", ".jsonl", ".ndjson", ".manifest", ".xml", ".csv")
_TOOLS: Final = {
    "LabelMe": re.compile(r'"shapes"\s*:\s*\[\s*\{'),
    "CVAT": re.compile(r"<(box|polygon|polyline|points|ellipse|mask|tag|track)\b[^<>]{0,200}\blabel="),
    "Label Studio": re.compile(r'"(from_name|rectanglelabels|polygonlabels|annotation_id)"'),
    "VGG Image Annotator": re.compile(r"shape_attributes"),
}
_MARKS: Final = re.compile(
    r"(?i)\b(labels?|class(es|_?name|_?id|title)?|defects?|annotations?|regions|objects|b?box(es)?|x_?min|polygons?)\b"
    r'(?!"\s*:\s*(\[\s*\]|null|false|""|"(ok|good|normal|pass)"))'
)
"""What a camera writes beside its photos, such as their exposure, has none of these words."""
_NORMAL_FOLDERS: Final = frozenset(["good", "ok", "normal"])


class ForeignLabels(NamedTuple):
    file: Path
    tool: str
    """It is empty for an unknown one."""

    @property
    def error(self) -> DataError:
        format_name = f"{self.tool}'s own format" if self.tool else "an unknown format"
        advice = (
            "export the labels as COCO JSON, YOLO or Pascal VOC, or sort the photos into a folder for each class. "
            "If all photos are normal, move the label files out of the folder"
        )
        return DataError(
            f"{self.file} seems to label photos in {format_name}, which foglearn does not read; {advice}",
            f"a file seems to label photos in {format_name}, which foglearn does not read; {advice}",
        )


def find_foreign_labels(folder: BoxFolder, photos: Iterable[Path]) -> ForeignLabels | None:
    """Return a file that marks some of these photos. Those to test on, or in a folder such as `good`, do not count."""
    photos = [
        photo
        for photo in photos
        if folder.part_of(photo) in (None, "train") and photo.parent.name.lower() not in _NORMAL_FOLDERS
    ]
    names = {photo.name for photo in photos}
    stems = names | {photo.stem for photo in photos}
    files = [file for file in folder.files(*_SUFFIXES) if folder.part_of(file) in (None, "train")] if photos else []
    other_stems = {photo.stem for photo in folder.photos} - stems
    known = set(find_coco_files(folder)) if files else set()
    for file in [file for file in files if file not in known and file.stem not in other_stems][:_FILES_TRIED]:
        start = read_start(file, _START_BYTES)
        tool = next((tool for tool, pattern in _TOOLS.items() if pattern.search(start)), "")
        if not tool and (not _MARKS.search(start) or is_voc(file)):
            continue
        if file.stem in stems or not names.isdisjoint(_photo_names(start)) or (tool and not other_stems):
            return ForeignLabels(file, tool)
    return None


def foreign_labels_in(path: Path) -> ForeignLabels | None:
    if not path.is_dir():
        return None
    try:
        folder = BoxFolder(path)
        return find_foreign_labels(folder, folder.photos)
    except (DataError, OSError):
        return None


def _photo_names(text: str) -> set[str]:
    return {unquote(word) for word in re.split(r'[\r\n\t"<>,;/\\]', text) if word.lower().endswith(IMAGE_SUFFIXES)}
