"""Reads COCO JSON: lists of `images`, `categories` and `annotations`, whose `bbox` is left, top, width and height."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from fog_common.system.headroom import memory_shortage
from fog_common.system.text_encoding import decode_text
from fog_learning.data.base import DataError
from fog_learning.data.boxes.folder import BoxFolder, part_named, path_names, read_bytes, read_start
from fog_learning.data.boxes.photo_labels import (
    NO_PHOTO,
    TWICE_LABELLED,
    Edges,
    PartList,
    PhotoLabels,
    declared_size,
    label_error,
    parse_numbers,
    polygon_edges,
)

MAX_COCO_BYTES: Final = 512 << 20
_MEMORY_PER_BYTE: Final = 6
"""About how much memory parsing takes for each byte of an ordinary file."""
_MEMORY_PER_OBJECT: Final = 200
_MEMORY_PER_LIST: Final = 100
_START_BYTES: Final = 1 << 20
_OTHER_TASKS: Final = ("captions_", "person_keypoints_", "stuff_", "panoptic_", "labels_", "image_info_")
"""The files that COCO and CVAT put beside `instances_*.json`."""


def find_coco_files(folder: BoxFolder) -> list[Path]:
    files = folder.files(".json")
    if any(file.name.startswith("instances_") for file in files):
        files = [file for file in files if not file.name.startswith(_OTHER_TASKS)]
    return [file for file in files if _is_coco(read_start(file, _START_BYTES))]


def _is_coco(start: str) -> bool:
    """Whether a file's start has the keys of any of the three lists, which come in any order."""
    keys = (('"images"', '"file_name"'), ('"annotations"', '"image_id"'), ('"images"', '"categories"'))
    return not start.lstrip().startswith(("[", '"')) and any(
        first in start and second in start for first, second in keys
    )


def read_coco(folder: BoxFolder, files: list[Path]) -> tuple[dict[Path, PhotoLabels], list[PartList]]:
    """Return the labels of each photo that the files list, and the parts that the files' names stand for."""
    labels: dict[Path, PhotoLabels] = {}
    lists = []
    for file in files:
        file_labels = _read_file(folder, file)
        for photo, photo_labels in file_labels.items():
            if photo not in labels or not labels[photo].names:
                labels[photo] = photo_labels
            elif (labels[photo].names, labels[photo].edges) != (photo_labels.names, photo_labels.edges):
                folder.note_files(TWICE_LABELLED, file)
        if part := part_named(file.stem):
            lists.append(PartList(part, file, list(file_labels)))
    return labels, lists


def _read_file(folder: BoxFolder, file: Path) -> dict[Path, PhotoLabels]:
    content = _parse(file)
    names = {key: category.get("name") for key, category in _by_id(file, content, "categories").items()}
    labels: dict[Path, PhotoLabels] = {}
    labels_by_id: dict[str, PhotoLabels | None] = {}
    for key, image in _by_id(file, content, "images").items():
        written = image.get("file_name")
        if not isinstance(written, str):
            raise label_error(file, "has an image without a file_name; export it again as COCO JSON")
        labels_by_id[key] = None
        if (photo := folder.find_photo(written, file, part_named(file.stem))) is None:
            address = written.partition("?")[0]  # the query of a signed link is a credential
            folder.note_files(NO_PHOTO, file / "".join(path_names(address)[-1:])[:100])
            continue
        if photo in labels:
            folder.note_files("photos that are listed twice get the boxes of both entries", photo)
        size = declared_size(image.get("width"), image.get("height"))
        labels_by_id[key] = labels.setdefault(photo, PhotoLabels(file, True, size))
    for position, annotation in enumerate(_entries(file, content, "annotations"), 1):
        if (image_id := _id_text(annotation.get("image_id"))) not in labels_by_id:
            folder.note_files("annotations whose image_id is not among the images are left out", file)
        elif (photo_labels := labels_by_id[image_id]) is None:
            continue
        elif annotation.get("iscrowd") in (1, "1") and "attributes" not in annotation:  # CVAT marks every mask so
            folder.note_files("boxes around crowds (iscrowd) are left out", file)
        elif (edges := _edges(file, position, annotation)) is None:
            folder.note_files("annotations with neither a box nor a polygon are left out", file)
        else:
            name = names.get(_id_text(annotation.get("category_id")))
            if not isinstance(name, str | int):
                raise _annotation_error(file, position, "has a category_id that is not named in categories; add it")
            attributes = annotation.get("attributes")
            photo_labels.add(str(name), edges, attributes.get("rotation") if isinstance(attributes, dict) else None)
    return labels


