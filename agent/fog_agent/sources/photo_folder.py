"""A folder into which a camera drops photos, as a source. Each that arrives after the first start is read once."""

from __future__ import annotations

import contextlib
import math
import os
import stat
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.base import MAX_UNUSABLE_PHOTOS, Example, Photo
from fog_agent.sources.blank_pictures import HALF_COPIED, is_half_copied, may_be_blank, photo_problem
from fog_agent.sources.folder_index import FolderIndex, file_stamp
from fog_agent.sources.folder_log import FolderLog
from fog_agent.sources.image_rows import WHOLE_IMAGE, jpeg_bytes, model_inputs, preview_jpeg, region_box, seen_region
from fog_agent.sources.source_file import SourceFile
from fog_common.system.threads import start_thread
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS, SourceHealth
from fog_learning.data.errors import DataError
from fog_learning.data.images.pixels import (
    OVERSAMPLING,
    BadImage,
    decode_photo,
    fit_image,
    load_upright_and_size,
    open_image,
)

if TYPE_CHECKING:
    from PIL.Image import Image

T = TypeVar("T")
POLL_S: Final = 0.2
MAX_POLL_S: Final = 2.0
POLL_CPU_SHARE: Final = 0.05
"""Polls of a very large folder become rarer, so that they take about this share of a core."""
OVERDUE_POLL_S: Final = 30.0
MAX_BACKLOG: Final = 1000
MAX_PHOTO_BYTES: Final = 128 << 20
UNFINISHED_WAIT_S: Final = 30.0
"""A JPEG or PNG file that lacks its end and has not changed for this long is read as it is."""
OTHER_FORMAT_WAIT_S: Final = 2.0
"""The other formats have no mark at their end, and count as complete when they have not changed for this long."""
_POSTSCRIPT_STARTS: Final = (b"%!PS", b"\xc5\xd0\xd3\xc6")
"""Pillow goes by a file's content, and would pass PostScript on to another program."""


@dataclass
class _Upload:
    """A file that may still be being written."""

    stamp: int | None = None
    changed_at: float = 0.0
    wait_s: float | None = None
    """How long it must stay unchanged. It is None until its content has been looked at."""
    came_at: float | None = None
    """When it came, if that was before the start."""


class _Arrival(NamedTuple):
    path: str
    stamp: int
    time: float
    arrived_at: float
    error: Exception | None = None
    """Why the file is known to be unusable."""


