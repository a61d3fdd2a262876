"""The files that the coordinator stores, such as models and code: who may read them, and when they are deleted.

Files are named by their digest and transferred in chunks, which may be *sealed* (encrypted for one recipient). A *peer*
is a node's agent or an operator's client session. A node may read the files that its *desired state*, the coordinator's
list of what it should run, names. A file is *claimed* while something, such as a job or a model version, needs it. A
periodic *sweep* deletes unclaimed files once they expire. This module does no I/O except through the store that it is
given. It queues each deletion as an *effect*, which its caller performs in order with the writes to the coordinator's
journal.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final, NamedTuple, Protocol

from fog_common.errors import FogError, WireError
from fog_common.files.digest_check import DigestCheck
from fog_common.files.sealed_chunks import ChunkOpener, ChunkPolicy, ChunkSealer
from fog_common.files.sender import ChunkSender
from fog_common.files.store import FileStore, digest_from_name
from fog_common.grouping import drop_oldest
from fog_common.identity.interfaces import CertificateHolder
from fog_common.wire.api.files import UploadState
from fog_common.wire.clocks import earliest
from fog_common.wire.files.chunks import ChunkRefusalReason
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.files.uploads import FilePeer, Uploads
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import EffectQueue, EraseFiles


class FileGrant(NamedTuple):
    """The coordinator's files that one peer may read."""

    digests: Collection[str] = ()
    certificate_holder: CertificateHolder | None = None
    """The holder of the peer's certificate, for whom the chunks are sealed."""
    unsealed: Collection[str] = ()
    """The files of jobs that began without encryption. A node without a certificate may read these too."""


MAX_SCRUB_BYTES_PER_S: Final = 100_000_000
"""The highest mean rate at which repeated checks read one file."""
MIN_SCRUB_PAUSE_S: Final = 1.0


class Scrubber:
    """Checks files against their digests while they are being sent, so that damage is blamed on the right disk."""

    def __init__(self, store: FileStore) -> None:
        self._store = store
        self.damaged: set[str] = set()
        self._checks: dict[str, DigestCheck] = {}
        self._next_check_at: dict[str, float] = {}
        self._now = 0.0

    def start_check(self, now: float, digest: str) -> None:
        """Begin to check a file, unless it was checked recently. The check of a small file completes at once."""
        if digest not in self._checks and now >= self._next_check_at.get(digest, now):
            self._checks[digest] = DigestCheck(self._store, digest)
            self._step(now, digest)

    def forget(self, digest: str) -> None:
        """Forget all about a file, for example because it was deleted or replaced."""
        self.damaged.discard(digest)
        self._checks.pop(digest, None)
        self._next_check_at.pop(digest, None)

    def next_timer(self) -> float | None:
        return self._now if self._checks else None

    def on_timer(self, now: float) -> None:
        if self._checks:
            self._step(now, next(iter(self._checks)))

    def _step(self, now: float, digest: str) -> None:
        self._now = now
        check = self._checks[digest]
        if (matches := check.step()) is not None:
            self.forget(digest)
            self._next_check_at[digest] = now + max(MIN_SCRUB_PAUSE_S, check.read_bytes / MAX_SCRUB_BYTES_PER_S)
            if not matches:
                self.damaged.add(digest)


SWEEP_INTERVAL_S: Final = 60.0
UNCLAIMED_TTL_S: Final = 3600.0
"""The time after which a new file is deleted if nothing claims it and nobody reads it."""
ORPHAN_TTL_S: Final = 7 * 86_400.0
"""The same time for a file found at the start. It is long because a lost journal may yet be restored from a backup."""
MAX_READERS: Final = 100
"""How many operators' sessions may read at a time. A session that is evicted asks again."""
MAX_DOWNLOAD_BURST: Final = 8
"""How often a peer may download one file in a burst. After that it may do so once per `DOWNLOAD_REFILL_S`."""
DOWNLOAD_REFILL_S: Final = 60.0
FILE_NOT_NAMED: Final = "file_not_named"
"""Why a request for a file outside the peer's grant is dropped.

This also happens to honest nodes while their new desired state is on its way.
"""


class SharedStoreStatus(Protocol):
    """The state of the store that a coordinator shares with its standby coordinators. See `shell.shared_files`."""

    problem: str | None
    damaged: frozenset[str]

    def is_shared(self, digest: str) -> bool: ...


