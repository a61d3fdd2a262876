"""Reads the files that accompany YOLO labels: the class names, and the parts that `data.yaml` names."""

from __future__ import annotations

import re
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from fog_common.system.text_encoding import decode_text
from fog_learning.data.boxes.folder import PART_BY_WORD, BoxFolder, path_names, read_bytes, read_start, shared_depth
from fog_learning.data.boxes.parts import read_photo_list
from fog_learning.data.boxes.photo_labels import PartList, label_error

NAME_FILES: Final = ("classes.txt", "labels.txt", "_classes.txt", "predefined_classes.txt")
MAX_YAML_BYTES: Final = 1 << 20
_NAMES_KEY: Final = re.compile(r"""\b(names|nc)["']? *:""")
MAX_PATHS_PER_PART: Final = 200


class YoloSettings(NamedTuple):
    source: Path
    names: dict[int, str]
    has_keypoints: bool = False
    """Whether the numbers after a box are points on the object, rather than more corners of a polygon."""
    paths_by_key: dict[str, Any] | None = None
    """What a YAML file says under `path`, and under keys such as `train`."""


def read_settings(folder: BoxFolder) -> list[YoloSettings]:
    """Return what each file with class names says. YAML files come first, and `data.yaml` first among them."""
    yaml_files = sorted(folder.files(".yaml", ".yml"), key=lambda file: file.stem not in ("data", "dataset"))
    settings = [entry for file in yaml_files if folder.named_yaml in (None, file) and (entry := _read_yaml(file))]
    if folder.named_yaml and not settings:
        raise label_error(folder.named_yaml, "lacks the key `names`; add the class names, or name the folder instead")
    name_files = [file for name in NAME_FILES for file in folder.files(".txt") if file.name.lower() == name]
    for file in (*folder.files(".names", ".labels"), *name_files):
        settings.append(YoloSettings(file, dict(enumerate(decode_text(read_bytes(file)).strip().splitlines()))))
    return settings


def nearest_settings(folder: BoxFolder, all_settings: list[YoloSettings], label_file: Path) -> YoloSettings | None:
    """Return the names that apply to a label file, since labelImg numbers the classes of each folder on its own."""
    distances = [
        ((-shared_depth(settings.source, label_file), len(settings.source.parts)), settings)
        for settings in all_settings
        if settings.names
    ]
    if not distances:
        return None
    best, nearest = min(distances, key=itemgetter(0))
    for distance, other in distances:
        is_rival = distance == best or (other.paths_by_key and label_file.is_relative_to(other.source.parent))
        if is_rival and other.names != nearest.names:
            folder.note(
                f"the class names are those of {folder.shown(nearest.source)}, "
                f"although {folder.shown(other.source)} has others"
            )
    return nearest


def _read_yaml(file: Path) -> YoloSettings | None:
    if not _NAMES_KEY.search(read_start(file, MAX_YAML_BYTES)):
        return None
    try:
        # This loader keeps every value as text, so that a class may be called `no` or `007`.
        content = yaml.load(decode_text(read_bytes(file, MAX_YAML_BYTES)), yaml.BaseLoader)
    except (yaml.YAMLError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        raise label_error(f"{file}, line {mark.line + 1}," if mark else file, "is not valid YAML; correct it") from None
    if not isinstance(content, dict):
        return None
    names = content.get("names", [] if "nc" in content else None)  # `nc` alone is the number of nameless classes
    if not isinstance(names, list | dict):
        return None
    pairs = list(names.items() if isinstance(names, dict) else ((str(key), name) for key, name in enumerate(names)))
    if not all(key.isdecimal() and len(key) < 10 and isinstance(name, str) for key, name in pairs):
        raise label_error(file, "has names that are neither a list nor a name for each class number; correct them")
    paths = {key: value for key, value in content.items() if key.lower() in (*PART_BY_WORD, "path") and value}
    return YoloSettings(file, {int(key): name for key, name in pairs}, "kpt_shape" in content, paths)


def yaml_part_lists(folder: BoxFolder, all_settings: list[YoloSettings]) -> list[PartList]:
    """Return the parts that the first YAML file of each folder names, as folders or as files that list photos."""
    first_by_folder = {entry.source.parent: entry for entry in reversed(all_settings) if entry.paths_by_key}
    places = folder.photo_folders | set(folder.files(".txt"))
    lists = []
    for source, _, _, paths_by_key in first_by_folder.values():
        paths = dict(paths_by_key or {})
        base = paths.pop("path", "")
        for key, value in paths.items():
            for written in value[:MAX_PATHS_PER_PART] if isinstance(value, list) else [value]:
                if not isinstance(written, str) or written in ("null", "~"):
                    continue
                path = f"{base}/{written}" if isinstance(base, str) and path_names(written) else written
                if (place := _find_place(source, path, places)) is None:
                    folder.note(f"what {folder.shown(source)} names under {key} is not in the folder")
                    continue
                photos = [photo for photo in folder.photos if photo.parts[: len(place.parts)] == place.parts]
                lists.append(PartList(PART_BY_WORD[key.lower()], place, photos or read_photo_list(folder, place)))
    return [part_list for part_list in lists if part_list.photos]


def _find_place(source: Path, written: str, places: set[Path]) -> Path | None:
    """Return the folder or list beside `source` with the longest ending of this path, which may be another machine's."""
    names = path_names(written)[-10:]
    endings = [source.parent.joinpath(*names[start:]) for start in range(len(names))]
    # `test/images` does not mean `images`.
    if len(names) > 1 and names[-2].lower() in PART_BY_WORD and names[-1].lower() == "images":
        endings.pop()
    return next((place for place in endings or [source.parent] if place in places), None)
