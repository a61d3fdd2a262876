"""Uploads of files by operators. The coordinator pulls each file from the client session that offers it.

A session is one run of the command-line client, fogctl. An upload is *unclaimed* until something, such as a job or a
model version, needs it. This module does no I/O except through the store that it is given.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from fog_common.errors import ConfigError, Refused
from fog_common.files.fetch import FileFetch
from fog_common.files.sealed_chunks import ChunkPolicy
from fog_common.files.store import FileStore
from fog_common.wire.api.files import MAX_FILE_BYTES, UploadState
from fog_common.wire.clocks import earliest
from fog_common.wire.serving.deployment import StoredFile

MAX_CONCURRENT_UPLOADS: Final = 8
MAX_UNCLAIMED_FILES: Final = 100
MAX_UNCLAIMED_BYTES: Final = 4 * MAX_FILE_BYTES
"""The largest total size of the unclaimed uploads, complete or not."""
SESSION_TIMEOUT_S: Final = 20.0
"""An upload is forgotten once its session has been silent for this long. The partial file is kept."""


class FilePeer(NamedTuple):
    """The other end of a transfer: an operator's session, or a node's agent, whose `session` is empty."""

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
        """The size in bytes of each unclaimed upload, by digest."""
        self.payload_bytes = 0
        """The size limit of a message that carries a chunk. The code that talks to the broker sets it."""

    def begin(self, now: float, peer: FilePeer, file: StoredFile, terms: ChunkPolicy) -> None:
        """Begin to fetch a file from a session, which takes over from any earlier session with the same file.

        `terms` says whether the chunks must be encrypted, and how to decrypt them.

        Raises:
            ConfigError: The file is too large.
            Refused: Too many uploads are under way or unclaimed.
        """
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
        # "fogctl" is what error messages call the sender.
        self._uploads[file.digest] = _Upload(peer, FileFetch(now, self._store, file, "fogctl", policy=terms), now)

    def state(self, now: float, peer: FilePeer, digest: str) -> UploadState:
        """Return the progress of an upload, with the reason for a failure in `why`. Asking keeps the session alive."""
        upload = self._uploads.get(digest)
        if upload is None:
            return UploadState(state="unknown")
        if upload.peer == peer:
            upload.last_seen_at = now
        fetch = upload.fetch
        state: Literal["failed", "receiving"] = "failed" if fetch.error else "receiving"
        return UploadState(
            state="stored" if fetch.done else state, have_bytes=fetch.stored_bytes, why=fetch.error or ""
        )

    def active_digests(self) -> set[str]:
        return {digest for digest, upload in self._uploads.items() if not upload.fetch.ended}

    def retain_unclaimed(self, digests: Set[str]) -> None:
        """Count only these files, and the uploads under way, against the limits on unclaimed files."""
        counted_digests = digests | self.active_digests()
        self._unclaimed = {digest: size for digest, size in self._unclaimed.items() if digest in counted_digests}

    def on_frame(self, now: float, peer: FilePeer, payload: bytes) -> bool:
        """Handle a frame (one MQTT payload of a file transfer) from a peer, and return whether that peer is uploading.

        Raises:
            WireError: The frame is malformed.
        """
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
        return earliest(times)

    def on_timer(self, now: float) -> list[str]:
        """Advance the uploads, and return the digests of the files that have just been stored."""
        self._uploads = {
            digest: upload for digest, upload in self._uploads.items() if now < upload.last_seen_at + SESSION_TIMEOUT_S
        }
        fetches = [upload.fetch for upload in self._uploads.values() if not upload.fetch.ended]
        for fetch in fetches:
            fetch.max_payload_bytes = self.payload_bytes
            fetch.on_timer(now)
        return [fetch.file.digest for fetch in fetches if fetch.done]

    def take_outgoing(self) -> list[tuple[FilePeer, bytes]]:
        """Return the payloads to publish, each with its recipient."""
        return [(upload.peer, payload) for upload in self._uploads.values() for payload in upload.fetch.take_frames()]

    def _active_upload(self, peer: FilePeer) -> _Upload | None:
        return next(
            (upload for upload in self._uploads.values() if upload.peer == peer and not upload.fetch.ended), None
        )