class PhotoFolder:
    """Implements `Source`. It stays live without photos, since a camera may take them only on demand."""

    def __init__(
        self, name: str, config: SourceConfig, place: MachinePlace = MachinePlace(), file: SourceFile | None = None
    ) -> None:
        self._place = place
        self._root = config.folder
        self._region = config.region or WHOLE_IMAGE
        self._log = FolderLog(file) if file else None
        self._index = FolderIndex(config.folder, self._count, self._log)
        self._uploads: dict[str, _Upload] = {}
        self._watcher = threading.Thread(target=self._watch, name=f"folder-{name}", daemon=True)
        self._previewing = threading.Lock()
        self._closed = threading.Event()
        self._changed = threading.Condition()
        """Guards everything below."""
        self._backlog: deque[_Arrival] = deque()
        self._problem: str | None = None
        """Why the folder cannot be read. It is None before the first poll."""
        self._polled_at = math.inf
        self._unusable_in_a_row = 0
        self._received = 0
        self._dropped = 0
        self._faults: Counter[str] = Counter()
        self._last_fault = ""

    def start(self) -> None:
        self._watcher.start()

    def read(self, timeout_s: float) -> Sequence[Photo]:
        return self._take(timeout_s, 1, self._photo, None)

    def examples(self, signature: Signature, timeout_s: float, limit: int) -> Sequence[Example]:
        return self._take(
            timeout_s, limit, lambda arrival, content: self._example(arrival, content, signature), _unusable_example
        )

    def whole_picture(self, max_side: int, timeout_s: float) -> bytes | None:
        deadline = time.monotonic() + timeout_s
        pictures: list[bytes | None] = [None]

        def load() -> None:
            try:
                pictures.append(self._newest_picture(max_side))
            finally:
                self._previewing.release()

        # A file server may hang. That holds up one thread, and never the caller.
        if self._previewing.acquire(timeout=max(timeout_s, 0.0)):
            loader = start_thread("folder-picture", load)
            loader.join(deadline - time.monotonic())
        return pictures[-1]

    def health(self) -> SourceHealth:
        with self._changed:
            problem = self._problem
            if time.monotonic() > self._polled_at + OVERDUE_POLL_S:
                problem = f"the folder has not answered for {OVERDUE_POLL_S:g} s; check its file server and the network"
            elif not problem and self._unusable_in_a_row >= MAX_UNUSABLE_PHOTOS:
                problem = (
                    f"the latest photos are unusable; check the camera and the free disk: {self._last_fault[-400:]}"
                )
            return SourceHealth(
                state="connecting" if problem is None else "failed" if problem else "live",
                problem="the folder has not been listed yet" if problem is None else problem,
                received=self._received,
                dropped=self._dropped + self._index.left_out,
                faults=dict(self._faults),
                last_fault=self._last_fault,
            )

    def close(self) -> None:
        with self._changed:
            self._closed.set()
            self._changed.notify_all()
        if self._log is not None:
            self._log.close()

    def poll(self, now: float) -> None:
        """Look for new photos once, and queue those that are complete. `start` has a thread do this."""
        try:
            changed_paths = self._index.poll(now)
        except OSError as error:
            self._problem = _folder_problem(error)
            return
        self._problem = ""
        for path in changed_paths:
            self._uploads.setdefault(path, _Upload(came_at=self._index.missed.get(path)))
        self._queue_complete_uploads(now)

    def _queue_complete_uploads(self, now: float) -> None:
        for path, upload in list(self._uploads.items()):
            try:
                if not self._is_complete(path, upload, now):
                    continue
                if self._index.has_moved(path):
                    self._index.mark_seen(path, upload.stamp or 0)
                else:
                    self._queue(path, upload)
            except FileNotFoundError:
                pass  # it was renamed or removed while it was written
            except (OSError, BadImage) as error:
                self._queue(path, upload, error)
            del self._uploads[path]

    def _watch(self) -> None:
        next_poll_at = 0.0
        while not self._closed.is_set():
            now = self._polled_at = time.monotonic()
            if now >= next_poll_at:
                cpu_s = time.thread_time()
                self.poll(now)
                next_poll_at = time.monotonic() + min((time.thread_time() - cpu_s) / POLL_CPU_SHARE, MAX_POLL_S)
            elif not self._problem:
                self._queue_complete_uploads(now)
            self._closed.wait(POLL_S)

    def _is_complete(self, path: str, upload: _Upload, now: float) -> bool:
        stamp = file_stamp(os.lstat(os.path.join(self._root, path)))
        if stamp != upload.stamp:
            upload.stamp = stamp
            upload.changed_at = now
            upload.wait_s = None
            return False
        if upload.wait_s is None:
            content = self._content(path, stamp)
            if content is None:
                return False
            upload.wait_s = _wait_for_rest_s(content)
        return now - upload.changed_at >= upload.wait_s

    def _queue(self, path: str, upload: _Upload, error: Exception | None = None) -> None:
        arrival = _Arrival(path, upload.stamp or 0, upload.came_at or time.time(), time.monotonic(), error)
        self._index.mark_seen(path, arrival.stamp)
        self._index.queued.add(arrival.stamp)
        with self._changed:
            self._received += 1
            self._backlog.append(arrival)
            oldest = self._backlog.popleft() if len(self._backlog) > MAX_BACKLOG else None
            self._dropped += oldest is not None
            self._changed.notify_all()
        if oldest is not None:
            self._mark_done(oldest)

    def _mark_done(self, arrival: _Arrival) -> None:
        """This comes before the answer, so that a photo which crashes the worker does so only once."""
        self._index.queued.discard(arrival.stamp)
        if self._log is not None:
            self._log.add(arrival.stamp)

    def _take(
        self,
        timeout_s: float,
        limit: int,
        convert: Callable[[_Arrival, bytes], T],
        report: Callable[[_Arrival, str], T] | None,
    ) -> list[T]:
        """`report` makes a result of an unusable file and its problem. Without it, such a file is only counted."""
        deadline = time.monotonic() + timeout_s
        results: list[T] = []
        while len(results) < limit:
            with self._changed:
                wait_s = 0.0 if results else deadline - time.monotonic()
                self._changed.wait_for(lambda: self._backlog or self._closed.is_set(), wait_s)
                if self._closed.is_set() or not self._backlog:
                    break
                arrival = self._backlog.popleft()
            try:
                if arrival.error is not None:
                    raise arrival.error
                content = self._content(arrival.path, arrival.stamp)
                self._mark_done(arrival)
                if content is not None:
                    results.append(convert(arrival, content))
                    self._unusable_in_a_row = 0
                    continue
            except FileNotFoundError:
                pass
            except (OSError, DataError, MemoryError) as error:
                self._mark_done(arrival)
                self._count_unusable(arrival.path, error)
                self._unusable_in_a_row += 1
                results += [report(arrival, self._last_fault)] if report else []
                continue
            with self._changed:  # it was overwritten or removed before its turn
                self._dropped += 1
        return results

    def _content(self, path: str, stamp: int) -> bytes | None:
        """Return a file's bytes, or None if it no longer has this stamp. Raises OSError or BadImage."""
        full_path = os.path.join(os.path.realpath(self._root), path)
        if os.path.realpath(full_path) != full_path:
            raise BadImage("is a symbolic link, which is not followed; put the photo itself into the folder")
        status = os.lstat(full_path)
        if not stat.S_ISREG(status.st_mode):
            raise BadImage("is not a file")
        if status.st_size > MAX_PHOTO_BYTES:
            raise BadImage(f"has more than {MAX_PHOTO_BYTES >> 20} MB; scale it down")
        with open(os.open(full_path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            content = file.read(status.st_size)
            if file_stamp(os.fstat(file.fileno())) != stamp:
                return None
        if content.startswith(_POSTSCRIPT_STARTS):
            raise BadImage("is not an image")
        return content

    def _newest_picture(self, max_side: int) -> bytes | None:
        """Return the newest photo that is complete and readable, even if it came before the start."""
        side = math.ceil(max_side / OVERSAMPLING)
        for path in self._index.recent:
            with contextlib.suppress(OSError, DataError, MemoryError):
                content = self._content(path, file_stamp(os.lstat(os.path.join(self._root, path))))
                if content and _wait_for_rest_s(content) < UNFINISHED_WAIT_S:
                    with open_image(content) as image:
                        upright, _ = load_upright_and_size(image, ImageInput(size=(side, side)))
                        return preview_jpeg(upright, max_side)
        return None

    def _example(self, arrival: _Arrival, content: bytes, signature: Signature) -> Example:
        image_input = signature.accepted_image
        assert image_input is not None
        if self._region == WHOLE_IMAGE:
            pixels, (seen, size) = decode_photo(content, image_input)
        else:
            image, size = self._region_image(content, image_input)
            pixels, seen = fit_image(image, image_input), seen_region(self._region, image.size, image_input)
        details = {"file": _printable(arrival.path)}
        inputs = model_inputs(pixels, signature, self._place)
        problem = _picture_problem(content, may_be_blank(pixels))
        return Example(arrival.time, arrival.arrived_at, inputs, details, seen, size, self._region, problem)

    def _photo(self, arrival: _Arrival, content: bytes) -> Photo:
        image, _ = self._region_image(content, None)
        problem = _picture_problem(content, True)
        if self._region == WHOLE_IMAGE:
            return Photo(arrival.time, content, os.path.splitext(arrival.path)[1].lower(), image.size, problem)
        return Photo(arrival.time, jpeg_bytes(image), ".jpg", image.size, problem)

    def _region_image(self, content: bytes, image_input: ImageInput | None) -> tuple[Image, tuple[int, int]]:
        """Decode the upright region, at a resolution that suffices for `image_input`, or else at the photo's own.

        Also return the full size of the upright photo.
        """
        with open_image(content) as image:
            needed = ImageInput(size=(image.height, image.width))
            if image_input is not None:
                left, top, right, bottom = self._region
                side = math.ceil(max(image_input.resize or image_input.size) / min(right - left, bottom - top))
                side = min(side, max(image.size))
                needed = ImageInput(size=(side, side), bits=image_input.bits)
            upright, size = load_upright_and_size(image, needed)
            return upright.crop(region_box(self._region, *upright.size)), size

    def _count_unusable(self, path: str, error: Exception) -> None:
        if isinstance(error, OSError):
            self._count("unreadable_file", f"{path} cannot be read: {error.strerror}")
        else:
            self._count("damaged_file", f"{path} {str(error) or 'is too large for the free memory'}")

    def _count(self, fault: str, text: str) -> None:
        with self._changed:
            self._faults[fault] += 1
            self._last_fault = _printable(text)[-MAX_PROBLEM_CHARS:]


def _unusable_example(arrival: _Arrival, problem: str) -> Example:
    return Example(arrival.time, arrival.arrived_at, (), {"file": _printable(arrival.path)}, problem=problem)


def _picture_problem(content: bytes, might_be_blank: bool) -> str:
    if is_half_copied(content):
        return HALF_COPIED
    if not might_be_blank:
        return ""
    with open_image(content) as image:
        return photo_problem(image)


def _wait_for_rest_s(content: bytes) -> float:
    """Return how long a file with this content must stay unchanged to count as complete.

    Its size says nothing, since Windows sets the final size before it copies the content.
    """
    if content.startswith(b"\xff\xd8"):
        has_end = content.rfind(b"\xff\xd9") > content.rfind(b"\xff\xda") > 0  # a thumbnail has an end of its own
        return 0.0 if has_end else UNFINISHED_WAIT_S
    if content.startswith(b"\x89PNG"):
        return 0.0 if b"IEND\xaeB`\x82" in content else UNFINISHED_WAIT_S
    has_begun = any(content[:16])
    return OTHER_FORMAT_WAIT_S if has_begun else UNFINISHED_WAIT_S


def _folder_problem(error: OSError) -> str:
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        return "there is no such folder; create or mount it (the service sees neither /home nor /tmp)"
    return f"the folder cannot be read ({error.strerror}); make it readable for the user of the agent"


def _printable(text: str) -> str:
    """Replace the bytes of a file name that are not UTF-8, which JSON cannot carry."""
    return os.fsencode(text).decode(errors="replace")
