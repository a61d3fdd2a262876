"""Interfaces for storing blobs such as model weights, named by their digest."""

from __future__ import annotations

from typing import Literal, Protocol


class Blobs(Protocol):
    """A table of blobs, shared by an endpoint and its host.

    The endpoint reads the blobs that it sends from the table, and puts received blobs there once it has verified them.
    """

    def get(self, digest: str) -> memoryview | None: ...

    def put(self, digest: str, content: bytes | bytearray | memoryview) -> None: ...

    def __contains__(self, digest: object) -> bool: ...


BlobPurpose = Literal["use", "wait", "store"]
"""What the host will do with an incoming blob.

With "use", a computation consumes it at once. With "wait", it is kept along with the blobs of many other senders. With
"store", it will be written to disk anyway.
"""


class BlobSink(Protocol):
    """Storage for the bytes of one incoming blob.

    The bytes may be written in any order, and each is normally written once. Dropping the sink frees them.
    """

    def write(self, offset: int, content: memoryview) -> None: ...

    def read(self, offset: int, length: int) -> memoryview: ...

    def content(self) -> memoryview:
        """Return all bytes, once they are written."""
        ...


class LargeBlobSpace(Protocol):
    """Provides storage for large incoming blobs. Without it, they are assembled on the heap like small ones."""

    @property
    def problem(self) -> str | None:
        """A sentence for the user on why a message has to wait at its sender, or None if no message waits."""
        ...

    def has_capacity(self, size_bytes: int, purpose: BlobPurpose) -> bool: ...

    def open(self, size_bytes: int, purpose: BlobPurpose) -> BlobSink:
        """Return a sink for a blob of this size. Raises MemoryError if there is no space for it."""
        ...


class MemoryBlobs(dict[str, memoryview]):
    """A `Blobs` table held in a dict."""

    def put(self, digest: str, content: bytes | bytearray | memoryview) -> None:
        self[digest] = memoryview(content).toreadonly()
