"""The interface through which the HTTP server uses the worker."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from fog_agent.worker.op_threads import InlineRunner
from fog_common.runtime.serving_events import ServedVersions
from fog_learning.serving.inference.messages import InferReply, InferRequest

if TYPE_CHECKING:
    from fog_agent.worker.monitor.monitor import Monitor


class InferenceWorker(Protocol):
    """What the HTTP server needs from a worker. Any thread may use it."""

    @property
    def served_versions(self) -> ServedVersions:
        """The model versions that accept requests now. Reading this takes no lock."""
        ...

    @property
    def monitor(self) -> Monitor | None:
        """The monitor, which stores sampled requests and the true labels that clients send for them."""
        ...

    def submit_request(
        self,
        request: InferRequest,
        on_reply: Callable[[InferReply], None],
        inline_runner: InlineRunner | None = None,
    ) -> None:
        """Hand a request to the serving task, which validates and counts it.

        Args:
            on_reply: Called exactly once, at the latest at the deadline or when the worker stops. It may be called on
                any thread, even before this method returns. It runs under the worker's lock, so it must neither block
                nor submit another request.
            inline_runner: Lets the calling thread run the model itself, when a batch takes so little time that waking
                another thread would be slower.
        """
        ...
