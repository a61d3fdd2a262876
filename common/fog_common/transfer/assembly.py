"""A blob on its way in, hashed meanwhile.

Whatever was announced, and in whatever order the chunks come, it takes at most three times the bytes that have arrived, plus the size of the
blob that its sender completed just before (`credit_bytes`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from blake3 import blake3

from fog_common.errors import WireError
from fog_common.transfer.blobs import BlobSink
from fog_common.transfer.frames import ManifestEntry, is_hash

MAX_PREALLOCATED_BYTES: Final = 8 << 20
"""Shorter blobs get their whole buffer once a third of them has come, which leaves few holes in the heap; that of a longer one grows."""


class BlobAssembly:
    """Chunks up to the first gap are in `unbuffered_chunks`, or in the buffer once there is one; those behind the gap wait as they came."""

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
        """credit_bytes: of an earlier blob of the sender, which count as arrived."""
        self.credit_bytes = credit_bytes
        self.digest, self.size, self.number, self.chunk_bytes, self.chunk_count = (
            part.digest,
            part.size,
            part.number,
            part.chunk_bytes,
            part.chunk_count,
        )
        self.waiting_messages: dict[tuple[str, int], None] = {}
        """(stream, number) of the letters that wait for the blob."""
        self.last_active_at = now
        self.other_sender_bytes = 0
        """What another sender had brought of the blob at the last Ack."""
        self.hash_mismatches = 0
        """Times that the complete bytes did not match the name."""
        self.reset()

    def reset(self) -> None:
        self.buffer = bytearray()
        self.unbuffered_chunks: list[memoryview] = []
        self.contiguous_chunks = 0
        """Received chunks without a gap from the first."""
        self.filled_bytes = 0
        """Bytes that are stored and hashed. After `rechunk` they may reach into the chunk behind `contiguous_chunks`."""
        self.out_of_order: dict[int, memoryview] = {}
        """Later chunks."""
        self.highest_index = -1
        self.hash = blake3() if is_hash(self.digest) else None

    @property
    def received_bytes(self) -> int:
        return min(self.size, self.filled_bytes + len(self.out_of_order) * self.chunk_bytes)

    def matches(self, part: ManifestEntry) -> bool:
        return (self.number, self.size, self.chunk_bytes) == (part.number, part.size, part.chunk_bytes)

    def rechunk(self, part: ManifestEntry) -> None:
        """Go on under the number and chunk size of a new offer of the same blob. With another size, chunks behind a gap are lost."""
        self.number = part.number
        if part.chunk_bytes != self.chunk_bytes:
            self.chunk_bytes, self.chunk_count = part.chunk_bytes, part.chunk_count
            self.contiguous_chunks, self.out_of_order = self.filled_bytes // part.chunk_bytes, {}
            self.highest_index = self.contiguous_chunks - 1

    def chunk_length(self, index: int) -> int:
        """Bytes of a chunk."""
        return (
            self.chunk_bytes if index < self.chunk_count - 1 else self.size - self.chunk_bytes * (self.chunk_count - 1)
        )

    def has(self, index: int) -> bool:
        return index < self.contiguous_chunks or index in self.out_of_order

    def add(self, index: int, content: memoryview) -> bool:
        """Add a new, checked chunk, whose bytes stay as they are. True if it shows a new gap before it. WireError without memory for it."""
        gap = index > self.highest_index + 1
        self.highest_index = max(self.highest_index, index)
        if index != self.contiguous_chunks:
            self.out_of_order[index] = content
            return gap
        self._append(content[self.filled_bytes - index * self.chunk_bytes :])
        while (later := self.out_of_order.pop(self.contiguous_chunks, None)) is not None:
            self._append(later)
        return gap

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
        self.contiguous_chunks, self.filled_bytes = self.contiguous_chunks + 1, end
        if self.hash is not None:
            self.hash.update(content)

    def _write(self, offset: int, content: memoryview) -> None:
        memoryview(self.buffer)[offset : offset + len(content)] = content

    @property
    def complete(self) -> bool:
        return self.contiguous_chunks == self.chunk_count

    @property
    def hash_matches(self) -> bool:
        """Whether the bytes of a complete blob match its name."""
        return self.hash is None or self.hash.hexdigest() == self.digest

    def content(self) -> memoryview:
        return memoryview(self.buffer).toreadonly()


class StreamedBlobAssembly(BlobAssembly):
    """A large blob, whose chunks go straight to their place in a sink. A chunk behind a gap that is there already is empty in `out_of_order`."""

    __slots__ = ("_open_sink", "_sink")

    def __init__(self, part: ManifestEntry, now: float, open_sink: Callable[[], BlobSink]) -> None:
        self._open_sink = open_sink
        super().__init__(part, now)

    def reset(self) -> None:
        super().reset()
        self._sink = self._open_sink()

    def add(self, index: int, content: memoryview) -> bool:
        if (
            self.contiguous_chunks < index <= 2 * (self.contiguous_chunks + len(self.out_of_order))
        ):  # further out, a few bytes could cost a huge page
            self._sink.write(index * self.chunk_bytes, content)
            content = memoryview(b"")
        return super().add(index, content)

    def _append(self, content: memoryview) -> None:
        size_bytes = len(content) or self.chunk_length(self.contiguous_chunks)
        if content:
            self._sink.write(self.filled_bytes, content)
        if self.hash is not None:
            self.hash.update(content or self._sink.read(self.filled_bytes, size_bytes))
        self.contiguous_chunks, self.filled_bytes = self.contiguous_chunks + 1, self.filled_bytes + size_bytes

    def content(self) -> memoryview:
        return self._sink.content()
