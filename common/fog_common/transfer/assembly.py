"""Reassembles an incoming blob from its chunks, and hashes it.

The sender first announces the blob in an *offer*, whose `ManifestEntry` gives its digest, its size, its chunk size and
the number by which its chunks refer to it. The digest is normally a BLAKE3 hash. A blob that is sent only once may
instead have a name that says nothing about its content.

A sender cannot exhaust the memory by announcing a huge blob. Whatever size was announced, and in whatever order the
chunks come, a blob takes at most three times the bytes that have arrived, plus the size of the blob that the same
sender completed just before (`credit_bytes`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from blake3 import blake3

from fog_common.errors import WireError
from fog_common.transfer.blobs import BlobSink
from fog_common.transfer.frames import ManifestEntry, is_hash

MAX_PREALLOCATED_BYTES: Final = 8 << 20
"""A blob up to this size gets its full buffer once a third of it has arrived, which keeps the heap from fragmenting.

The buffer of a larger blob grows with each chunk.
"""


class BlobAssembly:
    """A partly received blob, held on the heap.

    The chunks before the first gap are in `buffer`, or in `unbuffered_chunks` until the buffer is allocated. The chunks
    after the gap wait in `out_of_order`.
    """

    __slots__ = (
        "buffer",
        "chunk_bytes",
        "chunk_count",
        "contiguous_chunks",
        "credit_bytes",
        "digest",
        "filled_bytes",
        "hash",
        "hash_mismatches",
        "highest_index",
        "last_active_at",
        "number",
        "other_sender_bytes",
        "out_of_order",
        "size",
        "unbuffered_chunks",
        "waiting_messages",
    )

    def __init__(self, part: ManifestEntry, now: float, credit_bytes: int = 0) -> None:
        """Start on the blob that `part`, an entry of an offer's manifest, describes.

        `credit_bytes`, the size of the sender's previous blob, lets the buffer be allocated earlier.
        """
        self.credit_bytes = credit_bytes
        self.digest = part.digest
        self.size = part.size
        self.number = part.number
        self.chunk_bytes = part.chunk_bytes
        self.chunk_count = part.chunk_count
        self.waiting_messages: dict[tuple[str, int], None] = {}
        """The (stream, sequence number) of each message that waits for this blob."""
        self.last_active_at = now
        self.other_sender_bytes = 0
        """How much of the same blob another sender had delivered when this one was last sent an acknowledgement."""
        self.hash_mismatches = 0
        """How often the complete blob has failed to match its digest."""
        self.reset()

    def reset(self) -> None:
        self.buffer = bytearray()
        self.unbuffered_chunks: list[memoryview] = []
        self.contiguous_chunks = 0
        """The number of chunks received before the first gap."""
        self.filled_bytes = 0
        """The bytes stored and hashed so far. After `rechunk` they may reach into the first missing chunk."""
        self.out_of_order: dict[int, memoryview] = {}
        """The chunks received after the first gap, by index."""
        self.highest_index = -1
        self.hash = blake3() if is_hash(self.digest) else None

    @property
    def received_bytes(self) -> int:
        return min(self.size, self.filled_bytes + len(self.out_of_order) * self.chunk_bytes)

    def matches(self, part: ManifestEntry) -> bool:
        return (self.number, self.size, self.chunk_bytes) == (part.number, part.size, part.chunk_bytes)

    def rechunk(self, part: ManifestEntry) -> None:
        """Continue under the blob number and chunk size of a new offer of the same blob.

        If the chunk size has changed, the chunks after the first gap are lost.
        """
        self.number = part.number
        if part.chunk_bytes != self.chunk_bytes:
            self.chunk_bytes = part.chunk_bytes
            self.chunk_count = part.chunk_count
            self.contiguous_chunks = self.filled_bytes // part.chunk_bytes
            self.out_of_order = {}
            self.highest_index = self.contiguous_chunks - 1

    def chunk_length(self, index: int) -> int:
        """Return the length of a chunk in bytes. Only the last one may be shorter than `chunk_bytes`."""
        if index < self.chunk_count - 1:
            return self.chunk_bytes
        return self.size - self.chunk_bytes * (self.chunk_count - 1)

    def has(self, index: int) -> bool:
        return index < self.contiguous_chunks or index in self.out_of_order

    def add(self, index: int, content: memoryview) -> bool:
        """Add a new, verified chunk, and return whether it reveals a new gap before it.

        The caller must not change `content` afterwards. Raises WireError if there is no memory for the blob.
        """
        reveals_gap = index > self.highest_index + 1
        self.highest_index = max(self.highest_index, index)
        if index != self.contiguous_chunks:
            self.out_of_order[index] = content
            return reveals_gap
        # After `rechunk`, the start of this chunk may be stored already.
        self._append(content[self.filled_bytes - index * self.chunk_bytes :])
        while (next_chunk := self.out_of_order.pop(self.contiguous_chunks, None)) is not None:
            self._append(next_chunk)
        return reveals_gap

    def _append(self, content: memoryview) -> None:
        end = self.filled_bytes + len(content)
        try:
            if self.size > MAX_PREALLOCATED_BYTES:
                self.buffer += content
            elif self.buffer:
                self._write(self.filled_bytes, content)
            elif 3 * end + self.credit_bytes < self.size:
                self.unbuffered_chunks.append(content)
            else:
                self.buffer = bytearray(self.size)
                offset = 0
                for chunk in (*self.unbuffered_chunks, content):
                    self._write(offset, chunk)
                    offset += len(chunk)
                self.unbuffered_chunks = []
        except MemoryError:
            raise WireError(f"no memory for a blob of {self.size} B", "no_memory") from None
        self.contiguous_chunks += 1
        self.filled_bytes = end
        if self.hash is not None:
            self.hash.update(content)

    def _write(self, offset: int, content: memoryview) -> None:
        memoryview(self.buffer)[offset : offset + len(content)] = content

    @property
    def complete(self) -> bool:
        return self.contiguous_chunks == self.chunk_count

    @property
    def hash_matches(self) -> bool:
        """Whether the complete blob matches its digest. This is always true for a name that is not a hash."""
        return self.hash is None or self.hash.hexdigest() == self.digest

    def content(self) -> memoryview:
        return memoryview(self.buffer).toreadonly()


class StreamedBlobAssembly(BlobAssembly):
    """A partly received large blob, whose chunks are written straight to their place in a `BlobSink`.

    The sink is a storage area that takes writes at any offset. An out-of-order chunk that is already in the
    sink has an empty value in `out_of_order`.
    """

    __slots__ = ("_open_sink", "_sink")

    def __init__(self, part: ManifestEntry, now: float, open_sink: Callable[[], BlobSink]) -> None:
        self._open_sink = open_sink
        super().__init__(part, now)

    def reset(self) -> None:
        super().reset()
        self._sink = self._open_sink()

    def add(self, index: int, content: memoryview) -> bool:
        # Write an early chunk at once only if its index is at most twice the number of chunks received. One further
        # ahead waits, because its few bytes could make the kernel allocate a whole huge page.
        if self.contiguous_chunks < index <= 2 * (self.contiguous_chunks + len(self.out_of_order)):
            self._sink.write(index * self.chunk_bytes, content)
            content = memoryview(b"")
        return super().add(index, content)

    def _append(self, content: memoryview) -> None:
        # Empty content stands for a chunk that `add` has already written to the sink.
        size_bytes = len(content) or self.chunk_length(self.contiguous_chunks)
        if content:
            self._sink.write(self.filled_bytes, content)
        if self.hash is not None:
            self.hash.update(content or self._sink.read(self.filled_bytes, size_bytes))
        self.contiguous_chunks += 1
        self.filled_bytes += size_bytes

    def content(self) -> memoryview:
        return self._sink.content()
