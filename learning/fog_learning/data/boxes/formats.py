"""Recognises the label formats in a folder, and reads the labels of each photo from one of them."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from fog_learning.data.base import DataError
from fog_learning.data.boxes.coco import find_coco_files, read_coco
from fog_learning.data.boxes.folder import PHOTO_FOLDERS, BoxFolder
from fog_learning.data.boxes.foreign_labels import find_foreign_labels
from fog_learning.data.boxes.parts import read_part_lists
from fog_learning.data.boxes.photo_labels import PartList, PhotoLabels
from fog_learning.data.boxes.voc import is_voc, read_voc
from fog_learning.data.boxes.yolo import find_yolo_files, is_yolo, read_yolo
from fog_learning.data.boxes.yolo_settings import read_settings, yaml_part_lists

DOCS_HINT: Final = "see `fogctl docs train-a-detector`"
DETECTOR_HINT: Final = (
    f"its photos are labelled with boxes; to learn to find these objects, set `model: {{name: detector}}`; {DOCS_HINT}"
)
MANY_UNLABELLED: Final = 0.1
"""If more than this share of the photos has no label file, the user may not have finished labelling."""
_FILES_TRIED: Final = 200
"""This many files of a kind are opened to see whether a folder has boxes."""


class FolderLabels(NamedTuple):
    by_photo: dict[Path, PhotoLabels]
    """The labels of every photo of the data set, including the photos without objects."""
    part_lists: list[PartList]


def open_folder(path: Path) -> BoxFolder:
    """List a data set's folder. Users of YOLO are used to naming its `data.yaml` instead."""
    if path.is_dir() or path.suffix.lower() in (".yaml", ".yml"):
        return BoxFolder(path)
    advice = f"a detector needs the folder that holds the photos and their label files; {DOCS_HINT}"
    raise DataError(f"{path} is a file; {advice}", f"it is a file; {advice}")


def holds_box_labels(path: Path) -> bool:
    """Whether a path has photos and label files with boxes. It reads little, and raises no error."""
    try:
        folder = open_folder(path)
        if not folder.photos:
            return False
        stems = {photo.stem for photo in folder.photos}
        texts = [file for file in find_yolo_files(folder) if file.stem in stems]
        written_texts = [file for file in texts if file.stat().st_size]
        return bool(
            any(map(is_voc, folder.files(".xml")[:_FILES_TRIED]))
            or any(map(is_yolo, written_texts[:_FILES_TRIED]))
            or find_coco_files(folder)
            or (texts and not written_texts)
            or _is_yolo_without_files(folder)
        )
    except (DataError, OSError):
        return False


def read_labels(folder: BoxFolder) -> FolderLabels:
    """Read the labels in every format. A photo that has several takes COCO JSON, or else Pascal VOC."""
    if not folder.photos:
        advice = f"a detector needs photos and their label files in one folder; {DOCS_HINT}"
        raise DataError(f"{folder.root} holds no photos; {advice}", f"it holds no photos; {advice}")
    coco_files, xml_files, texts = find_coco_files(folder), folder.files(".xml"), find_yolo_files(folder)
    coco, coco_lists = read_coco(folder, coco_files)
    voc = read_voc(folder, xml_files, coco)
    has_others = bool(coco or voc)
    has_yolo = any(map(is_yolo, texts[:_FILES_TRIED])) if has_others else bool(texts)
    has_voc = bool(voc) or any(map(is_voc, xml_files[:_FILES_TRIED]))
    settings = read_settings(folder) if has_yolo or not has_others else []
    yaml_lists = yaml_part_lists(folder, settings)
    foreign = _photos_of_other_data_sets(folder, yaml_lists)
    yolo = read_yolo(folder, texts, settings, coco.keys() | voc.keys() | foreign) if has_yolo else {}
    labels = coco | voc | yolo
    if not labels and (coco_files or has_voc or any(map(is_yolo, texts[:_FILES_TRIED]))):
        advice = "put the photos into the folder, under the names that they had when they were labelled"
        raise DataError(
            f"{folder.root}: none of its labels belongs to one of its photos; {advice}",
            f"none of its labels belongs to one of its photos; {advice}",
        )
    if not labels and not _is_yolo_without_files(folder):
        unread = find_foreign_labels(folder, folder.photos)
        raise unread.error if unread else _no_labels_error(folder)
    formats = [name for name, found in (("COCO JSON", coco), ("Pascal VOC", has_voc), ("YOLO", has_yolo)) if found]
    if len(formats) > 1:
        folder.note(f"the labels are in {' and '.join(formats)}, and each photo takes the first of these that it has")
    lists = yaml_lists if foreign else _with_list_files(folder, coco_lists or yaml_lists)
    if coco and not (voc or yolo):
        folder.note_files("left out, as in no COCO file", *(photo for photo in folder.photos if photo not in coco))
    else:
        labels |= _photos_without_file(folder, labels, lists, foreign)
    folder.note_files("left out, as the YAML file does not name them", *sorted(foreign))
    return FolderLabels({photo: entry for photo, entry in labels.items() if photo not in foreign}, lists)


