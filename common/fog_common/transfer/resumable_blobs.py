"""Keeps what a receiver has of the blobs of dropped messages, so that a transfer resumes if they are sent again.

A partly received one is a `BlobAssembly`, and a complete one is a memoryview. Nothing here expires with time, because a
sending peer may be away for any length of time. A blob is evicted once the peer has moved on to other blobs.
"""

from __future__ import annotations

from typing import Final

from fog_common.buffers import is_large
from fog_common.transfer.assembly import BlobAssembly

MAX_ENTRIES: Final = 256
MAX_OVERLAP_BYTES: Final = 8 << 20
"""An entry is evicted once as many bytes of other blobs have arrived as it holds, or this many if that is less.

A large model is therefore never held twice.
"""


class ResumableBlobs:
    """The partial and complete blobs from one peer that no message is waiting for."""

    __slots__ = ("_entries", "_next_eviction_bytes", "_received_bytes")

    def __init__(self) -> None:
        self._entries: dict[str, tuple[BlobAssembly | memoryview, int]] = {}
        """For each digest, the blob and the value of `_received_bytes` beyond which it is evicted."""
        self._received_bytes = 0
        self._next_eviction_bytes = 0

    def __contains__(self, digest: object) -> bool:
        return digest in self._entries

    @property
    def small_bytes(self) -> int:
        """The full size of the blobs that are too small to be worth a file, and so are always held on the heap."""
        if not self._entries:
            return 0
        sizes = (_size_bytes(blob) for blob, _ in self._entries.values())
        return sum(size for size in sizes if not is_large(size))

    def keep(self, digest: str, blob: BlobAssembly | memoryview) -> None:
        held_bytes = blob.received_bytes if isinstance(blob, BlobAssembly) else len(blob)
        if not held_bytes:
            return
        self._entries[digest] = (blob, self._received_bytes + min(held_bytes, MAX_OVERLAP_BYTES))
        self._next_eviction_bytes = 0  # makes `record_received` compute it again
        if len(self._entries) > MAX_ENTRIES:
            del self._entries[next(iter(self._entries))]

    def take(self, digest: str, size_bytes: int) -> BlobAssembly | memoryview | None:
        """Remove and return what has arrived of the blob with this digest and size, or None."""
        if digest not in self._entries:
            return None
        blob, _ = self._entries.pop(digest)
        return blob if size_bytes == _size_bytes(blob) else None

    def record_received(self, size_bytes: int) -> None:
        """Count newly received bytes of another blob, and evict the entries that are due."""
        self._received_bytes += size_bytes
        if self._entries and self._received_bytes > self._next_eviction_bytes:
            self._entries = {
                digest: (blob, evict_at)
                for digest, (blob, evict_at) in self._entries.items()
                if evict_at >= self._received_bytes
            }
            self._next_eviction_bytes = min((evict_at for _, evict_at in self._entries.values()), default=0)

    def clear(self) -> bool:
        """Drop all entries, and return whether there were any."""
        entries, self._entries = self._entries, {}
        return bool(entries)


def _size_bytes(blob: BlobAssembly | memoryview) -> int:
    return blob.size if isinstance(blob, BlobAssembly) else len(blob)
