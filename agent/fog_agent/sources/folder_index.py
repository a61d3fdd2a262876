"""Finds the photos that are new or have changed in a folder and its subfolders.

It polls, because a folder on a file server sends no notifications. A poll stays cheap among many old photos: it lists
only the folders that have changed. Overwriting a file does not change its folder, so each poll also looks at the files
that were written last, and at a few of the others in turn.
"""

from __future__ import annotations

import heapq
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from fog_agent.sources.folder_log import FolderLog
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fog_learning.data.system_folders import is_system_name

RECENT_FILES: Final = 32
OTHER_FILES_PER_POLL: Final = 200
MAX_CLOCK_LEAD_NS: Final = 60 * 10**9
MAX_MISSED_PHOTOS: Final = 1000
MAX_MISSED_AGE_NS: Final = 3600 * 10**9
"""Of the photos that came while the node was down, only so many are answered, and none older than this."""
MOVE_S: Final = 10.0
"""A move may show in its two folders at different polls."""
TIMESTAMP_STEP_S: Final = 2.0
"""The coarsest step of a file system's clock. A folder can change twice within it and keep its timestamp."""


@dataclass
class _Folder:
    stamp: int | None = None
    list_again_at: float | None = None
    photos: dict[str, int | None] = field(default_factory=dict)
    subfolders: set[str] = field(default_factory=set)


def file_stamp(status: os.stat_result) -> int:
    """Return a number that changes when the file is written or replaced."""
    return hash((status.st_ino, status.st_size, status.st_mtime_ns))


