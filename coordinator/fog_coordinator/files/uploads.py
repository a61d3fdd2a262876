"""Files that operators hand in: the coordinator fetches each from the session that offers it. Pure."""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass
from typing import Final, NamedTuple

from fog_common.errors import ConfigError, Refused
from fog_common.files.fetch import FileFetch
from fog_common.files.sealed_chunks import ChunkPolicy
from fog_common.files.store import FileStore
from fog_common.wire.api.files import MAX_FILE_BYTES, UploadState
from fog_common.wire.serving.deployment import StoredFile

MAX_CONCURRENT_UPLOADS: Final = 8
MAX_UNCLAIMED_FILES: Final = 100
MAX_UNCLAIMED_BYTES: Final = 4 * MAX_FILE_BYTES
"""Of the uploads, whole or not, that nothing has claimed yet."""
SESSION_TIMEOUT_S: Final = 20.0
"""Silence of its session after which an upload is forgotten; the partial file stays."""


class FilePeer(NamedTuple):
    """A session of an operator, or a node's agent (session '')."""

    user: str
    session: str = ""


@dataclass(slots=True)
class _Upload:
    peer: FilePeer
    fetch: FileFetch
    last_seen_at: float


class Uploads:
    """The uploads under way, and the limits on those that nothing has claimed yet."""

    def __init__(self, store: FileStore) -> None:
        self._store = store
        self._uploads: dict[str, _Upload] = {}
        self._unclaimed: dict[str, int] = {}
        """Digest -> bytes."""
        self.payload_bytes = 0
        """As in ChunkQuery; set by the exchange."""

    def begin(self, now: float, peer: FilePeer, file: StoredFile, terms: ChunkPolicy) -> None:
        """A later session takes over from an earlier one with the same file. ConfigError if the file is too large; Refused without room."""
        if file.size_bytes > MAX_FILE_BYTES:
            raise ConfigError(f"the file has {file.size_bytes} B; the coordinator takes at most {MAX_FILE_BYTES} B")
        if (existing := self._active_upload(peer)) is not None and existing.fetch.file == file:
            return
        if len(self.active_digests() - {file.digest}) >= MAX_CONCURRENT_UPLOADS:
            raise Refused(f"{MAX_CONCURRENT_UPLOADS} other uploads are under way; try again when one has ended")
        unclaimed = self._unclaimed | {file.digest: max(file.size_bytes, self._unclaimed.get(file.digest, 0))}
        if len(unclaimed) > MAX_UNCLAIMED_FILES or sum(unclaimed.values()) > MAX_UNCLAIMED_BYTES:
            raise Refused("too many uploads are unfinished or unused; they are deleted after an hour, try again then")
        if existing is not None:
            del self._uploads[existing.fetch.file.digest]
        self._unclaimed = unclaimed
        self._uploads[file.digest] = _Upload(peer, FileFetch(now, self._store, file, "fogctl", policy=terms), now)

    def state(self, now: float, peer: FilePeer, digest: str) -> UploadState:
        upload = self._uploads.get(digest)
        if upload is None:
            return UploadState(state="unknown")
        if upload.peer == peer:
            upload.last_seen_at = now
        fetch = upload.fetch
        return UploadState(
            state="stored" if fetch.done else "failed" if fetch.error else "receiving",
            have_bytes=fetch.stored_bytes,
            why=fetch.error or "",
        )

    def active_digests(self) -> set[str]:
        return {digest for digest, upload in self._uploads.items() if not upload.fetch.ended}

    def retain_unclaimed(self, digests: Set[str]) -> None:
        """Other files than these, and those under way, count no longer against the limits."""
        counting = digests | self.active_digests()
        self._unclaimed = {digest: size for digest, size in self._unclaimed.items() if digest in counting}

    def on_frame(self, now: float, peer: FilePeer, payload: bytes) -> bool:
        """False if the peer is not uploading. WireError for a malformed message."""
        if (upload := self._active_upload(peer)) is not None:
            upload.last_seen_at = now
            upload.fetch.on_frame(now, payload)
        return upload is not None

    def next_timer(self) -> float | None:
        times = (
            time
            for upload in self._uploads.values()
            for time in (upload.fetch.next_timer(), upload.last_seen_at + SESSION_TIMEOUT_S)
        )
        return min((time for time in times if time is not None), default=None)

    def on_timer(self, now: float) -> list[str]:
        """Returns the digests of the files that are now stored."""
        self._uploads = {
            digest: upload for digest, upload in self._uploads.items() if now < upload.last_seen_at + SESSION_TIMEOUT_S
        }
        fetches = [upload.fetch for upload in self._uploads.values() if not upload.fetch.ended]
        for fetch in fetches:
            fetch.max_payload_bytes = self.payload_bytes
            fetch.on_timer(now)
        return [fetch.file.digest for fetch in fetches if fetch.done]

    def take_outgoing(self) -> list[tuple[FilePeer, bytes]]:
        """Payloads to publish."""
        return [(upload.peer, payload) for upload in self._uploads.values() for payload in upload.fetch.take_frames()]

    def _active_upload(self, peer: FilePeer) -> _Upload | None:
        return next(
            (upload for upload in self._uploads.values() if upload.peer == peer and not upload.fetch.ended), None
        )
