"""One try to get a file into a store: by an agent, by fogctl, and by the coordinator for an upload. Pure.

The receiver asks for one piece at a time and appends it to a partial file, whose length is all that a later try needs to go on. The file gets
its name once all of it matches the digest. A file that is there already is checked in the same way.
A receiver that cannot open sealed pieces itself spools them, and its owner has each spool opened (`fog_common.files.sealed_chunks`).
"""

from __future__ import annotations

from typing import Final

from fog_common.errors import WireError
from fog_common.files.chunk_transfer import IncomingPiece, WholePiece, next_serial
from fog_common.files.digest_check import DigestCheck
from fog_common.files.sealed_chunks import REFUSED_PIECE, SPOOL_BYTES, PieceTerms, spool, spool_name
from fog_common.files.store import DISK_FULL, FileStore, lack_of_room, partial_name, unwritable
from fog_common.wire.files import chunks
from fog_common.wire.files.chunks import LEAST_PIECE_BYTES, MOST_PIECE_BYTES, NoPiece, PieceLack, PieceQuery
from fog_common.wire.serving.deployment import StoredFile

FIRST_PIECE_BYTES: Final = 64 << 10
PIECE_S: Final = 1.0
"""Time that a piece should take: control messages on the same connection wait behind it."""
PIECE_ROUND_TRIPS: Final = 16
MAX_PIECE_S: Final = 10.0
"""The link is idle for a round trip between two pieces, so on a far link a piece takes longer, up to this."""
BROKEN_PIECE_S: Final = 2.0
"""The same once the link has broken, which costs the piece that is on its way."""
IP_OVERHEAD: Final = 1.05
"""IP bytes for each byte of a piece."""
REPEAT_S: Final = 2.0
"""Time without new bytes after which the query is repeated; it grows with the silence up to REPEAT_MAX_S."""
REPEAT_MAX_S: Final = 10.0
STALL_S: Final = 20.0
"""Time without new bytes after which the shortest piece is asked for instead; doubled each time, for a link that is only slow."""
LACKS: Final[dict[PieceLack, str]] = {
    "missing": "it is missing on the disk of {}",
    "damaged": "it is damaged on the disk of {}",
    "too_often": "{} has sent it too often in the last few minutes",
    "sealed_only": "{} sends it only sealed, and knows no valid certificate of this machine: see `fogctl enroll`",
}


