"""Local requests that wait for their replies, in the live worker and the simulated one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from fog_common.runtime.serving_events import Respond
from fog_learning.serving.inference.messages import InferRefusal, InferReply

NO_TASK: Final = InferRefusal("not_ready", "this node is not serving now; try again later, or ask another one")


class Tickets:
    def __init__(self) -> None:
        self._open: dict[int, Callable[[InferReply], object]] = {}
        self._last = 0

    def issue(self, on_reply: Callable[[InferReply], object]) -> int:
        self._last += 1
        self._open[self._last] = on_reply
        return self._last

    def redeem(self, respond: Respond) -> None:
        self._open.pop(respond.ticket)(respond.message or NO_TASK)

    def refuse_all(self) -> None:
        """The worker has ended."""
        for ticket in list(self._open):
            self.redeem(Respond(ticket, None))
