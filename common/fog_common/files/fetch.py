"""Downloads a file, such as a model, over MQTT into a `FileStore`, where files are named by their digest.

Agents and the command line `fogctl` use this to download from the coordinator, and the coordinator to receive uploads.
The receiver asks for one chunk at a time and appends it to a partial file. The length of that file is all that a later
attempt needs in order to resume.

Chunks may be *sealed*, which means encrypted for the receiver. A receiver that cannot decrypt them itself collects them
in a *spool* file, and has another process decrypt that (see `fog_common.files.sealed_chunks`).
"""

from __future__ import annotations

from typing import Final

from fog_common.errors import WireError
from fog_common.files.chunk_transfer import IncomingChunk, ReceivedChunk, next_serial
from fog_common.files.digest_check import DigestCheck
from fog_common.files.sealed_chunks import (
    REFUSED_CHUNK_MESSAGE,
    SPOOL_THRESHOLD_BYTES,
    ChunkPolicy,
    spool_chunk,
    spool_name,
)
from fog_common.files.store import DISK_FULL, FileStore, describe_write_error, disk_space_error, partial_name
from fog_common.wire.files import chunks
from fog_common.wire.files.chunks import MAX_CHUNK_BYTES, MIN_CHUNK_BYTES, ChunkQuery, ChunkRefusal, ChunkRefusalReason
from fog_common.wire.serving.deployment import StoredFile

FIRST_CHUNK_BYTES: Final = 64 << 10
TARGET_CHUNK_S: Final = 1.0
"""The time that a chunk should take. It is short, because control messages on the same connection wait behind it."""
CHUNK_ROUND_TRIPS: Final = 16
"""A chunk should also last this many round trips, because the link is idle for one round trip between chunks."""
MAX_CHUNK_S: Final = 10.0
"""The upper limit of the time that a chunk should take, however long the round trip is."""
UNSTABLE_LINK_CHUNK_S: Final = 2.0
"""Replaces MAX_CHUNK_S once the link has broken, because each break loses the chunk in flight."""
IP_OVERHEAD: Final = 1.05
"""The bytes on the link, including all headers, for each byte of a chunk."""
RETRY_S: Final = 2.0
"""The time without new bytes after which the query is repeated. It grows with the silence, up to MAX_RETRY_S."""
MAX_RETRY_S: Final = 10.0
STALL_TIMEOUT_S: Final = 20.0
"""The time without new bytes after which the smallest chunk is requested. It doubles, in case the link is just slow."""
REFUSAL_MESSAGES: Final[dict[ChunkRefusalReason, str]] = {
    "missing": "it is missing on the disk of {}",
    "damaged": "it is damaged on the disk of {}",
    "too_often": "{} has sent it too often in the last few minutes",
    "sealed_only": "{} sends it only sealed, and knows no valid certificate of this machine: see `fogctl enroll`",
}


