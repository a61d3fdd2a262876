"""Reads Pascal VOC: an XML file for each photo."""

from __future__ import annotations

import re
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from fog_common.system.text_encoding import decode_text
from fog_learning.data.boxes.folder import BoxFolder, read_bytes, read_start
from fog_learning.data.boxes.photo_labels import (
    NO_PHOTO,
    TWICE_LABELLED,
    PhotoLabels,
    declared_size,
    label_error,
    parse_numbers,
)

_ROOT_TAG: Final = re.compile(r"<(!DOCTYPE\s+)?annotation[\s>/\[]")
_ENCODING: Final = re.compile(rb"""<\?xml[^>]*encoding=["']([\w-]+)""")
_CVAT_ROTATION: Final = "attributes/attribute[name='rotation']/value"
_EDGE_TAGS: Final = ("xmin", "ymin", "xmax", "ymax")


def is_voc(file: Path) -> bool:
    return _ROOT_TAG.search(read_start(file)) is not None


def read_voc(folder: BoxFolder, files: list[Path], done: Container[Path]) -> dict[Path, PhotoLabels]:
    """Return the labels of each photo that has an XML file and is not in `done`.

    A file belongs to the photo of its own name. Its `filename` is often stale, so it counts only if there is none.
    """
    photos = folder.photos_of(files)
    labels: dict[Path, PhotoLabels] = {}
    for file in sorted(files, key=lambda file: file not in photos):
        if photos.get(file) in done or (file not in photos and not is_voc(file)):
            continue
        annotation = _parse(file)
        if annotation.tag != "annotation":
            continue
        photo = photos.get(file) or folder.find_photo(annotation.findtext("filename") or "", file)
        if photo is None or (file not in photos and photo in labels):
            folder.note_files(NO_PHOTO, file)
        elif photo in labels:
            folder.note_files(TWICE_LABELLED, file)
        elif photo not in done:
            labels[photo] = _photo_labels(folder, file, annotation)
    return labels


def _parse(file: Path) -> ElementTree.Element:
    content = read_bytes(file)
    text = decode_text(content)
    if (declared := _ENCODING.match(content)) and text.encode() != content:  # it is not UTF-8
        with suppress(LookupError, ValueError):
            text = content.decode(declared[1].decode())
    if "<!ENTITY" in text:  # entities can expand without bound, and can name other files
        raise label_error(file, "declares XML entities, which no labelling tool writes; remove its DOCTYPE")
    try:
        return ElementTree.fromstring(text.strip() or "<annotation/>")
    except (ElementTree.ParseError, ValueError) as error:
        location = f"{file}, line {error.position[0]}," if isinstance(error, ElementTree.ParseError) else file
        raise label_error(location, "is not complete and valid XML; export or copy it again") from None


def _photo_labels(folder: BoxFolder, file: Path, annotation: ElementTree.Element) -> PhotoLabels:
    size = declared_size(annotation.findtext("size/width"), annotation.findtext("size/height"))
    labels = PhotoLabels(file, True, size)
    for entry in annotation.findall("object"):  # the `part` elements inside an object, such as hands, are no objects
        if (box := entry.find("bndbox")) is None:
            folder.note_files("objects without a bndbox are left out", file)
            continue
        edges = parse_numbers((box.findtext(tag) or "").replace(",", ".") for tag in _EDGE_TAGS)
        if edges is None:
            raise label_error(file, "has a bndbox that lacks a number for xmin, ymin, xmax or ymax; correct it")
        if (entry.findtext("difficult") or "").strip() == "1":
            folder.note_files("objects that are marked as difficult count like the others", file)
        rotation = None if entry.find("attributes") is None else entry.findtext(_CVAT_ROTATION)
        labels.add(entry.findtext("name") or "", (edges[0], edges[1], edges[2], edges[3]), rotation)
    return labels
