"""Reads YOLO text files: one for each photo, with a class number, a centre, a width and a height on each line.

The numbers are fractions of the photo. A file such as `data.yaml` or `classes.txt` names the classes.
"""

from __future__ import annotations

from collections.abc import Container
from pathlib import Path
from typing import Final

from fog_common.system.text_encoding import decode_text
from fog_learning.data.boxes.folder import BoxFolder, read_bytes, read_start
from fog_learning.data.boxes.photo_labels import (
    NO_PHOTO,
    TWICE_LABELLED,
    PhotoLabels,
    centred_edges,
    label_error,
    parse_numbers,
    polygon_edges,
)
from fog_learning.data.boxes.yolo_settings import NAME_FILES, YoloSettings, nearest_settings

MAX_FRACTION: Final = 2.0
"""A larger number cannot be a fraction, even of a box that reaches beyond the edge."""


def find_yolo_files(folder: BoxFolder) -> list[Path]:
    return [file for file in folder.files(".txt") if file.name.lower() not in NAME_FILES]


def is_yolo(file: Path) -> bool:
    """Whether a file starts with a class number and at least four more numbers."""
    fields = next(iter(read_start(file).strip().splitlines()), "").split()
    return len(fields) >= 5 and fields[0].removesuffix(".0").isdecimal() and parse_numbers(fields[:5]) is not None


def read_yolo(
    folder: BoxFolder, files: list[Path], all_settings: list[YoloSettings], done: Container[Path]
) -> dict[Path, PhotoLabels]:
    """Return the labels of each photo that has a text file and is not in `done`."""
    photos = folder.photos_of(files)
    labels: dict[Path, PhotoLabels] = {}
    settings_by_folder: dict[Path, YoloSettings | None] = {}
    for file in files:
        if (photo := photos.get(file)) is None:
            if is_yolo(file):
                folder.note_files(NO_PHOTO, file)
        elif photo in labels:
            folder.note_files(TWICE_LABELLED, file)
        elif photo not in done:
            if file.parent not in settings_by_folder:
                settings_by_folder[file.parent] = nearest_settings(folder, all_settings, file)
            labels[photo] = _read_file(folder, file, settings_by_folder[file.parent])
    return labels


def _read_file(folder: BoxFolder, file: Path, settings: YoloSettings | None) -> PhotoLabels:
    labels = PhotoLabels(file, False)
    for line_number, line in enumerate(decode_text(read_bytes(file)).splitlines(), 1):
        if not (fields := line.partition("#")[0].split()):
            continue
        location = f"{file}, line {line_number},"
        numbers = parse_numbers(fields)
        if numbers is None or len(numbers) < 5 or numbers[0] < 0 or not numbers[0].is_integer():
            raise label_error(
                location,
                "does not hold a class number, the centre, the width and the height, with spaces between them and "
                "decimal points; correct it, or export the labels again in the YOLO format",
            )
        has_keypoints = (settings and settings.has_keypoints) or _ends_in_keypoints(numbers)
        coordinates = numbers[1:5] if has_keypoints else numbers[1:]
        if len(coordinates) % 2:
            folder.note_files("the last number of a line, such as a confidence, is ignored", file)
            coordinates.pop()
        if max(coordinates) > MAX_FRACTION:
            raise label_error(
                location, "seems to hold pixels, but YOLO takes fractions; divide by the width and height of the photo"
            )
        edges = polygon_edges(coordinates) if len(coordinates) > 4 else centred_edges(*coordinates)
        labels.add(_class_name(folder, location, int(numbers[0]), settings), edges)
    return labels


def _class_name(folder: BoxFolder, location: str, number: int, settings: YoloSettings | None) -> str:
    if settings is None:
        folder.note(
            "the classes have numbers but no names, so a number must mean the same on every node; "
            "to name them, add a file classes.txt with a name on each line"
        )
        return str(number)
    if not (name := settings.names.get(number)):
        raise label_error(
            location, "has a class number without a name; add it to the class names, which count from zero"
        )
    return name


def _ends_in_keypoints(numbers: list[float]) -> bool:
    """Whether the box is followed by points, each with a visibility of 0, 1 or 2. No polygon has a corner at 2."""
    visibilities = set(numbers[7::3])
    return len(numbers) % 3 == 2 and 2 in visibilities and visibilities <= {0, 1, 2}
