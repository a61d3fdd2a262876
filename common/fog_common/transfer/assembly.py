"""A blob on its way in, hashed meanwhile.

Whatever was announced, and in whatever order the chunks come, it takes at most three times the bytes that have arrived, plus the size of the
blob that its sender completed just before (`credit_bytes`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from blake3 import blake3

from fog_common.errors import WireError
from fog_common.transfer.blobs import Sink
from fog_common.transfer.frames import BlobPart, is_hash

WHOLE_BYTES: Final = 8 << 20
"""Shorter blobs get their whole buffer once a third of them has come, which leaves few holes in the heap; that of a longer one grows."""


class Assembly:
    """Chunks up to the first gap are in `pieces`, or in the buffer once there is one; those behind the gap wait as they came."""

    __slots__ = (
        "beyond",
        "buffer",
        "chunk",
        "count",
        "credit_bytes",
        "digest",
        "elsewhere_bytes",
        "filled",
        "hash",
        "highest",
        "letters",
        "number",
        "pieces",
        "prefix",
        "size",
        "touched",
        "wrong",
    )

    def __init__(self, part: BlobPart, now: float, credit_bytes: int = 0) -> None:
        """credit_bytes: of an earlier blob of the sender, which count as arrived."""
        self.credit_bytes = credit_bytes
        self.digest, self.size, self.number, self.chunk, self.count = part.digest, part.size, part.number, part.chunk, part.count
        self.letters: dict[tuple[str, int], None] = {}
        """(stream, number) of the letters that wait for the blob."""
        self.touched = now
        self.elsewhere_bytes = 0
        """What another sender had brought of the blob at the last Ack."""
        self.wrong = 0
        """Times that the complete bytes did not match the name."""
        self.reset()

    def reset(self) -> None:
        self.buffer = bytearray()
        self.pieces: list[memoryview] = []
        self.prefix = 0
        """Received chunks without a gap from the first."""
        self.filled = 0
        """Bytes that are stored and hashed. After `recut` they may reach into the chunk behind `prefix`."""
        self.beyond: dict[int, memoryview] = {}
        """Later chunks."""
        self.highest = -1
        self.hash = blake3() if is_hash(self.digest) else None

    @property
    def held_bytes(self) -> int:
        return min(self.size, self.filled + len(self.beyond) * self.chunk)

    def matches(self, part: BlobPart) -> bool:
        return (self.number, self.size, self.chunk) == (part.number, part.size, part.chunk)

    def recut(self, part: BlobPart) -> None:
        """Go on under the number and chunk size of a new offer of the same blob. With another size, chunks behind a gap are lost."""
        self.number = part.number
        if part.chunk != self.chunk:
            self.chunk, self.count = part.chunk, part.count
            self.prefix, self.beyond = self.filled // part.chunk, {}
            self.highest = self.prefix - 1

    def length(self, index: int) -> int:
        """Bytes of a chunk."""
        return self.chunk if index < self.count - 1 else self.size - self.chunk * (self.count - 1)

    def has(self, index: int) -> bool:
        return index < self.prefix or index in self.beyond

    def add(self, index: int, content: memoryview) -> bool:
        """Add a new, checked chunk, whose bytes stay as they are. True if it shows a new gap before it. WireError without memory for it."""
        gap = index > self.highest + 1
        self.highest = max(self.highest, index)
        if index != self.prefix:
            self.beyond[index] = content
            return gap
        self._append(content[self.filled - index * self.chunk :])
        while (later := self.beyond.pop(self.prefix, None)) is not None:
            self._append(later)
        return gap

    def _append(self, content: memoryview) -> None:
        end = self.filled + len(content)
        try:
            if self.size > WHOLE_BYTES:
                self.buffer += content
            elif self.buffer:
                self._write(self.filled, content)
            elif 3 * end + self.credit_bytes < self.size:
                self.pieces.append(content)
            else:
                self.buffer = bytearray(self.size)
                offset = 0
                for piece in (*self.pieces, content):
                    self._write(offset, piece)
                    offset += len(piece)
                self.pieces = []
        except MemoryError:
            raise WireError(f"no memory for a blob of {self.size} B", "no_memory") from None
        self.prefix, self.filled = self.prefix + 1, end
        if self.hash is not None:
            self.hash.update(content)

    def _write(self, offset: int, content: memoryview) -> None:
        memoryview(self.buffer)[offset : offset + len(content)] = content

    @property
    def complete(self) -> bool:
        return self.prefix == self.count

    @property
    def right(self) -> bool:
        """Whether the bytes of a complete blob match its name."""
        return self.hash is None or self.hash.hexdigest() == self.digest

    def content(self) -> memoryview:
        return memoryview(self.buffer).toreadonly()


class StreamedAssembly(Assembly):
    """A large blob, whose chunks go straight to their place in a sink. A chunk behind a gap that is there already is empty in `beyond`."""

    __slots__ = ("_open", "_sink")

    def __init__(self, part: BlobPart, now: float, open_sink: Callable[[], Sink]) -> None:
        self._open = open_sink
        super().__init__(part, now)

    def reset(self) -> None:
        super().reset()
        self._sink = self._open()

    def add(self, index: int, content: memoryview) -> bool:
        if self.prefix < index <= 2 * (self.prefix + len(self.beyond)):  # further out, a few bytes could cost a huge page
            self._sink.write(index * self.chunk, content)
            content = memoryview(b"")
        return super().add(index, content)

    def _append(self, content: memoryview) -> None:
        size_bytes = len(content) or self.length(self.prefix)
        if content:
            self._sink.write(self.filled, content)
        if self.hash is not None:
            self.hash.update(content or self._sink.read(self.filled, size_bytes))
        self.prefix, self.filled = self.prefix + 1, self.filled + size_bytes

    def content(self) -> memoryview:
        return self._sink.content()