def _parse(file: Path) -> dict[str, Any]:
    size = file.stat().st_size
    if size <= MAX_COCO_BYTES and (shortage := memory_shortage(_parsing_bytes(file, size))):
        raise DataError(
            f"{file} takes {shortage}; export the labels as YOLO text files",
            "a label file is too large for the memory; export the labels as YOLO text files",
        )
    try:
        content: dict[str, Any] = json.loads(decode_text(read_bytes(file, MAX_COCO_BYTES)), object_hook=_shrink)
    except (ValueError, RecursionError) as error:
        location = f"{file}, line {error.lineno}," if isinstance(error, json.JSONDecodeError) else file
        raise label_error(location, "is not complete and valid JSON; export or copy it again") from None
    return content


def _parsing_bytes(file: Path, size: int) -> int:
    """Estimate the memory for parsing. Tiny objects and lists take far more of it than their text suggests."""
    needed_bytes = 2 * size  # the content, and its text
    with file.open("rb") as stream:
        while chunk := stream.read(_START_BYTES):
            needed_bytes += _MEMORY_PER_OBJECT * chunk.count(b"{") + _MEMORY_PER_LIST * chunk.count(b"[")
    return max(needed_bytes, _MEMORY_PER_BYTE * size)


def _shrink(entry: dict[str, Any]) -> dict[str, Any]:
    """Drop an annotation's outline if it has a box, since outlines take most of the memory."""
    if entry.get("bbox") and entry["bbox"] != [0, 0, 0, 0]:
        entry.pop("segmentation", None)
    return entry


def _entries(file: Path, content: dict[str, Any], key: str) -> list[dict[str, Any]]:
    entries = content.get(key) or []
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise label_error(file, f"has {key} that are not a list of objects; export it again as COCO JSON")
    return entries


def _by_id(file: Path, content: dict[str, Any], key: str) -> dict[str, dict[str, Any]]:
    entries: dict[str, dict[str, Any]] = {}
    for entry in _entries(file, content, key):
        entry_id = _id_text(entry.get("id"))
        if not entry_id or entries.setdefault(entry_id, entry) != entry:
            raise label_error(file, f"has {key} without an id of their own; keep each export in a file of its own")
    return entries


def _id_text(value: object) -> str:
    """Return an id in one form, since scripts write 7, 7.0 and "7". Anything else gives an empty text."""
    return str(value).removesuffix(".0") if isinstance(value, str | int | float) else ""


def _edges(file: Path, position: int, annotation: dict[str, Any]) -> Edges | None:
    outline = annotation.get("segmentation")
    if isinstance(outline, list) and outline:
        polygons = [polygon for polygon in outline if isinstance(polygon, list)] or [outline]
        points = parse_numbers(value for polygon in polygons for value in polygon)
        if points is None or len(points) % 2:
            raise _annotation_error(file, position, "has a polygon that is not pairs of numbers; correct it")
        return polygon_edges(points) if points else None
    if not (written := annotation.get("bbox")):
        return None
    box = parse_numbers(written) if isinstance(written, list) else None
    if box is None or len(box) != 4:
        raise _annotation_error(file, position, "has a bbox that is not left, top, width and height; correct it")
    return box[0], box[1], box[0] + box[2], box[1] + box[3]


def _annotation_error(file: Path, position: int, problem: str) -> DataError:
    return label_error(f"{file}, row {position} of annotations,", problem)