def _photos_of_other_data_sets(folder: BoxFolder, yaml_lists: list[PartList]) -> set[Path]:
    """Return the photos that are in no part of the YAML file that the user has named in place of a folder."""
    if folder.named_yaml is None or not any(part_list.part == "train" for part_list in yaml_lists):
        return set()
    return set(folder.photos).difference(*(part_list.photos for part_list in yaml_lists))


def _with_list_files(folder: BoxFolder, lists: list[PartList]) -> list[PartList]:
    """Add files such as `test.txt` for the parts that these lists lack."""
    parts = {part_list.part for part_list in lists}
    return [*lists, *(part_list for part_list in read_part_lists(folder) if part_list.part not in parts)]


def _photos_without_file(
    folder: BoxFolder, labels: dict[Path, PhotoLabels], lists: list[PartList], foreign: set[Path]
) -> dict[Path, PhotoLabels]:
    """Return the photos that have no label file because they show no objects. They lie among those that have one."""
    labelled_folders = {photo.parent for photo in labels}
    labelled_names = {photo.with_suffix("") for photo in labels} if len(labels) < len(folder.photos) else set()
    listed = {photo for part_list in lists for photo in part_list.photos}
    empty = {}
    for photo in folder.photos:
        if photo in labels or photo in foreign:
            continue
        if photo.with_suffix("") in labelled_names:
            folder.note_files("left out, as the label file belongs to another photo of that name", photo)
        elif photo.parent in labelled_folders or photo in listed or _has_photo_folder(folder, photo):
            empty[photo] = PhotoLabels(photo, False)
        else:
            folder.note_files("left out, as no photo in their folder has a label file", photo)
    # A file about all photos may only be another export of the same labels, and list the empty photos too.
    if (unread := find_foreign_labels(folder, empty)) and unread.file.stem in {photo.stem for photo in empty}:
        raise unread.error
    are_many = len(empty) > MANY_UNLABELLED * (len(labels) + len(empty))
    folder.note_files(
        "photos without a label file count as showing no objects; remove those that are not labelled yet",
        *(photo for photo in empty if are_many or photo.parent not in labelled_folders),
    )
    return empty


def _is_yolo_without_files(folder: BoxFolder) -> bool:
    """Whether the folder has YOLO's layout and class names. Folders of classes may have a `classes.txt` too."""
    return _has_photo_folder(folder, *folder.photos) and any(
        settings.paths_by_key is not None or (settings.source.parent / "labels").is_dir()
        for settings in read_settings(folder)
    )


def _has_photo_folder(folder: BoxFolder, *photos: Path) -> bool:
    """Whether any of the photos lies below a folder such as `images`."""
    return any(name.lower() in PHOTO_FOLDERS for photo in photos for name in folder.folders_of(photo))


def _no_labels_error(folder: BoxFolder) -> DataError:
    advice = (
        "a detector needs boxes around the objects: draw them in a labelling tool, and export them as COCO JSON, "
        "YOLO text files or Pascal VOC"
    )
    if folder.root.name.lower() in PHOTO_FOLDERS:
        advice = f"if it is part of an export, name the folder above it, which has the labels too; otherwise {advice}"
    if len({photo.parent for photo in folder.photos}) > 1:
        advice += "; to tell folders of classes apart, choose a classifier such as `model: {name: ridge}`"
    else:
        advice += "; if the photos show no objects, add an empty text file of the same name as one of them"
    advice += f"; {DOCS_HINT}"
    return DataError(
        f"{folder.root} holds photos but no label files; {advice}", f"it holds photos but no label files; {advice}"
    )
