"""Requests that wait, and the batches that are made of them."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from fog_learning.methods.serve.versions import RunningVersion
from fog_learning.serving.inference.messages import InferRequest


class Caller(Struct, frozen=True, gc=False):
    """The address of a reply."""

    to: int | str
    """A local ticket, or an ingress peer."""
    id: str
    digest: str
    device: str = ""
    """As Requested.user."""

    @property
    def user(self) -> str:
        """The same in all sessions (USER~SESSION); '' for all clients of HTTP."""
        return self.to.partition("~")[0] if isinstance(self.to, str) else self.device

    @property
    def key(self) -> str:
        """Equal for a user's repeats."""
        return self.digest + self.id


class Admitted(Struct, gc=False):
    """A request that fits its version's signature. came, due: job time."""

    caller: Caller
    request: InferRequest
    runner: RunningVersion
    rows: int
    size_bytes: int
    came: float
    due: float
    refused: bool = False
    """Its deadline has passed while its batch was computed."""
    media: bool = False
    """It has image files or texts that are not decoded yet."""

    def joins(self, other: Admitted) -> bool:
        return self.runner.batches and self.runner == other.runner and self._form() == other._form()

    def _form(self) -> dict[str, tuple[int, ...]]:
        return {tensor.name: tensor.shape[1:] for tensor in self.request.inputs}


class RequestQueue(Struct):
    waiting: list[Admitted] = []
    """In the order of their arrival."""
    size_bytes: int = 0

    def add(self, admitted: Admitted) -> None:
        self.waiting.append(admitted)
        self.size_bytes += admitted.size_bytes

    def put_back(self, requests: list[Admitted]) -> None:
        """Requests that were taken wait again, at their old places."""
        if requests:
            self.waiting = sorted([*requests, *self.waiting], key=lambda each: each.came)
            self.size_bytes += sum(each.size_bytes for each in requests)

    def remove(self, condition: Callable[[Admitted], bool]) -> list[Admitted]:
        return self.take([index for index, each in enumerate(self.waiting) if condition(each)])

    def take(self, indices: list[int]) -> list[Admitted]:
        """indices: rising."""
        taken = [self.waiting.pop(index - gone) for gone, index in enumerate(indices)]
        self.size_bytes -= sum(each.size_bytes for each in taken)
        return taken

    def next_batch(self, max_batch: int, start: int = 0) -> tuple[list[int], bool]:
        """Indices of the request at `start` and of later ones that can join it, and whether a wait could not make the batch fuller."""
        first = self.waiting[start]
        indices, rows = [start], first.rows
        if not first.runner.batches:
            return indices, True
        for index in range(start + 1, len(self.waiting)):
            other = self.waiting[index]
            if rows + other.rows > max_batch:
                return indices, True
            if first.joins(other):
                indices.append(index)
                rows += other.rows
        return indices, rows >= max_batch
