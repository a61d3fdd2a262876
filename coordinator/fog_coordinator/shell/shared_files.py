"""Keeps the coordinator's local folder of files as a full copy of the store that it shares with a standby (ADR 69).

The files, such as models, are named by their digest. A background thread copies in both directions, so a slow or
unreachable store does not block the core. The journal refers to a file only once `is_shared` is true for it. Only the
leader, the coordinator that holds the lease, writes to the store or deletes from it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from blake3 import blake3

from fog_common.files.folder import FolderFileStore
from fog_common.system.threads import start_thread
from fog_coordinator.shell.object_store import ObjectStore, describe_store_error, download, is_digest

log = logging.getLogger(__name__)

SYNC_INTERVAL_S: Final = 5.0
RETRY_S: Final = 1.0
CATCH_UP_TIMEOUT_S: Final = 2.0
STANDBY_RETENTION_S: Final = 86_400.0
"""How long a standby keeps a file that has disappeared from the store, in case the store has lost it."""


class StoreSynced:
    """An event that tells the coordinator's event loop that the store may have more files now."""


class SharedFiles(FolderFileStore):
    """A local file store that mirrors the shared one. Files are named by their digest."""

    def __init__(
        self,
        state_dir: Path,
        store: ObjectStore,
        is_leader: Callable[[], bool],
        journal_version: Callable[[], int] = lambda: 0,
    ) -> None:
        """`journal_version` returns a number that changes whenever the journal may refer to a new file."""
        self._local = FolderFileStore.in_state_dir(state_dir)
        super().__init__(self._local.folder)
        self._store = store
        self._is_leader = is_leader
        self._journal_version = journal_version
        self._synced_for: tuple[int, bool] | None = None
        """The journal's version at the start of the last complete sync, and whether this coordinator was the leader."""
        self._next_listing_at = 0.0
        self.problem: str | None = None
        """The reason why the store cannot be used, or None while it can."""
        self.damaged: frozenset[str] = frozenset()
        """Files that are not copied, because their bytes do not match their digest."""
        self._stored_sizes: dict[str, int] = {}
        """The sizes of the files in the store, by digest, without those that are about to be deleted."""
        self._pending_deletions: set[str] = set()
        self._listing_done = threading.Event()
        self._seen_at: dict[str, float] = {}
        """When each file was last listed in the store."""
        self._state_lock = threading.Lock()
        self._write_lock = threading.Lock()
        self._wake = threading.Event()

    def start(self, on_synced: Callable[[StoreSynced], None]) -> None:
        start_thread("store", self._sync_forever, on_synced)

    # -- the core's thread ---------------------------------------------------------------------

    def is_shared(self, digest: str) -> bool:
        return digest in self._stored_sizes

    def size(self, name: str) -> int | None:
        size = super().size(name)
        return self._stored_sizes.get(name) if size is None and not self.problem else size

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Read from the folder, or from the store if the file has not been copied yet, as happens on a new leader."""
        try:
            return super().read(name, offset, length)
        except FileNotFoundError:
            if (size := self.size(name)) is None:
                raise
        return self._store.read(name, offset, min(length, size - offset)) if offset < size else b""

    def rename(self, name: str, new_name: str) -> None:
        """Give a completely written file its digest as its name. It replaces a damaged copy in the store."""
        with self._state_lock:
            super().rename(name, new_name)
            if new_name in self.damaged:
                self.damaged -= {new_name}
                self._schedule_deletion(new_name)
        self._wake.set()

    def delete(self, name: str) -> None:
        with self._state_lock:
            super().delete(name)
            if is_digest(name):
                self.damaged -= {name}
                self._schedule_deletion(name)

    def _schedule_deletion(self, digest: str) -> None:
        self._stored_sizes.pop(digest, None)
        self._pending_deletions.add(digest)

    # -- calls that wait for the store, and raise OSError ---------------------------------------

    def catch_up(self) -> None:
        """Wait briefly for a fresh listing, from which a new leader learns of the former one's last files.

        Unlike the methods below, it never raises.
        """
        self._listing_done.clear()
        self._wake.set()
        self._listing_done.wait(0.0 if self.problem else CATCH_UP_TIMEOUT_S)

    def refresh(self) -> None:
        """List the store, after deleting from it what the core has deleted."""
        with self._write_lock:
            for digest in list(self._pending_deletions):
                if self._is_leader():
                    self._store.delete(digest)
                self._pending_deletions.discard(digest)
            sizes = self._store.sizes()
            with self._state_lock:
                self._stored_sizes = {
                    digest: size for digest, size in sizes.items() if digest not in self._pending_deletions
                }

    def push(self, digests: Iterable[str]) -> None:
        """Copy these files of the folder to the store, unless it has them."""
        for digest in digests:
            with self._write_lock:
                if self.is_shared(digest) or digest in self.damaged or (size := self._local.size(digest)) is None:
                    continue
                if not self._is_leader():
                    raise OSError("this coordinator does not hold the lease")
                if blake3().update_mmap(self.path(digest)).hexdigest() != digest:
                    self.damaged |= {digest}
                    continue
                self._store.write(digest, self.path(digest))
                with self._state_lock:
                    if self._local.size(digest) is not None:
                        self._pending_deletions.discard(digest)
                        self._stored_sizes[digest] = size

    def pull(self, digests: Iterable[str]) -> None:
        """Copy these files of the store to the folder, unless it has them."""
        for digest in digests:
            size = self._stored_sizes.get(digest)
            if size is None or digest in self.damaged or self._local.size(digest) is not None:
                continue
            if not download(self._store, digest, size, self._local):
                self.damaged |= {digest}

    def sync(self) -> None:
        """Make the folder and the store equal. Downloads are put off when a new local file waits to be uploaded."""
        self.refresh()
        # If `catch_up` was called during the listing, that may be outdated, so let it wait for the next one.
        if not self._wake.is_set():
            self._listing_done.set()
        now = time.monotonic()
        stored = list(self._stored_sizes)
        self._seen_at |= dict.fromkeys(stored, now)
        expired = [digest for digest, seen_at in self._seen_at.items() if now > seen_at + STANDBY_RETENTION_S]
        for digest in expired:
            del self._seen_at[digest]
            if not self._is_leader():
                self._local.delete(digest)
        if self._is_leader():
            self.push(filter(is_digest, reversed(self.names())))  # the newest first
        self.pull(digest for digest in stored if not self._wake.is_set())

    def sync_if_due(self, now: float) -> None:
        """Call `sync` if the folder, the journal or the role has changed, or if the last one failed or is long ago."""
        situation = (self._journal_version(), self._is_leader())
        has_changed = self._wake.is_set() or self._pending_deletions or situation != self._synced_for
        if has_changed or now >= self._next_listing_at:
            self._wake.clear()
            self._synced_for = None
            self.sync()
            self._synced_for = situation
            self._next_listing_at = now + self._store.idle_listing_s

    def _sync_forever(self, on_synced: Callable[[StoreSynced], None]) -> None:
        while True:
            try:
                self.sync_if_due(time.monotonic())
                problem = None
            except OSError as error:
                problem = describe_store_error(self._store, error)
            if problem != self.problem:
                log.warning("%s", problem or "the store can be used again")
            self.problem = problem
            on_synced(StoreSynced())
            self._wake.wait(RETRY_S if problem else SYNC_INTERVAL_S)
