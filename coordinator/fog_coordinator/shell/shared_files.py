"""The coordinator's folder of files, as a full copy of the store that it shares with a standby (ADR 69).

The core works on the folder. One thread copies both ways, so a slow or absent store does not hold the core up. The journal names a file only after
`is_shared` holds for it. Only the leader writes to the store or deletes from it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from blake3 import blake3

from fog_common.files.folder import FileFolder
from fog_coordinator.shell.object_store import ObjectStore, download, is_digest, trouble

log = logging.getLogger(__name__)

SYNC_S: Final = 5.0
RETRY_S: Final = 1.0
CATCH_UP_S: Final = 2.0
LINGER_S: Final = 86_400.0
"""Time for which a standby keeps a file that has left the store: the store may have lost it."""


class Synced:
    """An item of the coordinator's inbox: the store may have more files."""


class SharedFiles(FileFolder):
    def __init__(self, state_dir: Path, store: ObjectStore, leads: Callable[[], bool]) -> None:
        self._local = FileFolder.under(state_dir)
        super().__init__(self._local.folder)
        self._store, self._leads = store, leads
        self.problem: str | None = None
        """Why the store cannot be used; None while it can."""
        self.damaged: frozenset[str] = frozenset()
        """Files that are not copied, because their bytes do not match their digest."""
        self._sizes: dict[str, int] = {}
        """Of the files in the store, without the doomed ones."""
        self._doomed: set[str] = set()
        self._listed = threading.Event()
        self._seen_at: dict[str, float] = {}
        self._state, self._writing, self._wake = threading.Lock(), threading.Lock(), threading.Event()

    def start(self, tell: Callable[[Synced], None]) -> None:
        threading.Thread(target=self._work, args=(tell,), name="store", daemon=True).start()

    # -- the core's thread ---------------------------------------------------------------------

    def is_shared(self, digest: str) -> bool:
        return digest in self._sizes

    def size(self, name: str) -> int | None:
        size = super().size(name)
        return self._sizes.get(name) if size is None and not self.problem else size

    def read(self, name: str, offset: int, length: int) -> bytes:
        """A new leader reads from the store what it has not copied yet."""
        try:
            return super().read(name, offset, length)
        except FileNotFoundError:
            if (size := self.size(name)) is None:
                raise
        return self._store.read(name, offset, min(length, size - offset)) if offset < size else b""

    def rename(self, name: str, to: str) -> None:
        with self._state:
            super().rename(name, to)
            if to in self.damaged:
                self.damaged -= {to}
                self._doom(to)
        self._wake.set()

    def delete(self, name: str) -> None:
        with self._state:
            super().delete(name)
            if is_digest(name):
                self.damaged -= {name}
                self._doom(name)

    def _doom(self, digest: str) -> None:
        self._sizes.pop(digest, None)
        self._doomed.add(digest)

    # -- calls that wait for the store, and raise OSError ---------------------------------------

    def catch_up(self) -> None:
        """Wait briefly for a new listing, from which a new leader knows the last files of the former one. Raises nothing."""
        self._listed.clear()
        self._wake.set()
        self._listed.wait(0.0 if self.problem else CATCH_UP_S)

    def refresh(self) -> None:
        """List the store, after deleting from it what the core has deleted."""
        with self._writing:
            for digest in list(self._doomed):
                if self._leads():
                    self._store.delete(digest)
                self._doomed.discard(digest)
            sizes = self._store.sizes()
            with self._state:
                self._sizes = {digest: size for digest, size in sizes.items() if digest not in self._doomed}

    def push(self, digests: Iterable[str]) -> None:
        """Copy these files of the folder to the store, unless it has them."""
        for digest in digests:
            with self._writing:
                if self.is_shared(digest) or digest in self.damaged or (size := self._local.size(digest)) is None:
                    continue
                if not self._leads():
                    raise OSError("this coordinator does not hold the lease")
                if blake3().update_mmap(self.path(digest)).hexdigest() != digest:
                    self.damaged |= {digest}
                    continue
                self._store.write(digest, self.path(digest))
                with self._state:
                    if self._local.size(digest) is not None:
                        self._doomed.discard(digest)
                        self._sizes[digest] = size

    def pull(self, digests: Iterable[str]) -> None:
        """Copy these files of the store to the folder, unless it has them."""
        for digest in digests:
            size = self._sizes.get(digest)
            if (
                size is not None
                and digest not in self.damaged
                and self._local.size(digest) is None
                and not download(self._store, digest, size, self._local)
            ):
                self.damaged |= {digest}

    def sync(self) -> None:
        """Make folder and store equal. Fetching yields to a new file, for which somebody waits."""
        self.refresh()
        if not self._wake.is_set():
            self._listed.set()
        now, stored = time.monotonic(), list(self._sizes)
        self._seen_at |= dict.fromkeys(stored, now)
        for digest in [digest for digest, at in self._seen_at.items() if now > at + LINGER_S]:
            del self._seen_at[digest]
            if not self._leads():
                self._local.delete(digest)
        if self._leads():
            self.push(filter(is_digest, reversed(self.names())))
        self.pull(digest for digest in stored if not self._wake.is_set())

    def _work(self, tell: Callable[[Synced], None]) -> None:
        while True:
            self._wake.clear()
            try:
                self.sync()
                problem = None
            except OSError as error:
                problem = trouble(self._store, error)
            if problem != self.problem:
                log.warning("%s", problem or "the store can be used again")
            self.problem = problem
            tell(Synced())
            self._wake.wait(RETRY_S if problem else SYNC_S)