class FileFetch:
    """Publish what `take()` returns to the sender; call `on_timer` when `next_timer()` is reached. It ends `done`, or with `why`."""

    def __init__(
        self,
        now: float,
        store: FileStore,
        file: StoredFile,
        sender: str = "the coordinator",
        check_first: bool = False,
        terms: PieceTerms = PieceTerms(),
    ) -> None:
        """sender: as `why` names it. check_first: the file should be there, so that its absence counts as damage."""
        self._store, self.file, self._sender, self._terms = store, file, sender, terms
        self._partial = partial_name(file.digest)
        self.payload_bytes = 0
        """As in PieceQuery; set by the owner."""
        self.rtt_s = 0.0
        self.max_bytes_per_s: float | None = None
        """The link's round trip, and a cap on the mean rate; set by the owner."""
        self.stalled = False
        """The last piece did not come, and a short one is asked for instead."""
        self.have_bytes = 0
        self.came_bytes = 0
        """In this try."""
        self.progress_at = now
        """When bytes last came, or were checked."""
        self.done = False
        self.why: str | None = None
        self.disk_full = False
        self.found_damaged = False
        """A file of this name was there, did not match, and is deleted."""
        self.awaits_opening = False
        """Nothing goes on until the owner has had the spool opened, and calls `on_opened`."""
        self._spooled_bytes, self._max_piece_s = 0, MAX_PIECE_S
        self._check = DigestCheck(store, file.digest) if check_first or store.size(file.digest) is not None else None
        self._piece: IncomingPiece | None = None
        self._length, self._ticket, self._stall_s = FIRST_PIECE_BYTES, 0, STALL_S
        self._due = self._ask_at = now
        """Times of the next timer, and from which the cap allows the next piece."""
        self._out: list[bytes] = []

    @property
    def ended(self) -> bool:
        return self.done or bool(self.why)

    @property
    def awaits_piece(self) -> bool:
        return self._piece is not None

    def take(self) -> list[bytes]:
        payloads, self._out = self._out, []
        return payloads

    def next_timer(self) -> float | None:
        return None if self.ended or self.awaits_opening else self._due

    def on_connected(self, now: float) -> None:
        """Ask again at once. The time without a connection does not count as a stall."""
        self._due = self.progress_at = now
        if self._piece is None:
            return
        self._piece.progress_at = now
        if (piece_s := self._piece_s) > BROKEN_PIECE_S:
            self._piece, self._length = None, max(LEAST_PIECE_BYTES, int(self._length * BROKEN_PIECE_S / piece_s))
            self._max_piece_s = BROKEN_PIECE_S

    def on_timer(self, now: float) -> None:
        if self.ended or self.awaits_opening or now < self._due:
            return
        try:
            if self._check is not None:
                self._check_on(now, self._check)
            elif self._piece is None:
                self._begin(now)
            elif now >= self._piece.progress_at + self._stall_s or self._piece.query.payload_bytes != self.payload_bytes:
                self._length, self._stall_s, self.stalled = LEAST_PIECE_BYTES, 2 * self._stall_s, True
                self._go_on(now)
            else:
                self._ask(now, self._piece)
        except OSError as error:
            self._unwritable(error)

    def on_frame(self, now: float, payload: bytes) -> None:
        """Any payload of the sender. WireError for a malformed message."""
        piece, message = self._piece, chunks.decode(payload)
        if piece is None or self.ended:
            return
        if message is not None:
            if isinstance(message, NoPiece) and message.ticket == piece.query.ticket:
                self.why = LACKS[message.lack].format(self._sender)
            return
        whole = piece.on_frame(now, payload)
        self._out += piece.take()
        if whole is not None or piece.progress_at > max(self.progress_at, piece.asked_at):
            self.progress_at, self._due = now, now + REPEAT_S
        if whole is not None:
            self.came_bytes += len(whole.content)
            self._size_next(len(whole.content), now - piece.asked_at)
            if self.max_bytes_per_s:
                self._ask_at = piece.asked_at + IP_OVERHEAD * len(whole.content) / self.max_bytes_per_s
            try:
                if self._has_room():  # others write to the same disk
                    self._keep(piece.query.offset, whole)
                    self._go_on(now)
            except WireError as error:
                self.why = REFUSED_PIECE.format(error)
            except OSError as error:
                self._unwritable(error)

    def on_opened(self, now: float, why: str | None) -> None:
        """The spool's content is in the partial file. why: the reason if a part of it is not, otherwise None."""
        self._store.delete(spool_name(self.file.digest))
        self.have_bytes = self._store.size(self._partial) or 0
        self.awaits_opening, self._spooled_bytes, self.why, self.progress_at, self._due = False, 0, why, now, now

    @property
    def _piece_s(self) -> float:
        return min(self._max_piece_s, max(PIECE_S, PIECE_ROUND_TRIPS * self.rtt_s))

    def _size_next(self, size_bytes: int, seconds: float) -> None:
        """Fit the next piece to the rate at which this one came."""
        bytes_per_s = size_bytes / max(seconds - self.rtt_s, seconds / 2, 1e-6)
        growth = 4 * self._piece_s / PIECE_S
        self._length = int(max(LEAST_PIECE_BYTES, min(bytes_per_s * self._piece_s, growth * self._length, MOST_PIECE_BYTES)))
        self._stall_s, self.stalled = STALL_S, False

    def _keep(self, offset: int, piece: WholePiece) -> None:
        """WireError for a piece that does not meet the terms."""
        terms, digest = self._terms, self.file.digest
        if not piece.sealed:
            if not terms.plain or self._spooled_bytes:
                raise WireError(f"it is not sealed; while {self._sender} does not seal, the receiver needs `insecure: true` under `broker:`")
            self._store.append(self._partial, piece.content)
        elif terms.opener is not None:
            self._store.append(self._partial, terms.opener(digest, offset, piece.content))
        elif terms.spools:
            self._spooled_bytes += spool(self._store, digest, offset, piece.content)
        else:
            raise WireError("it is sealed, and the receiver's configuration has no `identity:`")

    def _begin(self, now: float) -> None:
        """Begin, or go on after a pause."""
        self.have_bytes = (self._store.size(self._partial) or 0) + self._spooled_bytes
        if not self._has_room():
            return
        if self._terms.spools and not self._spooled_bytes and self._store.size(spool_name(self.file.digest)) is not None:
            self.awaits_opening = True
            return
        if not self.file.size_bytes:
            self._store.append(self._partial, b"")
        self._go_on(now)

    def _has_room(self) -> bool:
        """Whether the rest of the file fits, beside a spool that is being opened; if not, the try ends."""
        rest = self.file.size_bytes - self.have_bytes
        twice = min(rest + self._spooled_bytes, SPOOL_BYTES + MOST_PIECE_BYTES) if self._terms.spools else 0
        self.why = lack_of_room(self._store, rest + twice)
        self.disk_full = bool(self.why)
        return not self.disk_full

    def _go_on(self, now: float) -> None:
        """Ask for the next piece, or wait for the spool's opening, or begin the check."""
        self.have_bytes = (self._store.size(self._partial) or 0) + self._spooled_bytes
        if self._spooled_bytes >= SPOOL_BYTES or (self._spooled_bytes and self.have_bytes >= self.file.size_bytes):
            self._piece, self.awaits_opening = None, True
            return
        if self.have_bytes >= self.file.size_bytes:
            self._piece, self._check, self._due = None, DigestCheck(self._store, self._partial), now
            return
        if now < self._ask_at:
            self._piece, self._due = None, self._ask_at
            return
        if self.max_bytes_per_s:
            self._length = max(LEAST_PIECE_BYTES, min(self._length, int(self.max_bytes_per_s * self._piece_s)))
        self._ticket = next_serial(now, self._ticket)
        self._piece = IncomingPiece(now, PieceQuery(self._ticket, self.file.digest, self.have_bytes, self._length, self.payload_bytes))
        self._ask(now, self._piece)

    def _ask(self, now: float, piece: IncomingPiece) -> None:
        self._out.append(chunks.encode(piece.query))
        self._due = now + min(max(REPEAT_S, (now - self.progress_at) / 2), REPEAT_MAX_S)

    def _check_on(self, now: float, check: DigestCheck) -> None:
        matches, self.progress_at = check.step(), now
        if matches is None:
            return
        self._check = None
        if not matches:
            self._store.delete(check.name)
            self.have_bytes = 0
            if check.name == self._partial:
                self.why = "the received bytes do not match its digest"
            else:
                self.found_damaged = True
        elif check.read_bytes != self.file.size_bytes:
            self.why = f"it has {check.read_bytes} B, not {self.file.size_bytes} B"
        else:
            if check.name == self._partial:
                self._store.rename(self._partial, self.file.digest)
            self.done, self.have_bytes = True, self.file.size_bytes

    def _unwritable(self, error: OSError) -> None:
        self.why = unwritable(error)
        self.disk_full = self.why == DISK_FULL
