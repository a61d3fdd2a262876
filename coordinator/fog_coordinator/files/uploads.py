"""Files that operators hand in: the coordinator fetches each from the session that offers it. Pure."""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass
from typing import Final, NamedTuple

from fog_common.errors import ConfigError, Refused
from fog_common.files.fetch import FileFetch
from fog_common.files.sealed_chunks import PieceTerms
from fog_common.files.store import FileStore
from fog_common.wire.api.files import MOST_FILE_BYTES, UploadState
from fog_common.wire.serving.deployment import StoredFile

MOST_AT_ONCE: Final = 8
MOST_UNCLAIMED: Final = 100
MOST_UNCLAIMED_BYTES: Final = 4 * MOST_FILE_BYTES
"""Of the uploads, whole or not, that nothing has claimed yet."""
SESSION_S: Final = 20.0
"""Silence of its session after which an upload is forgotten; the partial file stays."""


class FilePeer(NamedTuple):
    """A session of an operator, or a node's agent (session '')."""

    user: str
    session: str = ""


@dataclass(slots=True)
class _Upload:
    peer: FilePeer
    fetch: FileFetch
    heard_at: float


class Uploads:
    """The uploads under way, and the limits on those that nothing has claimed yet."""

    def __init__(self, store: FileStore) -> None:
        self._store = store
        self._uploads: dict[str, _Upload] = {}
        self._unclaimed: dict[str, int] = {}
        """Digest -> bytes."""
        self.payload_bytes = 0
        """As in PieceQuery; set by the exchange."""

    def begin(self, now: float, peer: FilePeer, file: StoredFile, terms: PieceTerms) -> None:
        """A later session takes over from an earlier one with the same file. ConfigError if the file is too large; Refused without room."""
        if file.size_bytes > MOST_FILE_BYTES:
            raise ConfigError(f"the file has {file.size_bytes} B; the coordinator takes at most {MOST_FILE_BYTES} B")
        if (known := self._of(peer)) is not None and known.fetch.file == file:
            return
        if len(self.under_way() - {file.digest}) >= MOST_AT_ONCE:
            raise Refused(f"{MOST_AT_ONCE} other uploads are under way; try again when one has ended")
        unclaimed = self._unclaimed | {file.digest: max(file.size_bytes, self._unclaimed.get(file.digest, 0))}
        if len(unclaimed) > MOST_UNCLAIMED or sum(unclaimed.values()) > MOST_UNCLAIMED_BYTES:
            raise Refused("too many uploads are unfinished or unused; they are deleted after an hour, try again then")
        if known is not None:
            del self._uploads[known.fetch.file.digest]
        self._unclaimed = unclaimed
        self._uploads[file.digest] = _Upload(peer, FileFetch(now, self._store, file, "fogctl", terms=terms), now)

    def state(self, now: float, peer: FilePeer, digest: str) -> UploadState:
        upload = self._uploads.get(digest)
        if upload is None:
            return UploadState(state="unknown")
        if upload.peer == peer:
            upload.heard_at = now
        fetch = upload.fetch
        return UploadState(state="stored" if fetch.done else "failed" if fetch.why else "receiving", have_bytes=fetch.have_bytes, why=fetch.why or "")

    def under_way(self) -> set[str]:
        return {digest for digest, upload in self._uploads.items() if not upload.fetch.ended}

    def still_unclaimed(self, digests: Set[str]) -> None:
        """Other files than these, and those under way, count no longer against the limits."""
        counting = digests | self.under_way()
        self._unclaimed = {digest: size for digest, size in self._unclaimed.items() if digest in counting}

    def on_frame(self, now: float, peer: FilePeer, payload: bytes) -> bool:
        """False if the peer is not uploading. WireError for a malformed message."""
        if (upload := self._of(peer)) is not None:
            upload.heard_at = now
            upload.fetch.on_frame(now, payload)
        return upload is not None

    def next_timer(self) -> float | None:
        times = (time for upload in self._uploads.values() for time in (upload.fetch.next_timer(), upload.heard_at + SESSION_S))
        return min((time for time in times if time is not None), default=None)

    def on_timer(self, now: float) -> list[str]:
        """Returns the digests of the files that are now stored."""
        self._uploads = {digest: upload for digest, upload in self._uploads.items() if now < upload.heard_at + SESSION_S}
        fetches = [upload.fetch for upload in self._uploads.values() if not upload.fetch.ended]
        for fetch in fetches:
            fetch.payload_bytes = self.payload_bytes
            fetch.on_timer(now)
        return [fetch.file.digest for fetch in fetches if fetch.done]

    def take(self) -> list[tuple[FilePeer, bytes]]:
        """Payloads to publish."""
        return [(upload.peer, payload) for upload in self._uploads.values() for payload in upload.fetch.take()]

    def _of(self, peer: FilePeer) -> _Upload | None:
        return next((upload for upload in self._uploads.values() if upload.peer == peer and not upload.fetch.ended), None)
