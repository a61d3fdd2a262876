"""Values and bytes behind the refs of one process: values by handle, bytes by digest; a sweep drops those that no task needs."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Any, Protocol, runtime_checkable

from fog_common.buffers import content_digest
from fog_common.errors import OpError
from fog_common.runtime.machine import Blob, Handle, Ref
from fog_common.transfer.blobs import Blobs
from fog_common.transfer.frames import is_hash


class Codec(Protocol):
    """Encodes values as bytes and decodes them; chosen by the op backend."""

    def encode(self, value: Any) -> bytes | bytearray | memoryview: ...

    def decode(self, content: bytes | bytearray | memoryview) -> Any: ...


@runtime_checkable
class CompletingCodec(Protocol):
    """A codec whose weights differ from the job's result: they lack a frozen base that all nodes have, or carry a strategy's arrays."""

    def complete(self, content: bytes | bytearray | memoryview) -> bytearray | memoryview | None:
        """Return the whole model and nothing else, encoded; None if the weights are just that."""
        ...


class Disk(Protocol):
    """Blobs that a Save made durable."""

    def read(self, digest: str) -> memoryview | None: ...


class NoDisk:
    def read(self, digest: str) -> memoryview | None:
        return None


class BlobTable(Blobs):
    """Bytes by digest, in memory and on the disk; durable bytes may leave the memory and are read again."""

    def __init__(self, disk: Disk | None = None) -> None:
        self._memory: dict[str, memoryview] = {}
        self._disk: Disk = disk or NoDisk()
        self.size_bytes = 0
        """Bytes in memory."""

    def get(self, digest: str) -> memoryview | None:
        in_memory = self._memory.get(digest)
        return in_memory if in_memory is not None else self._disk.read(digest)

    def put(self, digest: str, content: bytes | bytearray | memoryview) -> None:
        if digest not in self._memory:
            self._memory[digest] = memoryview(content).toreadonly()
            self.size_bytes += len(content)

    def pin(self, blobs: Iterable[Blob]) -> bool:
        """Map blobs into memory until the next keep_only, so that they outlive their files; False if one is missing."""
        for blob in blobs:
            content = self.get(blob.digest)
            if content is None:
                return False
            self.put(blob.digest, content)
        return True

    def page_out(self, digest: str) -> memoryview | None:
        """Hold a durable blob as its mapped file in place of its bytes, and return that; None if it is not in both places."""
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


def is_transient(ref: Ref) -> bool:
    return isinstance(ref, Handle) and ref.transient


def refuse_transient(refs: Iterable[Ref], task: str) -> None:
    """OpError if one of these refs, which are to leave the task, is transient."""
    for ref in refs:
        if isinstance(ref, Handle) and ref.transient:
            raise OpError(
                f"handle {ref.name!r} of {task} is transient and cannot be sent; let an op give its content as another output"
            )


class RefStore:
    """The refs of one host. A handle belongs to one task. Op threads call `store`, the host's thread everything else."""

    def __init__(self, codec: Codec, blobs: BlobTable, one_time_prefix: str) -> None:
        self.blobs = blobs
        self._codec = codec
        self._values: dict[tuple[str, str], Any] = {}
        self._encoded: dict[tuple[str, str], Blob] = {}
        self._transient: dict[tuple[str, str], tuple[int, Any]] = {}  # -> (epoch of the task, value)
        self._prefix = one_time_prefix
        self._one_time_count = 0
        self._handle_count = 0
        self._size_after_gc = (0, 0)  # entries and bytes left by the last sweep
        self._garbage_estimate_bytes = 0  # of blobs that were made, or that ops have read, since then

    @property
    def needs_gc(self) -> bool:
        """Whether enough entries or bytes arrived or were used up since the last sweep to be worth a walk over all tasks."""
        entries, size = self._size_after_gc
        if self._garbage_estimate_bytes > (2 << 20) + (32 << 10) * entries:
            return True
        return len(self._values) + len(self.blobs) > 2 * entries + 8 or self.blobs.size_bytes > 1.5 * size + (8 << 20)

    def record_consumed(self, refs: Iterable[Ref]) -> None:
        """An op on these refs has ended, so their bytes may be needed no more."""
        self._garbage_estimate_bytes += sum(ref.size for ref in refs if isinstance(ref, Blob))

    def new_handle(self) -> Handle:
        self._handle_count += 1
        return Handle(f"h{self._handle_count}")

    def store(self, task: str, handle: Handle, value: Any, epoch: int = 0) -> None:
        """Keep an op's output. A handle that is stored again (updated in place) loses its encoded bytes.

        epoch: of the op. A transient value counts only in it, since an op may end after its task has gone back.
        """
        if handle.transient:
            self._transient[task, handle.name] = epoch, value
            return
        self._encoded.pop((task, handle.name), None)
        self._values[task, handle.name] = value

    def value(self, task: str, ref: Ref, epoch: int = 0) -> Any:
        """Value of a ref for an op; None for a handle without a value yet. OpError if the blob's bytes are missing."""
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
        """The ref as immutable bytes, encoded at most once. once: named by a number instead of a hash. OpError for a handle without a value."""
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
            digest = f"~{self._prefix}-{self._one_time_count}"
        else:
            digest = content_digest(content)
        blob = Blob(digest, len(content))
        self.blobs.put(digest, content)
        self._encoded[key] = blob
        self._garbage_estimate_bytes += blob.size  # it usually replaces an older one
        return blob

    def full_model_blob(self, task: str, ref: Ref) -> Blob:
        """As `blob`, for a model of the job's result: see `CompletingCodec`."""
        blob = self.blob(task, ref)
        if not isinstance(self._codec, CompletingCodec):
            return blob
        if (encoded := self.blobs.get(blob.digest)) is None or (content := self._codec.complete(encoded)) is None:
            return blob
        blob = Blob(content_digest(content), len(content))
        self.blobs.put(blob.digest, content)
        return blob

    def _to_hashed_blob(self, one_time_blob: Blob) -> Blob:
        """Bytes that another host sent once, under the name by which they may be stored and passed on."""
        content = self.blobs.get(one_time_blob.digest)
        if content is None:
            raise OpError(f"blob {one_time_blob.digest[:40]} ({one_time_blob.size} B) is not here")
        blob = Blob(content_digest(content), len(content))
        self.blobs.put(blob.digest, content)
        return blob

    def page_out(self, blob: Blob, busy: Container[tuple[str, str]]) -> None:
        """Free the memory of a blob that is on the disk, and of the read-only values that lie in it. busy: (task, handle) that ops may store."""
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
        """Drop all values but those of `handles`, (task, name), and all blobs in memory but those of `digests` and `handles`.

        peers: tasks of the host's table. A walk takes longer with each, so that the next one waits for more entries.
        """
        for key in [key for key in list(self._values) if key not in handles]:  # a copy: op threads store meanwhile
            self._values.pop(key, None)
            self._encoded.pop(key, None)
        live = digests | {self._encoded[key].digest for key in handles if key in self._encoded}
        self.blobs.keep_only(live)
        self._garbage_estimate_bytes = 0
        self._size_after_gc = (len(self._values) + len(self.blobs) + peer_count // 8, self.blobs.size_bytes)

    def __len__(self) -> int:
        return len(self._values)