class FolderIndex:
    """Knows the photos under `root` by their relative paths. It follows no link, and skips system names."""

    def __init__(self, root: str, on_fault: Callable[[str, str], None], log: FolderLog | None = None) -> None:
        self._log = log
        self.missed: dict[str, float] = {}
        """When each photo came that the latest poll has reported from the time before the start."""
        self.left_out = 0
        """The number of such photos that were too many or too old."""
        self._root = root
        self._on_fault = on_fault
        self._identity: tuple[int, int] | None = None
        self._old_until_ns = time.time_ns()
        self._has_polled = False
        self._folders: dict[str, _Folder] = {}
        self.recent: list[str] = []
        """The photos that were written last, newest first. The list is only replaced, so any thread may read it."""
        self._others: Iterator[str] = iter(())
        self._unread: set[str] = set()
        """The photos that were reported, but not yet marked as seen."""
        self.queued: set[int | None] = set()
        """The stamps of the photos that still wait for their turn, and so are new wherever they move."""
        self._gone: dict[int | None, float] = {}
        """When each photo that needs no answer has left its place, by its stamp, which a move keeps."""

    def poll(self, now: float) -> list[str]:
        """Return the photos that have appeared or changed, oldest first. Raises OSError if the root is unreadable."""
        polled_at_ns = time.time_ns()
        is_first_poll, self._has_polled = not self._has_polled, True
        root_status = os.stat(self._root)
        identity = (root_status.st_dev, root_status.st_ino)
        changed: dict[str, int] = {}
        self._walk(root_status, now, changed)
        for path in [*self.recent, *self._next_others()]:
            self._look_at(path, changed)
        latest = heapq.nlargest(RECENT_FILES, changed, key=changed.__getitem__)
        self.recent = list(dict.fromkeys(latest + self.recent))[:RECENT_FILES]
        is_new_mount = identity != self._identity
        missed = self._missed(changed) if is_new_mount else {}
        self.missed = {path: at_ns / 1e9 for path, at_ns in missed.items()}
        if is_first_poll:
            changed = {}
        elif is_new_mount:
            # When a share is mounted here, only a file's time tells whether it is new. One from the future shows that
            # this machine's clock is behind.
            until_ns = time.time_ns() + MAX_CLOCK_LEAD_NS
            changed = {path: at_ns for path, at_ns in changed.items() if self._old_until_ns <= at_ns <= until_ns}
        changed |= missed
        self._identity = identity
        self._gone = {stamp: left_at for stamp, left_at in self._gone.items() if now - left_at < MOVE_S}
        changed = {path: at_ns for path, at_ns in changed.items() if not self.has_moved(path)}
        self._unread.update(changed)
        has_photos = any(folder.photos for folder in self._folders.values())
        if self._log is not None and (is_new_mount or self._log.is_full):
            self._log.replace(self._done_stamps, is_empty=not has_photos)
        if has_photos:
            self._old_until_ns = polled_at_ns
        return sorted(changed, key=lambda path: (changed[path], path))

    def has_moved(self, path: str) -> bool:
        """Whether a photo is one that was seen at another place."""
        parent, _, name = path.rpartition(os.sep)
        return parent in self._folders and self._folders[parent].photos.get(name, 0) in self._gone

    def mark_seen(self, path: str, stamp: int) -> None:
        """Do not report the photo again until it differs from this stamp."""
        self._unread.discard(path)
        parent, _, name = path.rpartition(os.sep)
        if parent in self._folders:
            self._folders[parent].photos[name] = stamp

    def _missed(self, present: dict[str, int]) -> dict[str, int]:
        if self._log is None:
            return {}
        stamps = dict(self._stamps())
        paths = self._log.missed({path: (stamps.get(path), at_ns) for path, at_ns in present.items()})
        # A node that has just booted may be behind the file server's clock.
        since_ns = max([time.time_ns(), *map(present.__getitem__, paths)]) - MAX_MISSED_AGE_NS
        newest = heapq.nlargest(MAX_MISSED_PHOTOS, paths, key=lambda path: (present[path], path))
        missed = {path: present[path] for path in newest if present[path] >= since_ns}
        if left_out := len(paths) - len(missed):
            self.left_out += left_out
            self._on_fault(
                "missed_photos",
                f"{left_out} of the {len(paths)} photos that came while the model was down are left out; "
                f"only the newest {MAX_MISSED_PHOTOS} of the last hour are answered",
            )
        return missed

    def _stamps(self) -> Iterator[tuple[str, int]]:
        for path, folder in self._folders.items():
            yield from ((os.path.join(path, name), stamp) for name, stamp in folder.photos.items() if stamp is not None)

    def _done_stamps(self) -> Iterator[int]:
        return (stamp for path, stamp in self._stamps() if path not in self._unread and stamp not in self.queued)

    def _walk(self, root_status: os.stat_result, now: float, changed: dict[str, int]) -> None:
        visited: dict[str, _Folder] = {}
        waiting = [""]
        while waiting:
            path = waiting.pop()
            folder = self._folders.setdefault(path, _Folder())
            try:
                status = os.lstat(os.path.join(self._root, path)) if path else root_status
                if path and not stat.S_ISDIR(status.st_mode):
                    continue
                stamp = hash((file_stamp(status), status.st_ctime_ns))
                has_changed = stamp != folder.stamp
                if has_changed or (folder.list_again_at is not None and now >= folder.list_again_at):
                    self._list(path, folder, changed, now)
                    folder.stamp = stamp
                    folder.list_again_at = now + TIMESTAMP_STEP_S if has_changed else None
            except OSError as error:
                if not path:
                    raise
                if isinstance(error, PermissionError) and folder.stamp != -1:
                    self._on_fault("unreadable_folder", f"the folder {path} may not be read; make it readable")
                    folder.stamp = -1  # no hash has this value
            visited[path] = folder
            waiting.extend(os.path.join(path, name) for name in folder.subfolders)
        for path in self._folders.keys() - visited.keys():
            self._remove(path, list(self._folders[path].photos), now)
        self._folders = visited

    def _remove(self, path: str, names: Iterable[str], now: float) -> None:
        for name in names:
            stamp, entry = self._folders[path].photos.pop(name), os.path.join(path, name)
            if entry not in self._unread and stamp not in self.queued:
                self._gone[stamp] = now
            self.queued.discard(stamp)
            self._unread.discard(entry)

    def _list(self, path: str, folder: _Folder, changed: dict[str, int], now: float) -> None:
        names = set(os.listdir(os.path.join(self._root, path)))
        folder.subfolders &= names
        self._remove(path, folder.photos.keys() - names, now)
        for name in names.difference(folder.photos, folder.subfolders):
            is_photo = name.lower().endswith(IMAGE_SUFFIXES)
            if name.startswith((".", "@")) or (is_system_name(name) and not is_photo):  # such as a NAS's recycle bin
                continue
            entry = os.path.join(path, name)
            if is_photo:
                folder.photos[name] = None
                self._look_at(entry, changed)
            elif os.path.isdir(os.path.join(self._root, entry)):
                folder.subfolders.add(name)

    def _look_at(self, path: str, changed: dict[str, int]) -> None:
        parent, _, name = path.rpartition(os.sep)
        folder = self._folders.get(parent)
        if folder is None or name not in folder.photos:
            return
        try:
            status = os.lstat(os.path.join(self._root, path))
        except OSError:
            return
        if file_stamp(status) != folder.photos[name]:
            self.queued.discard(folder.photos[name])
            folder.photos[name] = file_stamp(status)
            changed[path] = status.st_ctime_ns  # a copy may keep the time of modification, but not this one

    def _next_others(self) -> list[str]:
        paths = list(islice(self._others, OTHER_FILES_PER_POLL))
        if len(paths) < OTHER_FILES_PER_POLL:
            folders = list(self._folders.items())
            self._others = (os.path.join(path, name) for path, folder in folders for name in list(folder.photos))
            paths += islice(self._others, OTHER_FILES_PER_POLL - len(paths))
        return paths
