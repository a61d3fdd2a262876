"""The worker, as its HTTP server may use it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from fog_common.runtime.serving_events import ServedVersions
from fog_learning.serving.inference.messages import InferReply, InferRequest

if TYPE_CHECKING:
    from fog_agent.worker.monitor.monitor import Monitor


class InferenceWorker(Protocol):
    """For any thread."""

    @property
    def served_versions(self) -> ServedVersions:
        """The versions that take requests now. Takes no lock."""
        ...

    @property
    def monitor(self) -> Monitor | None:
        """Takes labels."""
        ...

    def submit_request(
        self,
        request: InferRequest,
        on_reply: Callable[[InferReply], None],
        call_soon: Callable[[Callable[[], None]], object] | None = None,
    ) -> None:
        """Hand a request to the task, which checks and counts it.

        on_reply: is called exactly once, by the deadline or when the worker stops; from any thread, perhaps before this returns, and under the
        worker's lock, so that it must neither block nor ask.
        soon: `call_soon` of the asking thread's event loop, which then computes short batches itself.
        """
        ...
