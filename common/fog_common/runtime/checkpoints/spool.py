"""A task's spool: its messages with `keep`, until the root's Save covers them. Pure.

The spool stays small also while no Save of the root becomes safe, because the root or its buddy is cut off for long:

- of a type that fades, only the newest messages stay whole (ExpiringMessage.expired_form);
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

from fog_common.runtime.machine import Blob, ExpiringMessage, Send
from fog_common.runtime.ref_traversal import refs_in
from fog_common.transfer.blobs import Blobs

MESSAGES_PER_PAGE: Final = 32
"""Messages of a page."""
MAX_SPOOLED_IN_FLIGHT: Final = 64
"""Letters of one spool that are on their way to one receiver."""
_encoder = msgspec.msgpack.Encoder()


class _SpoolEntry(Struct):
    send: Send
    ready_to_send: bool = False
    """The message may leave, and has not left yet."""


class Spool:
    """blobs: table of the pages."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._pages: list[tuple[Blob, list[_SpoolEntry]]] = []
        """A page in memory lacks messages that the root has saved by now; one that is read again from the disk has them, and they arrive twice."""
        self._recent: list[_SpoolEntry] = []

    def _entries(self) -> Iterable[_SpoolEntry]:
        return chain(*(page for _, page in self._pages), self._recent) if self._pages else self._recent

    def __iter__(self) -> Iterator[Send]:
        """All messages, oldest first."""
        return (entry.send for entry in self._entries())

    @property
    def recent(self) -> list[Send]:
        """Messages outside of pages, among them all that have refs."""
        return [entry.send for entry in self._recent]

    @property
    def pages(self) -> tuple[Blob, ...]:
        return tuple(blob for blob, _ in self._pages)

    # -- in and out ------------------------------------------------------------------------

    def add(self, send: Send) -> None:
        """Add a message unless it is there; older ones of its type fade."""
        if send in self:
            return
        self._recent.append(_SpoolEntry(send))
        if not isinstance(send.message, ExpiringMessage):
            return
        newer_count, retained = 0, []
        for entry in reversed(self._recent):
            if type(entry.send.message) is type(send.message):
                message = entry.send.message.expired_form(newer_count, entry.send.keep or 0)
                newer_count += 1
                if message is None:
                    continue
                if message is not entry.send.message:
                    entry.send = msgspec.structs.replace(entry.send, message=message)
            retained.append(entry)
        self._recent = retained[::-1]

    def remove(self, send: Send) -> None:
        self._drop(lambda other: other == send)

    def drop_up_to(self, label: int) -> None:
        """The root's Saves are safe up to this label."""
        self._drop(lambda send: send.keep is None or send.keep <= label)

    def _drop(self, should_drop: Callable[[Send], bool]) -> None:
        pages = [(blob, [entry for entry in page if not should_drop(entry.send)]) for blob, page in self._pages]
        self._pages = [(blob, page) for blob, page in pages if page]
        self._recent = [entry for entry in self._recent if not should_drop(entry.send)]

    # -- on the way ------------------------------------------------------------------------

    def mark_ready(self, send: Send) -> bool:
        """The message may leave, or leave again; False if it is not in the spool any more."""
        entry = next((entry for entry in self._entries() if entry.send == send), None)
        if entry is not None:
            entry.ready_to_send = True
        return entry is not None

    def take_ready(self, to: str, max_messages: int) -> list[Send]:
        """The oldest messages to that task that may leave, at most so many; they count as on their way."""
        ready: list[Send] = []
        for entry in self._entries():
            if len(ready) >= max_messages:
                break
            if entry.ready_to_send and entry.send.to == to:
                entry.ready_to_send = False
                ready.append(entry.send)
        return ready

    # -- a Save ----------------------------------------------------------------------------

    def to_checkpoint(self) -> tuple[list[Send], tuple[Blob, ...]]:
        """(messages for the record of a Save, pages with the older ones); the pages' bytes are in `blobs`."""
        while len(self._recent) >= 2 * MESSAGES_PER_PAGE and not refs_in(
            [entry.send for entry in self._recent[:MESSAGES_PER_PAGE]]
        ):
            page, self._recent = self._recent[:MESSAGES_PER_PAGE], self._recent[MESSAGES_PER_PAGE:]
            content = _encoder.encode([entry.send for entry in page])
            blob = Blob(str(blake3(content).hexdigest()), len(content))
            self._blobs.put(blob.digest, content)
            self._pages.append((blob, page))
        return self.recent, self.pages
