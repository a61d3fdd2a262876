"""The `method` section of a job that serves."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from fog_learning.inference.cutting import CutKeys
from fog_learning.inference.messages import MAX_TENSOR_BYTES
from fog_learning.inference.ops import AgreeBy


class Plan(CutKeys, frozen=True, forbid_unknown_fields=True, kw_only=True):
    max_batch: Annotated[int, Meta(ge=1, le=65_536)] = 32
    """Most rows that are computed at once."""
    batch_wait_s: Annotated[float, Meta(ge=0, le=10)] = 0.0
    """Longest wait for a fuller batch, of a request that came while the node was busy. An idle node never waits."""
    deadline_s: Annotated[float, Meta(gt=0, le=3600)] = 10.0
    """Seconds after which a request is refused (504); a request may name fewer."""
    queue_requests: Annotated[int, Meta(ge=1, le=10_000)] = 256
    """Most requests that wait; further ones are refused (503)."""
    queue_mb: Annotated[int, Meta(ge=1, le=1024)] = 16
    """Most MB of inputs that wait, and so also of one request."""
    remember: Annotated[int, Meta(ge=0, le=100_000)] = 1024
    """Answers to requests with an id that are kept for repeats."""
    remember_mb: Annotated[int, Meta(ge=1, le=1024)] = 2
    """Most MB of them; they take about four times as much memory."""
    remember_s: Annotated[float, Meta(gt=0, le=86_400)] = 300.0
    """Seconds for which one of them counts."""
    run_mb: Annotated[int, Meta(ge=1, le=1 << 20)] = 256
    """Most MB for the runs of a model whose inputs may be of any size; a request that needs more fails (500)."""
    shadow_budget: Annotated[float, Meta(gt=0, le=1)] = 0.2
    """Share of the time in which a canary may compute shadowed requests."""
    agree_by: AgreeBy = "auto"
    """When two versions agree on a row: by its class (argmax), or by value; auto: by class if the model names classes."""
    rtol: Annotated[float, Meta(ge=0, le=1e6)] = 0.05
    """Values agree if |new - old| <= atol + rtol * |old|."""
    atol: Annotated[float, Meta(ge=0, le=1e30)] = 1e-4
    """See rtol; in the unit of the output."""

    @property
    def queue_bytes(self) -> int:
        return self.queue_mb << 20

    @property
    def request_bytes(self) -> int:
        return min(self.queue_bytes, MAX_TENSOR_BYTES)
