"""A task's spool: its messages with `keep`, until the root's Save covers them. Pure.

The spool stays small also while no Save of the root becomes safe, because the root or its buddy is cut off for long:

- of a type that fades, only the newest messages stay whole (Fading.faded);
- a Save names every PAGE older messages without refs as a page: an immutable blob beside the record, written and copied once;
- at most WINDOW messages are on their way to one receiver, and the next leave as these arrive.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final

import msgspec
from blake3 import blake3
from msgspec import Struct

from fog_common.runtime.machine import Blob, Fading, Send
from fog_common.runtime.ref_traversal import refs_in
from fog_common.transfer.blobs import Blobs

PAGE: Final = 32
"""Messages of a page."""
WINDOW: Final = 64
"""Letters of one spool that are on their way to one receiver."""
_encoder = msgspec.msgpack.Encoder()


class _Kept(Struct):
    send: Send
    waits: bool = False
    """The message may leave, and has not left yet."""


class Spool:
    """blobs: table of the pages."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._pages: list[tuple[Blob, list[_Kept]]] = []
        """A page in memory lacks messages that the root has saved by now; one that is read again from the disk has them, and they arrive twice."""
        self._recent: list[_Kept] = []

    def _all(self) -> Iterable[_Kept]:
        return chain(*(page for _, page in self._pages), self._recent) if self._pages else self._recent

    def __iter__(self) -> Iterator[Send]:
        """All messages, oldest first."""
        return (kept.send for kept in self._all())

    @property
    def recent(self) -> list[Send]:
        """Messages outside of pages, among them all that have refs."""
        return [kept.send for kept in self._recent]

    @property
    def pages(self) -> tuple[Blob, ...]:
        return tuple(blob for blob, _ in self._pages)

    # -- in and out ------------------------------------------------------------------------

    def add(self, send: Send) -> None:
        """Add a message unless it is there; older ones of its type fade."""
        if send in self:
            return
        self._recent.append(_Kept(send))
        if not isinstance(send.message, Fading):
            return
        newer, stay = 0, []
        for kept in reversed(self._recent):
            if type(kept.send.message) is type(send.message):
                message = kept.send.message.faded(newer, kept.send.keep or 0)
                newer += 1
                if message is None:
                    continue
                if message is not kept.send.message:
                    kept.send = msgspec.structs.replace(kept.send, message=message)
            stay.append(kept)
        self._recent = stay[::-1]

    def remove(self, send: Send) -> None:
        self._drop(lambda other: other == send)

    def free(self, label: int) -> None:
        """The root's Saves are safe up to this label."""
        self._drop(lambda send: send.keep is None or send.keep <= label)

    def _drop(self, gone: Callable[[Send], bool]) -> None:
        pages = [(blob, [kept for kept in page if not gone(kept.send)]) for blob, page in self._pages]
        self._pages = [(blob, page) for blob, page in pages if page]
        self._recent = [kept for kept in self._recent if not gone(kept.send)]

    # -- on the way ------------------------------------------------------------------------

    def release(self, send: Send) -> bool:
        """The message may leave, or leave again; False if it is not in the spool any more."""
        kept = next((kept for kept in self._all() if kept.send == send), None)
        if kept is not None:
            kept.waits = True
        return kept is not None

    def leaving(self, to: str, most: int) -> list[Send]:
        """The oldest messages to that task that may leave, at most so many; they count as on their way."""
        leaving: list[Send] = []
        for kept in self._all():
            if len(leaving) >= most:
                break
            if kept.waits and kept.send.to == to:
                kept.waits = False
                leaving.append(kept.send)
        return leaving

    # -- a Save ----------------------------------------------------------------------------

    def save(self) -> tuple[list[Send], tuple[Blob, ...]]:
        """(messages for the record of a Save, pages with the older ones); the pages' bytes are in `blobs`."""
        while len(self._recent) >= 2 * PAGE and not refs_in([kept.send for kept in self._recent[:PAGE]]):
            page, self._recent = self._recent[:PAGE], self._recent[PAGE:]
            content = _encoder.encode([kept.send for kept in page])
            blob = Blob(str(blake3(content).hexdigest()), len(content))
            self._blobs.put(blob.digest, content)
            self._pages.append((blob, page))
        return self.recent, self.pages
