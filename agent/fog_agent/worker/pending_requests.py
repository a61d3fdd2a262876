"""Tracks the inference requests made on this node that wait for a reply, in both the real and the simulated worker."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from fog_common.runtime.serving_events import Respond
from fog_learning.serving.inference.messages import InferRefusal, InferReply

NOT_SERVING_REFUSAL: Final = InferRefusal(
    "not_ready", "this node is not serving now; try again later, or ask another one"
)


class PendingRequests:
    """The callbacks of the open requests, by request id."""

    def __init__(self) -> None:
        self._callbacks: dict[int, Callable[[InferReply], object]] = {}
        self._last_request_id = 0

    def register(self, on_reply: Callable[[InferReply], object]) -> int:
        """Store the callback of a new request, and return the request's id, which is positive."""
        self._last_request_id += 1
        self._callbacks[self._last_request_id] = on_reply
        return self._last_request_id

    def resolve(self, respond: Respond) -> None:
        """Pass the serving task's reply to the request's callback. An empty reply becomes a refusal."""
        on_reply = self._callbacks.pop(respond.request_id)
        on_reply(respond.message or NOT_SERVING_REFUSAL)

    def refuse_all(self) -> None:
        """Refuse all open requests, because the worker has ended."""
        for request_id in list(self._callbacks):
            self.resolve(Respond(request_id, None))
