"""Sealed frames that an endpoint cannot open: those that wait for their key, and the nodes whose frames fail again and again."""

from __future__ import annotations

import math
from typing import Final

from fog_common.sealing.sealer import OLD_KEY, UNKNOWN_KEY
from fog_common.transfer.frames import Payload
from fog_common.transfer.guests import Guests
from fog_common.wire.topics import Route

WAIT_S: Final = 30.0
"""Longest time for which a frame waits for its key; its sender probes afterwards."""
LASTING_S: Final = 10.0
"""Time for which all frames of a node have failed, before that is a problem."""
FORGET_S: Final = 90.0
"""Silence after which the failures of a node are forgotten; a sender with a letter probes more often."""
MOST_NODES: Final = 16
WHY: Final = {
    UNKNOWN_KEY: "they are sealed with a key that this node lacks; check that both nodes reach the coordinator",
    OLD_KEY: "they are sealed with an old key of the job; check that it reaches the coordinator",
    "unsealed": "they are not sealed; check its version of foglearn, and the broker's access rules",
    "wrong_seal": "they were altered on their way; check the brokers between the two",
}


class Unopened:
    def __init__(self) -> None:
        self._waiting = Guests()
        self.drop_at = math.inf
        self._failing: dict[str, tuple[float, float, str]] = {}
        """Node -> (time of its first failure in a row, time and reason of the last one)."""

    def keep(self, now: float, route: Route, payload: Payload, room: int) -> bool:
        """Keep a frame whose key may come with the next table; False without room."""
        kept = self._waiting.keep(route, payload, 0, room)
        if kept:
            self.drop_at = min(self.drop_at, now + WAIT_S)
        return kept

    def take(self) -> list[tuple[Route, Payload]]:
        """The frames that wait, those of each node in their order. They are kept no longer."""
        self.drop_at = math.inf
        return [frame for node in self._waiting for frame in self._waiting.take(node)]

    def failed(self, now: float, node: str, reason: str) -> None:
        since, last, _ = self._failing.pop(node, (now, now, ""))
        self._failing[node] = (since if now <= last + FORGET_S else now, now, reason)
        if len(self._failing) > MOST_NODES:  # the newest one goes, so that the others can last
            oldest = next(iter(self._failing))
            del self._failing[oldest if now > self._failing[oldest][1] + FORGET_S else node]

    def opened(self, node: str) -> None:
        self._failing.pop(node, None)

    def problems(self, now: float) -> dict[str, str]:
        """Node -> a sentence for a person."""
        lasting = {node: reason for node, (since, last, reason) in self._failing.items() if since + LASTING_S <= last and now <= last + FORGET_S}
        return {node: f"cannot open the frames of {node}: {WHY[lasting[node]]}" for node in sorted(lasting)}
