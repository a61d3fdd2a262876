"""Gives a user's own files to the nodes of `fogctl demo --data`. The files are neither copied nor changed."""

from __future__ import annotations

import os
import re
import shutil
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from fog_agent.shared.config import require_utf8_path
from fog_common.errors import ConfigError
from fog_common.ids import validate_id
from foglearn.choosing.local_data import name_for

MIN_PHOTOS_PER_CLASS: Final = 20
"""Photos are dealt to no more nodes than can each get this many of every class."""


def parse_data_options(options: Sequence[str]) -> dict[str, Path]:
    """Return the paths of `--data [NAME=]PATH` by the names of their data sets."""
    paths: dict[str, Path] = {}
    for option in options:
        name, equals, path_text = option.partition("=")
        if not equals or os.path.exists(option):
            name, path_text = "", option
        path = Path(os.path.abspath(os.path.expanduser(path_text)))
        if not path_text or not os.path.exists(path):
            raise ConfigError(f"--data: there is no file or folder {path_text!r}")
        require_utf8_path(path, "--data")
        name = validate_id(name, "--data: the name") if name else name_for(path)
        if name in paths:
            raise ConfigError(f"--data: two data sets are called {name}; name one, as in --data other={path_text}")
        paths[name] = path
    return paths


def node_count_of(paths: Sequence[Path]) -> int | None:
    """Return the highest N of the subfolders `agent-N`, or None if there is none."""
    folders = (folder for path in paths if path.is_dir() for folder in path.glob("agent-*"))
    return max(
        (int(match[1]) for folder in folders if (match := re.fullmatch(r"agent-(\d\d?)", folder.name))), default=None
    )


def share_among(nodes: Sequence[str], path: Path, links_folder: Path) -> dict[str, Path]:
    """Return the file or folder that each node gets of a data set. Some nodes may get none.

    A subfolder with a node's name is that node's. Photos are dealt out, as links in `links_folder`. Anything else goes
    to the first node as it is, because only its owner knows where a table or a set of label files can be cut.
    """
    if (count := node_count_of([path])) is not None:
        if count > len(nodes):
            raise ConfigError(f"--data: {path} has a folder for agent-{count}; pass --nodes {count}")
        return {node: path / node for node in nodes if (path / node).is_dir()}
    photos = _photos_if_nothing_else(path)
    smallest_class = min(Counter(photo.parent for photo in photos).values(), default=0)
    holders = nodes[: smallest_class // MIN_PHOTOS_PER_CLASS]
    if len(holders) < 2:
        return {nodes[0]: path}

    shutil.rmtree(links_folder, ignore_errors=True)
    photos_by_folder = defaultdict[Path, list[Path]](list)
    for photo in photos:
        photos_by_folder[photo.parent].append(photo)
    for siblings in photos_by_folder.values():
        # Neighbours in name order are often nearly the same picture, so they stay together.
        for position, photo in enumerate(siblings):
            link = links_folder / holders[position * len(holders) // len(siblings)] / photo.relative_to(path)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(photo)
    return {node: links_folder / node for node in holders}


def _photos_if_nothing_else(path: Path) -> list[Path]:
    """Return the photos below a folder, or none if it holds other files too, which may be their labels."""
    from fog_learning.data.class_folders import SYSTEM_FILE_NAMES, walk_files
    from fog_learning.data.images.folders import IMAGE_SUFFIXES

    if not path.is_dir():
        return []
    files = [file for file in walk_files(path) if file.name.lower() not in SYSTEM_FILE_NAMES]
    return files if all(file.suffix.lower() in IMAGE_SUFFIXES for file in files) else []
