"""A root's side of `evaluation.where: federated`, outside its rounds: a model goes to all peers with data, and each evaluates it on its held-out rows. Pure.

The root does not keep the model, so that its checkpoints stay small. A peer that leaves or is silent is missing in that evaluation;
only that of the result waits a little for its return.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from fog_common.runtime.machine import Cast, Command, Numbers, Ref, Send, Waiting
from fog_common.runtime.personalised_models import GRACE_S
from fog_learning.protocols.evaluator.remote import ModelRated, RateModel, Ticket


class Request(Struct):
    ticket: Ticket
    owed: list[str]
    """Peers that have not answered."""
    since: float
    until: float
    parts: dict[str, Numbers] = field(default_factory=dict)
    away: dict[str, float] = field(default_factory=dict)
    """Peer -> time until which its return is awaited."""


class PeerEvaluations(Struct):
    wait_s: float
    """For the next answer."""
    open: dict[int, Request] = field(default_factory=dict)
    """By round."""

    def begin(self, ticket: Ticket, number: int, weights: Ref, peers: Iterable[str], now: float, role: str = "peer") -> list[Command]:
        self.open[number] = Request(ticket, list(peers), now, now + self.wait_s)
        return [Cast(role, RateModel(ticket, number, weights))]

    def again(self, name: str, number: int, weights: Ref, now: float) -> list[Command]:
        """Ask a peer that has come back, unless it has answered."""
        request = self.open.get(number)
        if request is None or name in request.parts:
            return []
        request.away.pop(name, None)
        request.owed, request.until = sorted({*request.owed, name}), now + self.wait_s
        return [Send(name, RateModel(request.ticket, number, weights))]

    def left(self, name: str, last: int, now: float) -> None:
        """last: the round of the result."""
        for number, request in self.open.items():
            if name in request.owed:
                request.owed.remove(name)
                request.away |= {name: now + GRACE_S} if number == last else {}

    def heard(self, name: str, answer: ModelRated, now: float) -> None:
        for request in self.open.values():
            if request.ticket == answer.ticket and name in request.owed:
                request.owed.remove(name)
                request.parts[name], request.until = answer.part, now + self.wait_s

    def ended(self, now: float) -> dict[int, dict[str, Numbers]]:
        """Remove the evaluations that wait no more, and return their answers by round and peer."""
        for request in self.open.values():
            request.away = {name: until for name, until in request.away.items() if now < until}
        over = [number for number, request in self.open.items() if not (request.owed or request.away) or now >= request.until]
        return {number: self.open.pop(number).parts for number in sorted(over)}

    def times(self) -> list[float]:
        return [time for request in self.open.values() for time in (request.until, *request.away.values())]

    def waiting(self, role: str = "peer") -> Waiting | None:
        if not self.open:
            return None
        request = self.open[max(self.open)]
        have, who = len(request.parts), (*request.owed, *request.away)
        return Waiting(f"the {role}s' evaluations", have, have + len(who), who, request.since, request.until, "ends without them")