class FileFetch:
    """One attempt to download one file. It does no network I/O itself.

    The owner, the code that drives this object, publishes the frames (MQTT payloads) from `take_frames` to the sender,
    passes the answers to `on_frame`, and calls `on_timer` when `next_timer` is reached. The phases are:

    1. Checking an existing file, if there is one. If it matches its digest, the fetch is done. Otherwise it is deleted.
    2. Downloading. One chunk is requested at a time, and its size follows the measured rate.
    3. Waiting for the spool to be decrypted (`awaits_unsealing`), if chunks are spooled. `on_unsealed` ends this, and
       the download continues.
    4. Verifying the partial file, which is then renamed to its digest.

    The fetch ends either `done` or with an `error`. A file gets its final name only after all of it has matched the
    digest. After a crash, a new fetch resumes from the partial file and the spool.
    """

    def __init__(
        self,
        now: float,
        store: FileStore,
        file: StoredFile,
        sender: str = "the coordinator",
        check_first: bool = False,
        policy: ChunkPolicy = ChunkPolicy(),
    ) -> None:
        """Prepare a download.

        Args:
            sender: What error messages call the sender.
            check_first: Whether the file should already be there, so that its absence counts as damage.
            policy: Which chunks are accepted, and how sealed ones are handled.
        """
        self._store = store
        self.file = file
        self._sender = sender
        self._policy = policy
        self._partial_name = partial_name(file.digest)
        self.max_payload_bytes = 0
        """The payload limit that is passed on in each `ChunkQuery`. The owner sets it."""
        self.rtt_s = 0.0
        """The round-trip time of the link. The owner sets it."""
        self.max_bytes_per_s: float | None = None
        """A limit on the mean rate. The owner sets it."""
        self.stalled = False
        """Whether the last chunk failed to arrive, so that a small one has been requested instead."""
        self.stored_bytes = 0
        """How much of the file is on disk, in the partial file and the spool."""
        self.received_bytes = 0
        """The bytes received in this attempt."""
        self.progress_at = now
        """The last time at which bytes arrived or were verified."""
        self.done = False
        self.error: str | None = None
        self.disk_full = False
        self.found_damaged = False
        """Whether an existing file of this name failed its check and was deleted."""
        self.awaits_unsealing = False
        """Whether the fetch is paused until the owner has had the spool decrypted and calls `on_unsealed`."""
        self._spooled_bytes = 0
        self._max_chunk_s = MAX_CHUNK_S
        self._digest_check: DigestCheck | None = None
        if check_first or store.size(file.digest) is not None:
            self._digest_check = DigestCheck(store, file.digest)
        self._chunk: IncomingChunk | None = None
        self._chunk_bytes = FIRST_CHUNK_BYTES
        self._request_id = 0
        self._stall_timeout_s = STALL_TIMEOUT_S
        self._next_timer_at = now
        self._next_request_at = now
        """The time from which the rate limit allows the next request."""
        self._outbox: list[bytes] = []

    @property
    def ended(self) -> bool:
        return self.done or bool(self.error)

    @property
    def awaits_chunk(self) -> bool:
        return self._chunk is not None

    def take_frames(self) -> list[bytes]:
        payloads, self._outbox = self._outbox, []
        return payloads

    def next_timer(self) -> float | None:
        return None if self.ended or self.awaits_unsealing else self._next_timer_at

    def on_connected(self, now: float) -> None:
        """Repeat the query at once after a reconnection. The time without a connection does not count as a stall."""
        self._next_timer_at = self.progress_at = now
        if self._chunk is None:
            return
        self._chunk.progress_at = now
        if (chunk_s := self._target_chunk_s) > UNSTABLE_LINK_CHUNK_S:
            self._chunk = None
            self._chunk_bytes = max(MIN_CHUNK_BYTES, int(self._chunk_bytes * UNSTABLE_LINK_CHUNK_S / chunk_s))
            self._max_chunk_s = UNSTABLE_LINK_CHUNK_S

    def on_timer(self, now: float) -> None:
        if self.ended or self.awaits_unsealing or now < self._next_timer_at:
            return
        try:
            if self._digest_check is not None:
                self._continue_digest_check(now, self._digest_check)
            elif self._chunk is None:
                self._start_or_resume(now)
            elif (
                now >= self._chunk.progress_at + self._stall_timeout_s
                or self._chunk.query.max_payload_bytes != self.max_payload_bytes
            ):
                self._chunk_bytes = MIN_CHUNK_BYTES
                self._stall_timeout_s *= 2
                self.stalled = True
                self._advance(now)
            else:
                self._send_query(now, self._chunk)
        except OSError as error:
            self._fail_on_write_error(error)

    def on_frame(self, now: float, payload: bytes) -> None:
        """Handle any payload from the sender. Raises WireError if it is malformed."""
        chunk = self._chunk
        message = chunks.decode(payload)
        if chunk is None or self.ended:
            return
        if message is not None:  # a control message; None means a frame of the chunk itself
            if isinstance(message, ChunkRefusal) and message.request_id == chunk.query.request_id:
                self.error = REFUSAL_MESSAGES[message.reason].format(self._sender)
            return
        received_chunk = chunk.on_frame(now, payload)
        self._outbox += chunk.take_frames()
        if received_chunk is not None or chunk.progress_at > max(self.progress_at, chunk.requested_at):
            self.progress_at = now
            self._next_timer_at = now + RETRY_S
        if received_chunk is not None:
            size_bytes = len(received_chunk.content)
            self.received_bytes += size_bytes
            self._adapt_chunk_size(size_bytes, now - chunk.requested_at)
            if self.max_bytes_per_s:
                self._next_request_at = chunk.requested_at + IP_OVERHEAD * size_bytes / self.max_bytes_per_s
            try:
                if self._check_disk_space():  # others write to the same disk
                    self._store_chunk(chunk.query.offset, received_chunk)
                    self._advance(now)
            except WireError as error:
                self.error = REFUSED_CHUNK_MESSAGE.format(error)
            except OSError as error:
                self._fail_on_write_error(error)

    def on_unsealed(self, now: float, error: str | None) -> None:
        """Continue after the spool was decrypted into the partial file. `error` says why that failed, if it did."""
        self._store.delete(spool_name(self.file.digest))
        self.stored_bytes = self._store.size(self._partial_name) or 0
        self.awaits_unsealing = False
        self._spooled_bytes = 0
        self.error = error
        self._next_timer_at = self.progress_at = now

    @property
    def _target_chunk_s(self) -> float:
        return min(self._max_chunk_s, max(TARGET_CHUNK_S, CHUNK_ROUND_TRIPS * self.rtt_s))

    def _adapt_chunk_size(self, size_bytes: int, seconds: float) -> None:
        """Fit the size of the next chunk to the rate at which this one arrived."""
        # The round trip is no part of the transfer, but at most half of the time is taken off for it.
        bytes_per_s = size_bytes / max(seconds - self.rtt_s, seconds / 2, 1e-6)
        # A chunk is at most 4 times the size of the last, or more where long round trips call for longer chunks.
        max_growth = 4 * self._target_chunk_s / TARGET_CHUNK_S
        wanted_bytes = min(bytes_per_s * self._target_chunk_s, max_growth * self._chunk_bytes, MAX_CHUNK_BYTES)
        self._chunk_bytes = int(max(MIN_CHUNK_BYTES, wanted_bytes))
        self._stall_timeout_s = STALL_TIMEOUT_S
        self.stalled = False

    def _store_chunk(self, offset: int, chunk: ReceivedChunk) -> None:
        """Append a chunk to the partial file or the spool. Raises WireError if the policy does not allow it."""
        policy = self._policy
        digest = self.file.digest
        if not chunk.sealed:
            if not policy.allow_plaintext or self._spooled_bytes:
                raise WireError(
                    f"it is not sealed; while {self._sender} does not seal, the receiver needs `insecure: "
                    "true` under `broker:`"
                )
            self._store.append(self._partial_name, chunk.content)
        elif policy.opener is not None:  # the receiver can decrypt it itself
            self._store.append(self._partial_name, policy.opener(digest, offset, chunk.content))
        elif policy.spool_sealed:
            self._spooled_bytes += spool_chunk(self._store, digest, offset, chunk.content)
        else:
            raise WireError("it is sealed, and the receiver's configuration has no `identity:`")

    def _start_or_resume(self, now: float) -> None:
        self.stored_bytes = (self._store.size(self._partial_name) or 0) + self._spooled_bytes
        if not self._check_disk_space():
            return
        has_spool_of_earlier_attempt = (
            self._policy.spool_sealed
            and not self._spooled_bytes
            and self._store.size(spool_name(self.file.digest)) is not None
        )
        if has_spool_of_earlier_attempt:
            self.awaits_unsealing = True
            return
        if not self.file.size_bytes:
            self._store.append(self._partial_name, b"")
        self._advance(now)

    def _check_disk_space(self) -> bool:
        """Whether the rest of the file fits on the disk, next to a spool that is being decrypted.

        If not, the fetch fails.
        """
        remaining_bytes = self.file.size_bytes - self.stored_bytes
        spool_overlap_bytes = 0
        if self._policy.spool_sealed:
            spool_overlap_bytes = min(remaining_bytes + self._spooled_bytes, SPOOL_THRESHOLD_BYTES + MAX_CHUNK_BYTES)
        self.error = disk_space_error(self._store, remaining_bytes + spool_overlap_bytes)
        self.disk_full = bool(self.error)
        return not self.disk_full

    def _advance(self, now: float) -> None:
        """Request the next chunk, wait for the spool to be decrypted, or begin the final verification."""
        self.stored_bytes = (self._store.size(self._partial_name) or 0) + self._spooled_bytes
        self._chunk = None
        has_all_bytes = self.stored_bytes >= self.file.size_bytes
        if self._spooled_bytes >= SPOOL_THRESHOLD_BYTES or (self._spooled_bytes and has_all_bytes):
            self.awaits_unsealing = True
            return
        if has_all_bytes:
            self._digest_check = DigestCheck(self._store, self._partial_name)
            self._next_timer_at = now
            return
        if now < self._next_request_at:
            self._next_timer_at = self._next_request_at
            return
        if self.max_bytes_per_s:
            rate_limited_bytes = int(self.max_bytes_per_s * self._target_chunk_s)
            self._chunk_bytes = max(MIN_CHUNK_BYTES, min(self._chunk_bytes, rate_limited_bytes))
        # The id follows the clock, so that it is also higher than those of earlier processes.
        self._request_id = next_serial(now, self._request_id)
        query = ChunkQuery(
            self._request_id, self.file.digest, self.stored_bytes, self._chunk_bytes, self.max_payload_bytes
        )
        self._chunk = IncomingChunk(now, query)
        self._send_query(now, self._chunk)

    def _send_query(self, now: float, chunk: IncomingChunk) -> None:
        self._outbox.append(chunks.encode(chunk.query))
        self._next_timer_at = now + min(max(RETRY_S, (now - self.progress_at) / 2), MAX_RETRY_S)

    def _continue_digest_check(self, now: float, check: DigestCheck) -> None:
        matches = check.step()
        self.progress_at = now
        if matches is None:
            return
        self._digest_check = None
        if not matches:
            self._store.delete(check.name)
            self.stored_bytes = 0
            if check.name == self._partial_name:
                self.error = "the received bytes do not match its digest"
            else:
                self.found_damaged = True
        elif check.read_bytes != self.file.size_bytes:
            self.error = f"it has {check.read_bytes} B, not {self.file.size_bytes} B"
        else:
            if check.name == self._partial_name:
                self._store.rename(self._partial_name, self.file.digest)
            self.done = True
            self.stored_bytes = self.file.size_bytes

    def _fail_on_write_error(self, error: OSError) -> None:
        self.error = describe_write_error(error)
        self.disk_full = self.error == DISK_FULL
