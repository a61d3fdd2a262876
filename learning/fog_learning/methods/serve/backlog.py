"""The queue of inference requests that wait on a serving node, and how batches are formed from it.

A request has one or more *rows*, and is bound to one loaded version of the model. It comes either from the node's own
HTTP server or through the MQTT broker.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from fog_learning.methods.serve.versions import RunningVersion
from fog_learning.serving.inference.messages import InferRequest, InferTensors


class Caller(Struct, frozen=True, gc=False):
    """Who sent a request, and where its reply goes.

    `id` is the id that the client gave the request, and `digest` is the request's hash.
    """

    reply_to: int | str
    """The id of a local request, or the name of the remote peer that sent the request through the broker."""
    id: str
    digest: str
    device: str = ""
    """The name of the device (a broker client that is not a node) that sent the request, if any."""

    @property
    def user(self) -> str:
        """The sender's name, which is "" for all HTTP clients.

        A remote peer is addressed as USER~SESSION, and only the USER part is the same in all its sessions.
        """
        return self.reply_to.partition("~")[0] if isinstance(self.reply_to, str) else self.device

    @property
    def cache_key(self) -> str:
        """A key that is the same whenever a user repeats a request."""
        return self.digest + self.id


class AdmittedRequest(Struct, gc=False):
    """A request that has passed validation against its version's signature.

    Its times are in seconds, on the clock that the runtime keeps for the serving job.
    """

    caller: Caller
    request: InferRequest
    running_version: RunningVersion
    rows: int
    size_bytes: int
    arrived_at: float
    deadline: float
    refused: bool = False
    """Whether it has already been refused, for example because its deadline passed while its batch was running."""
    has_undecoded_media: bool = False
    """Whether its inputs are still files or texts that have to be decoded."""
    runs_alone: bool = False
    """Whether it was in a batch that has failed on a chain."""
    compressed_frame: InferTensors = ()
    """What a helper is sent in place of the inputs, once that has been made."""

    def can_batch_with(self, other: AdmittedRequest) -> bool:
        return (
            self.running_version.supports_batching
            and self.running_version == other.running_version
            and self._row_shapes() == other._row_shapes()
        )

    def _row_shapes(self) -> dict[str, tuple[int, ...]]:
        return {tensor.name: tensor.shape[1:] for tensor in self.request.inputs}


class RequestQueue(Struct):
    """The waiting requests and the total size of their inputs."""

    waiting: list[AdmittedRequest] = []
    """The requests in order of arrival."""
    size_bytes: int = 0

    def add(self, admitted: AdmittedRequest) -> None:
        self.waiting.append(admitted)
        self.size_bytes += admitted.size_bytes

    def requeue(self, requests: list[AdmittedRequest]) -> None:
        """Put requests back into the queue, in their original order of arrival."""
        if requests:
            self.waiting = sorted([*requests, *self.waiting], key=lambda admitted: admitted.arrived_at)
            self.size_bytes += sum(admitted.size_bytes for admitted in requests)

    def remove(self, condition: Callable[[AdmittedRequest], bool]) -> list[AdmittedRequest]:
        return self.take([index for index, admitted in enumerate(self.waiting) if condition(admitted)])

    def take(self, indices: list[int]) -> list[AdmittedRequest]:
        """Remove and return the requests at these indices, which must be in ascending order."""
        # Each removal shifts the later requests down by one index.
        taken = [self.waiting.pop(index - removed_count) for removed_count, index in enumerate(indices)]
        self.size_bytes -= sum(admitted.size_bytes for admitted in taken)
        return taken

    def next_batch(self, max_batch: int, start: int = 0) -> tuple[list[int], bool]:
        """Choose a batch of the request at `start` and later compatible ones, up to `max_batch` rows.

        Return their indices, and whether the batch is full, meaning that waiting could not make it larger.
        """
        first = self.waiting[start]
        indices = [start]
        rows = first.rows
        if first.runs_alone or not first.running_version.supports_batching:
            return indices, True
        for index in range(start + 1, len(self.waiting)):
            other = self.waiting[index]
            if rows + other.rows > max_batch:
                return indices, True
            if first.can_batch_with(other):
                indices.append(index)
                rows += other.rows
        return indices, rows >= max_batch
