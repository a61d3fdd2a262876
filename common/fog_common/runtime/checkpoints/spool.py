"""The spool of a job's task: the sent messages that it keeps for resending. Does no I/O.

A message sent with `Send(keep=label)` stays in the spool until the job's root has a safe, that is replicated,
checkpoint with that label or a later one. The spool is part of the sender's checkpoints, so it survives a crash. A
message holds tensors only as refs to blobs.

If the root or the node that holds its replicas is cut off, no checkpoint becomes safe for a long time. Three rules keep
the spool cheap even then:

- Of an `ExpiringMessage` type, only the newest messages are kept in full.
- Older messages without refs are packed into *pages* of `MESSAGES_PER_PAGE`. A page is an immutable blob beside the
  checkpoint record, so it is written and replicated only once.
- At most `MAX_SPOOLED_IN_FLIGHT` messages are in flight to one receiver. The next ones leave as these arrive.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final

import msgspec
from msgspec import Struct

from fog_common.runtime.machine import Blob, ExpiringMessage, Send
from fog_common.runtime.ref_traversal import refs_in
from fog_common.runtime.refs import put_blob
from fog_common.transfer.blobs import Blobs

MESSAGES_PER_PAGE: Final = 32
MAX_SPOOLED_IN_FLIGHT: Final = 64
"""The most messages of one spool that may be in flight to one receiver."""
_encoder = msgspec.msgpack.Encoder()


class _SpoolEntry(Struct):
    send: Send
    ready_to_send: bool = False
    """Whether the message may be sent and is waiting for its turn."""


class Spool:
    """The spooled messages of one task, oldest first. `blobs` stores the bytes of the pages."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._pages: list[tuple[Blob, list[_SpoolEntry]]] = []
        """Each page with its remaining entries. Dropping a message does not rewrite the blob, so after a restore the
        dropped messages of a page are back, and are delivered twice.
        """
        self._recent: list[_SpoolEntry] = []

    def _entries(self) -> Iterable[_SpoolEntry]:
        return chain(*(page for _, page in self._pages), self._recent) if self._pages else self._recent

    def __iter__(self) -> Iterator[Send]:
        """Iterate over all messages, oldest first."""
        return (entry.send for entry in self._entries())

    @property
    def recent(self) -> list[Send]:
        """The messages that are not in pages. They include all messages with refs."""
        return [entry.send for entry in self._recent]

    @property
    def pages(self) -> tuple[Blob, ...]:
        return tuple(blob for blob, _ in self._pages)

    # -- adding and dropping ---------------------------------------------------------------

    def add(self, send: Send) -> None:
        """Add a message unless it is already there, and let older messages of its type expire."""
        if send in self:
            return
        self._recent.append(_SpoolEntry(send))
        if not isinstance(send.message, ExpiringMessage):
            return
        # Walk from the newest message to the oldest, and let each one of this type say what remains of it.
        newer_count = 0
        retained = []
        for entry in reversed(self._recent):
            if type(entry.send.message) is type(send.message):
                # The result is the message itself, a reduced form of it, or None to drop it.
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
        """Drop the messages that the root's safe checkpoint with this label covers."""
        self._drop(lambda send: send.keep is None or send.keep <= label)

    def _drop(self, should_drop: Callable[[Send], bool]) -> None:
        pages = [(blob, [entry for entry in page if not should_drop(entry.send)]) for blob, page in self._pages]
        self._pages = [(blob, page) for blob, page in pages if page]
        self._recent = [entry for entry in self._recent if not should_drop(entry.send)]

    # -- sending ---------------------------------------------------------------------------

    def mark_ready(self, send: Send) -> bool:
        """Queue a message to be sent, or sent again. Return False if it is no longer in the spool."""
        entry = next((entry for entry in self._entries() if entry.send == send), None)
        if entry is not None:
            entry.ready_to_send = True
        return entry is not None

    def take_ready(self, to: str, max_messages: int) -> list[Send]:
        """Return up to `max_messages` of the oldest ready messages to that task, which are then no longer ready."""
        ready: list[Send] = []
        for entry in self._entries():
            if len(ready) >= max_messages:
                break
            if entry.ready_to_send and entry.send.to == to:
                entry.ready_to_send = False
                ready.append(entry.send)
        return ready

    # -- checkpoints -----------------------------------------------------------------------

    def to_checkpoint(self) -> tuple[list[Send], tuple[Blob, ...]]:
        """Return the messages for a checkpoint record, and the pages with older ones, whose content is in `blobs`."""
        while len(self._recent) >= 2 * MESSAGES_PER_PAGE:
            page = self._recent[:MESSAGES_PER_PAGE]
            sends = [entry.send for entry in page]
            if refs_in(sends):
                break
            self._recent = self._recent[MESSAGES_PER_PAGE:]
            self._pages.append((put_blob(self._blobs, _encoder.encode(sends)), page))
        return self.recent, self.pages
