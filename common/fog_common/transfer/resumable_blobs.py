"""What has arrived from one peer for messages that were dropped, so that the same blobs go on where they stopped if they are offered again. Pure.

Nothing here expires, because a peer may be away for any time. Instead an entry makes way once the peer has gone on with other blobs.
"""

from __future__ import annotations

from typing import Final

from fog_common.buffers import is_large
from fog_common.transfer.assembly import BlobAssembly

MAX_ENTRIES: Final = 256
MAX_OVERLAP_BYTES: Final = 8 << 20
"""An entry stays until as many bytes of other blobs have arrived as it holds, or this many. So a large model is never held twice."""


class ResumableBlobs:
    __slots__ = ("_entries", "_next_eviction_bytes", "_received_bytes")

    def __init__(self) -> None:
        self._entries: dict[str, tuple[BlobAssembly | memoryview, int]] = {}
        """Digest -> (the partial or complete blob, the value of `_received_bytes` at which it goes)."""
        self._received_bytes = 0
        self._next_eviction_bytes = 0

    def __contains__(self, digest: object) -> bool:
        return digest in self._entries

    @property
    def small_bytes(self) -> int:
        """The full sizes of the blobs that are not large, which always lie on the heap."""
        return (
            sum(size for blob, _ in self._entries.values() if not is_large(size := _size_bytes(blob)))
            if self._entries
            else 0
        )

    def keep(self, digest: str, blob: BlobAssembly | memoryview) -> None:
        held_bytes = blob.received_bytes if isinstance(blob, BlobAssembly) else len(blob)
        if not held_bytes:
            return
        self._entries[digest] = (blob, self._received_bytes + min(held_bytes, MAX_OVERLAP_BYTES))
        self._next_eviction_bytes = 0
        if len(self._entries) > MAX_ENTRIES:
            del self._entries[next(iter(self._entries))]

    def take(self, digest: str, size_bytes: int) -> BlobAssembly | memoryview | None:
        """Remove and return what there is of a blob with this name and size."""
        if digest not in self._entries:
            return None
        blob, _ = self._entries.pop(digest)
        return blob if size_bytes == _size_bytes(blob) else None

    def record_received(self, size_bytes: int) -> None:
        """Record new bytes of another blob."""
        self._received_bytes += size_bytes
        if self._entries and self._received_bytes > self._next_eviction_bytes:
            self._entries = {
                digest: entry for digest, entry in self._entries.items() if entry[1] >= self._received_bytes
            }
            self._next_eviction_bytes = min((evict_at for _, evict_at in self._entries.values()), default=0)

    def clear(self) -> bool:
        """Drop everything; returns whether there was anything."""
        entries, self._entries = self._entries, {}
        return bool(entries)


def _size_bytes(blob: BlobAssembly | memoryview) -> int:
    return blob.size if isinstance(blob, BlobAssembly) else len(blob)