class StoredFiles:
    """Serves the stored files to peers that may read them, accepts uploads, and deletes what nothing claims."""

    def __init__(
        self,
        store: FileStore,
        grant_of: Callable[[str], FileGrant],
        effects: EffectQueue,
        credentials: Credentials = Credentials(),
    ) -> None:
        """Manage the files in `store`. `grant_of` returns the files that a node's last desired state names."""
        self.store = store
        self._grant_of = grant_of
        self._effects = effects
        self._credentials = credentials
        self.claims: list[Callable[[], Iterable[str]]] = []
        """Functions that each return the digests of files that must be kept."""
        self.shared_store: SharedStoreStatus | None = None
        self.sender = ChunkSender()
        self.uploads = Uploads(store)
        self._scrubber = Scrubber(store)
        self._readers: dict[FilePeer, FileGrant] = {}
        self._rate_limit = RateLimit(MAX_DOWNLOAD_BURST, 1 / DOWNLOAD_REFILL_S)
        self._expires_at: dict[str, float] = {}
        """For each digest, the time from which the file is deleted unless it is claimed."""
        self._sweep_at: float | None = None

    def has(self, file: StoredFile) -> bool:
        """Whether the file is stored and not known to be damaged."""
        return self.store.size(file.digest) == file.size_bytes and file.digest not in self._scrubber.damaged

    @property
    def problem(self) -> str | None:
        """Why no file can be added at present, or None if files can be added."""
        problem = self.shared_store.problem if self.shared_store else None
        return f"{problem}; until then jobs keep running, and their results wait" if problem else None

    def damage_reports(self) -> list[str]:
        """Return a line for an operator about each damaged file."""
        damaged_shared = self.shared_store.damaged if self.shared_store else ()
        local_reports = [
            f"files/{digest} in the coordinator's state folder is damaged: restore it from a backup"
            for digest in sorted(self._scrubber.damaged)
        ]
        shared_reports = [
            (
                f"file {digest} is damaged in the store or in the state folder, and the other lacks it: "
                "restore it from a backup"
            )
            for digest in sorted(damaged_shared)
        ]
        return local_reports + shared_reports

    # -- operators ---------------------------------------------------------------------------

    def open(self, peer: FilePeer, digest: str, operator: CertificateHolder | None) -> StoredFile:
        """Allow an operator's session to read a file. `operator` holds the certificate that has signed the request.

        Raises:
            FogError: The file is not in the store.
        """
        size = self.store.size(digest)
        if size is None:
            raise FogError(
                f"file {digest[:12]} is missing on the disk of the coordinator"
                + (f", and {self.problem}" if self.problem else "")
            )
        self._readers.pop(peer, None)
        self._readers[peer] = FileGrant((digest,), operator)
        drop_oldest(self._readers, keep=MAX_READERS)
        return StoredFile(digest, size)

    def receive(self, now: float, peer: FilePeer, file: StoredFile, operator: CertificateHolder | None) -> UploadState:
        """Begin to fetch a file from an operator's session. `operator` is the signer of the request.

        Raises:
            ConfigError: The file is too large.
            Refused: There are too many uploads.
        """
        keys = self._credentials.keys
        opener = ChunkOpener(keys, (operator.name, operator.kind)) if keys and operator else None  # decrypts the chunks
        # `seals_jobs` means that this coordinator encrypts new jobs end to end.
        policy = ChunkPolicy(allow_plaintext=opener is None and not self._credentials.seals_jobs, opener=opener)
        self.uploads.begin(now, peer, file, policy)
        self._expires_at[file.digest] = now + UNCLAIMED_TTL_S
        return UploadState(state="receiving")

    def upload_state(self, now: float, peer: FilePeer, digest: str) -> UploadState:
        """Return the progress of an upload. A file counts as stored only once a standby could serve it too."""
        state = self.uploads.state(now, peer, digest)
        if state.state != "stored" or self.shared_store is None or self.shared_store.is_shared(digest):
            return state
        reason = self.shared_store.problem
        return UploadState(state="failed" if reason else "receiving", have_bytes=state.have_bytes, why=reason or "")

    def release(self, now: float, digests: Iterable[str]) -> None:
        """Have the next sweep delete these files, unless they are claimed."""
        self._expires_at |= dict.fromkeys(digests, now)

    # -- events ------------------------------------------------------------------------------

    def on_frame(self, now: float, peer: FilePeer, payload: bytes, payload_bytes: int) -> list[bytes]:
        """Handle a message (`payload`) from a peer that is downloading, and return the messages to send.

        `payload_bytes` is the size limit of a message. See `ChunkSender.on_frame`.
        """
        grant = self._readers.get(peer, FileGrant()) if peer.session else self._grant_of(peer.user)
        keys = self._credentials.keys
        sealer = ChunkSealer(keys, grant.certificate_holder) if keys and grant.certificate_holder else None
        return self.sender.on_frame(now, peer, payload, partial(self._read, now, peer, grant), payload_bytes, sealer)

    def next_timer(self) -> float | None:
        return earliest((self._sweep_at, self._scrubber.next_timer(), self.uploads.next_timer()))

    def on_timer(self, now: float) -> None:
        self._scrubber.on_timer(now)
        for digest in self.uploads.on_timer(now):
            self._scrubber.forget(digest)
            self._expires_at[digest] = now + UNCLAIMED_TTL_S
        if self._sweep_at is None or now >= self._sweep_at:
            self.sender.drop_idle(now)
            self.sweep(now)
            self._sweep_at = now + SWEEP_INTERVAL_S

    def sweep(self, now: float) -> None:
        """Emit `EraseFiles` for the expired files. A file that has lost its claim since the last sweep expires now."""
        lifetime_s = ORPHAN_TTL_S if self._sweep_at is None else UNCLAIMED_TTL_S
        # A file's name is its digest, with a suffix while the file is incomplete.
        names = self.store.names()
        digests = {*map(digest_from_name, names)}
        claimed = self._claimed_digests() if names else set[str]()
        self._expires_at = {
            digest: now if digest in claimed else self._expires_at.get(digest, now + lifetime_s) for digest in digests
        }
        self.uploads.retain_unclaimed(digests - claimed)  # only these still count against the limits on uploads
        if expired := self._expired_names(now, names, claimed):
            self._effects.emit(EraseFiles(expired))

    def erase(self, now: float, effect: EraseFiles) -> None:
        """Perform an `EraseFiles` effect. A file that was claimed or uploaded while the effect was queued is kept."""
        for name in self._expired_names(now, effect.names, self._claimed_digests()):
            self.store.delete(name)
            self._scrubber.forget(name)
            self._expires_at.pop(name, None)

    # -- inside ------------------------------------------------------------------------------

    def _claimed_digests(self) -> set[str]:
        return {digest for claim in self.claims for digest in claim()}

    def _expired_names(self, now: float, names: Iterable[str], claimed: set[str]) -> tuple[str, ...]:
        expired = {digest for digest, expires_at in self._expires_at.items() if now >= expires_at}
        due = expired - claimed - self.uploads.active_digests()
        return tuple(name for name in names if digest_from_name(name) in due)

    def _read(
        self, now: float, peer: FilePeer, grant: FileGrant, digest: str, offset: int, length: int
    ) -> bytes | ChunkRefusalReason:
        """Return a chunk of a file, or why it is refused. Raise `WireError` if the file is not in the peer's grant."""
        if digest not in grant.digests:
            raise WireError(f"{peer.user} asks for file {digest[:12]}, which it may not fetch", FILE_NOT_NAMED)
        if self._credentials.seals_jobs and grant.certificate_holder is None and digest not in grant.unsealed:
            return "sealed_only"
        size = self.store.size(digest)
        if size is None:
            return "missing"
        # Reading a file postpones its expiry, unless it has expired already.
        if now < self._expires_at.get(digest, now) < now + UNCLAIMED_TTL_S:
            self._expires_at[digest] = now + UNCLAIMED_TTL_S
        if offset == 0 or digest in self._scrubber.damaged:
            self._scrubber.start_check(now, digest)
        if digest in self._scrubber.damaged or offset >= size:
            return "damaged"
        fraction_of_file = min(length, size - offset) / size
        if not self._rate_limit.try_acquire(now, *peer, digest, amount=fraction_of_file):
            return "too_often"
        try:
            return self.store.read(digest, offset, length)
        except OSError:
            return "damaged"
