"""Requests that wait, and the batches that are made of them."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct, field

from fog_learning.methods.serve.versions import RunningVersion
from fog_learning.serving.inference.messages import InferRequest


class Caller(Struct, frozen=True, gc=False):
    """The address of a reply."""

    reply_to: int | str = field(name="to")
    """A local ticket, or an ingress peer."""
    id: str
    digest: str
    device: str = ""
    """As RequestReceived.user."""

    @property
    def user(self) -> str:
        """The same in all sessions (USER~SESSION); '' for all clients of HTTP."""
        return self.reply_to.partition("~")[0] if isinstance(self.reply_to, str) else self.device

    @property
    def cache_key(self) -> str:
        """Equal for a user's repeats."""
        return self.digest + self.id


class AdmittedRequest(Struct, gc=False):
    """A request that fits its version's signature. came, due: job time."""

    caller: Caller
    request: InferRequest
    running_version: RunningVersion = field(name="runner")
    rows: int
    size_bytes: int
    arrived_at: float = field(name="came")
    deadline: float = field(name="due")
    refused: bool = False
    """Its deadline has passed while its batch was computed."""
    has_undecoded_media: bool = field(default=False, name="media")
    """It has image files or texts that are not decoded yet."""

    def can_batch_with(self, other: AdmittedRequest) -> bool:
        return (
            self.running_version.supports_batching
            and self.running_version == other.running_version
            and self._row_shapes() == other._row_shapes()
        )

    def _row_shapes(self) -> dict[str, tuple[int, ...]]:
        return {tensor.name: tensor.shape[1:] for tensor in self.request.inputs}


class RequestQueue(Struct):
    waiting: list[AdmittedRequest] = []
    """In the order of their arrival."""
    size_bytes: int = 0

    def add(self, admitted: AdmittedRequest) -> None:
        self.waiting.append(admitted)
        self.size_bytes += admitted.size_bytes

    def requeue(self, requests: list[AdmittedRequest]) -> None:
        """Requests that were taken wait again, at their old places."""
        if requests:
            self.waiting = sorted([*requests, *self.waiting], key=lambda each: each.arrived_at)
            self.size_bytes += sum(each.size_bytes for each in requests)

    def remove(self, condition: Callable[[AdmittedRequest], bool]) -> list[AdmittedRequest]:
        return self.take([index for index, each in enumerate(self.waiting) if condition(each)])

    def take(self, indices: list[int]) -> list[AdmittedRequest]:
        """indices: rising."""
        taken = [self.waiting.pop(index - removed_count) for removed_count, index in enumerate(indices)]
        self.size_bytes -= sum(each.size_bytes for each in taken)
        return taken

    def next_batch(self, max_batch: int, start: int = 0) -> tuple[list[int], bool]:
        """Indices of the request at `start` and of later ones that can join it, and whether a wait could not make the batch fuller."""
        first = self.waiting[start]
        indices, rows = [start], first.rows
        if not first.running_version.supports_batching:
            return indices, True
        for index in range(start + 1, len(self.waiting)):
            other = self.waiting[index]
            if rows + other.rows > max_batch:
                return indices, True
            if first.can_batch_with(other):
                indices.append(index)
                rows += other.rows
        return indices, rows >= max_batch
