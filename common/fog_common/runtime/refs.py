"""Stores the values and bytes that the refs of one process point to.

Garbage collection drops whatever no task refers to any more.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Any, Protocol, runtime_checkable

from fog_common.buffers import content_digest
from fog_common.errors import OpError
from fog_common.runtime.machine import Blob, Handle, Ref
from fog_common.transfer.blobs import Blobs
from fog_common.transfer.frames import is_hash


class Codec(Protocol):
    """Converts between values and bytes. The backend that runs the ops chooses the codec."""

    def encode(self, value: Any) -> bytes | bytearray | memoryview: ...

    def decode(self, content: bytes | bytearray | memoryview) -> Any: ...


@runtime_checkable
class CompletingCodec(Protocol):
    """A codec whose weights are not exactly the model that the job must deliver.

    They may lack frozen layers that all nodes have, or carry extra arrays of an aggregation strategy.
    """

    def complete(self, content: bytes | bytearray | memoryview) -> bytearray | memoryview | None:
        """Return the encoded full model without any extras, or None if `content` already is exactly that."""
        ...


class Disk(Protocol):
    """Read access to the blobs that checkpoints have written to disk (made durable)."""

    def read(self, digest: str) -> memoryview | None: ...


class NoDisk:
    def read(self, digest: str) -> memoryview | None:
        return None


class BlobTable(Blobs):
    """Bytes by digest, in memory and on the disk. Durable bytes may be dropped from memory and read again later."""

    def __init__(self, disk: Disk | None = None) -> None:
        self._memory: dict[str, memoryview] = {}
        self._disk: Disk = disk or NoDisk()
        self.size_bytes = 0
        """The total size of the blobs in memory."""

    def get(self, digest: str) -> memoryview | None:
        in_memory = self._memory.get(digest)
        return in_memory if in_memory is not None else self._disk.read(digest)

    def put(self, digest: str, content: bytes | bytearray | memoryview) -> None:
        if digest not in self._memory:
            self._memory[digest] = memoryview(content).toreadonly()
            self.size_bytes += len(content)

    def pin(self, blobs: Iterable[Blob]) -> bool:
        """Map blobs into memory until the next `keep_only`, so that they outlive their files.

        Return False if one of them is missing.
        """
        for blob in blobs:
            content = self.get(blob.digest)
            if content is None:
                return False
            self.put(blob.digest, content)
        return True

    def page_out(self, digest: str) -> memoryview | None:
        """Replace a durable blob's bytes in memory by a mapping of its file, and return the mapping.

        Return None unless the blob is both in memory and on the disk.
        """
        if digest not in self._memory or (mapped := self._disk.read(digest)) is None:
            return None
        self._memory[digest] = mapped
        return mapped

    def __contains__(self, digest: object) -> bool:
        return digest in self._memory or (isinstance(digest, str) and self._disk.read(digest) is not None)

    def keep_only(self, digests: set[str]) -> None:
        for digest in [digest for digest in list(self._memory) if digest not in digests]:
            self.size_bytes -= len(self._memory.pop(digest))

    def __len__(self) -> int:
        return len(self._memory)


def put_blob(blobs: Blobs, content: bytes | bytearray | memoryview) -> Blob:
    """Store the bytes under their hash."""
    blob = Blob(content_digest(content), len(content))
    blobs.put(blob.digest, content)
    return blob


def is_transient(ref: Ref) -> bool:
    return isinstance(ref, Handle) and ref.transient


def refuse_transient(refs: Iterable[Ref], task: str) -> None:
    """Raise `OpError` if any of these refs, which are about to leave the task, is transient."""
    for ref in refs:
        if isinstance(ref, Handle) and ref.transient:
            raise OpError(
                f"handle {ref.name!r} of {task} is transient and cannot be sent; "
                "let an op give its content as another output"
            )


class RefStore:
    """Resolves the refs of one host (the runtime of one job on one node), and encodes values as blobs on demand.

    Each handle belongs to one task. The threads that run ops call `store`, and the host's thread calls everything else.
    """

    def __init__(self, codec: Codec, blobs: BlobTable, one_time_prefix: str) -> None:
        self.blobs = blobs
        self._codec = codec
        # These three are keyed by (task, handle name).
        self._values: dict[tuple[str, str], Any] = {}
        self._encoded: dict[tuple[str, str], Blob] = {}
        self._transient: dict[tuple[str, str], tuple[int, Any]] = {}  # holds (epoch of the task, value)
        self._one_time_prefix = one_time_prefix
        """Keeps the names of this host's one-time blobs (see `blob`) apart from those of other hosts."""
        self._one_time_count = 0
        self._handle_count = 0
        self._size_after_gc = (0, 0)  # entries and bytes left by the last garbage collection
        self._garbage_estimate_bytes = 0  # size of the blobs that were encoded, or read by ops, since then

    @property
    def needs_gc(self) -> bool:
        """Whether enough has been added or consumed since the last garbage collection to justify another."""
        entries_after_gc, bytes_after_gc = self._size_after_gc
        # A collection takes longer the more entries there are, so it must free 2 MiB plus 32 KiB for each of them.
        if self._garbage_estimate_bytes > (2 << 20) + (32 << 10) * entries_after_gc:
            return True
        entries_have_doubled = len(self._values) + len(self.blobs) > 2 * entries_after_gc + 8
        return entries_have_doubled or self.blobs.size_bytes > 1.5 * bytes_after_gc + (8 << 20)

    def record_consumed(self, refs: Iterable[Ref]) -> None:
        """Record that an op on these refs has ended, so that their bytes may now be garbage."""
        self._garbage_estimate_bytes += sum(ref.size for ref in refs if isinstance(ref, Blob))

    def new_handle(self) -> Handle:
        self._handle_count += 1
        return Handle(f"h{self._handle_count}")

    def store(self, task: str, handle: Handle, value: Any, epoch: int = 0) -> None:
        """Store an op's output. Storing a handle again (an update in place) invalidates its encoded bytes.

        `epoch` identifies the instance of the task that began the op. A transient value is valid only in that epoch,
        because an op may end after its task has rolled back.
        """
        if handle.transient:
            self._transient[task, handle.name] = epoch, value
            return
        self._encoded.pop((task, handle.name), None)
        self._values[task, handle.name] = value

    def value(self, task: str, ref: Ref, epoch: int = 0) -> Any:
        """Return the value of a ref as input for an op, or None for a handle that has no value yet.

        Raises:
            OpError: The blob's bytes are missing.
        """
        if isinstance(ref, Handle):
            if ref.transient:
                stored_epoch, value = self._transient.get((task, ref.name), (epoch, None))
                return value if stored_epoch == epoch else None
            return self._values.get((task, ref.name))
        content = self.blobs.get(ref.digest)
        if content is None:
            raise OpError(f"blob {ref.digest[:12]} ({ref.size} B) is not here")
        return self._codec.decode(content)

    def blob(self, task: str, ref: Ref, once: bool = False) -> Blob:
        """Return the ref as a blob, reusing an earlier encoding if there is one.

        With `once`, the bytes will be sent only once, so they are named by `~` and a counter instead of being hashed.

        Raises:
            OpError: The handle is transient or has no value yet.
        """
        if isinstance(ref, Blob):
            return ref if once or is_hash(ref.digest) else self._to_hashed_blob(ref)
        key = (task, ref.name)
        cached = self._encoded.get(key)
        if cached is not None and (once or not cached.digest.startswith("~")):
            return cached
        if key not in self._values:
            refuse_transient([ref], task)
            raise OpError(f"handle {ref.name!r} of {task} has no value yet; wait for the op that makes it")
        content = self._codec.encode(self._values[key])
        if once:
            self._one_time_count += 1
            digest = f"~{self._one_time_prefix}-{self._one_time_count}"
        else:
            digest = content_digest(content)
        blob = Blob(digest, len(content))
        self.blobs.put(digest, content)
        self._encoded[key] = blob
        self._garbage_estimate_bytes += blob.size  # it usually replaces an older one
        return blob

    def full_model_blob(self, task: str, ref: Ref) -> Blob:
        """Return a model of the job's result as a blob, completed if the codec is a `CompletingCodec`."""
        blob = self.blob(task, ref)
        if not isinstance(self._codec, CompletingCodec) or (encoded := self.blobs.get(blob.digest)) is None:
            return blob
        content = self._codec.complete(encoded)
        return blob if content is None else put_blob(self.blobs, content)

    def _to_hashed_blob(self, one_time_blob: Blob) -> Blob:
        """Name one-time bytes from another host by their hash, so that they can be stored and passed on."""
        content = self.blobs.get(one_time_blob.digest)
        if content is None:
            raise OpError(f"blob {one_time_blob.digest[:40]} ({one_time_blob.size} B) is not here")
        return put_blob(self.blobs, content)

    def page_out(self, blob: Blob, busy: Container[tuple[str, str]]) -> None:
        """Free the memory of a blob that is on the disk, and of the read-only (`frozen`) values that it encodes.

        `busy` holds the (task, handle name) pairs that running ops may write to. Their values are left alone.
        """
        if (mapped := self.blobs.page_out(blob.digest)) is not None:
            for key, encoded in list(self._encoded.items()):
                if encoded == blob and key not in busy and getattr(self._values.get(key), "frozen", False):
                    self._values[key] = self._codec.decode(mapped)

    def forget_task(self, task: str) -> None:
        for key in [key for key in list(self._transient) if key[0] == task]:
            self._transient.pop(key, None)
        for key in [key for key in list(self._values) if key[0] == task]:
            self._values.pop(key, None)
            self._encoded.pop(key, None)

    def drop_unreachable(self, handles: set[tuple[str, str]], digests: set[str], peer_count: int = 0) -> None:
        """Drop every value and every blob in memory that is not listed.

        Args:
            handles: The (task, handle name) pairs whose values, and their encodings, are still needed.
            digests: The further blobs that are still needed.
            peer_count: The number of the job's tasks known here. More tasks make a collection slower, so eight tasks
                count as one entry when the next one is timed.
        """
        # Iterate over a copy, because op threads may store values meanwhile.
        for key in [key for key in list(self._values) if key not in handles]:
            self._values.pop(key, None)
            self._encoded.pop(key, None)
        needed_digests = digests | {self._encoded[key].digest for key in handles if key in self._encoded}
        self.blobs.keep_only(needed_digests)
        self._garbage_estimate_bytes = 0
        self._size_after_gc = (len(self._values) + len(self.blobs) + peer_count // 8, self.blobs.size_bytes)

    def __len__(self) -> int:
        return len(self._values)
