"""The files that the coordinator holds: which are sound, and which may go. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from fog_common.files.store import FileStore
from fog_common.wire.serving import StoredFile


class Holdings:
    def __init__(self, store: FileStore) -> None:
        self.store = store
        self.claims: list[Callable[[], Iterable[str]]] = []
        """Each gives digests of files that must stay."""

    def has(self, file: StoredFile) -> bool:
        """Whether the file is here, and not known to be damaged."""
        return self.store.size(file.digest) == file.size_bytes
