"""Bytes by digest, as the endpoint and the host use them."""

from __future__ import annotations

from typing import Literal, Protocol


class Blobs(Protocol):
    """A table of immutable bytes. The endpoint reads the blobs that it sends and stores those that it has verified."""

    def get(self, digest: str) -> memoryview | None: ...

    def put(self, digest: str, content: bytes | bytearray | memoryview) -> None: ...

    def __contains__(self, digest: object) -> bool: ...


BlobPurpose = Literal["use", "wait", "store"]
"""What becomes of a blob: an op uses it at once; it waits among those of many senders; or it will be stored on the disk anyway."""


class BlobSink(Protocol):
    """Takes the bytes of one blob in any order, as a rule each once. Dropping it frees them."""

    def write(self, offset: int, content: memoryview) -> None: ...

    def read(self, offset: int, length: int) -> memoryview: ...

    def content(self) -> memoryview:
        """Return all bytes, once they are written."""
        ...


class LargeBlobSpace(Protocol):
    """Room for large blobs on their way in. Without one, they are joined on the heap like the small ones."""

    @property
    def problem(self) -> str | None:
        """Why a message has to wait at its sender, for a person; None if none does."""
        ...

    def has_capacity(self, size_bytes: int, purpose: BlobPurpose) -> bool: ...

    def open(self, size_bytes: int, purpose: BlobPurpose) -> BlobSink:
        """MemoryError without room."""
        ...


class MemoryBlobs(dict[str, memoryview]):
    """Blobs in a dict."""

    def put(self, digest: str, content: bytes | bytearray | memoryview) -> None:
        self[digest] = memoryview(content).toreadonly()
