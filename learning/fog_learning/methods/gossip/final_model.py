"""The observer's collection of the peers' last models, whose mean by examples is the result of gossip. Pure.

Peers are asked in the order of their slots, a few at a time, and their models are added in that order. So the observer holds few models however
many peers there are, and the rounding of the sum does not depend on the network. None of this is checkpointed: the peers keep their models, and an
observer that is restored collects them again.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Failed, Handle, Ran, Ref, Run, Send, Waiting
from fog_common.runtime.personalised_models import GRACE_S
from fog_common.wire.api.slots import PeerPart
from fog_common.wire.text import printable
from fog_learning.methods.gossip.messages import AskModel

WINDOW: Final = 4
"""Models that are on their way, or wait to be added, at one time."""
TAG: Final = "result"
"""First part of the tags of its ops."""


class Collection(Struct):
    round: int
    wait_s: float
    """For the model of one peer."""
    borrows: bool
    """The observer cannot make the job's first weights. It checks a model against the layout from the preflight, and later ones against that model."""
    since: float
    due: list[str] = field(default_factory=list)
    """Peers whose models are still to be added, in that order."""
    asked: dict[str, float] = field(default_factory=dict)
    """Peer -> time until which its model is awaited."""
    come: dict[str, tuple[Ref, int]] = field(default_factory=dict)
    """Peer -> its model and its examples. While `busy`, the ops work on that of the first peer that is due."""
    away: dict[str, float] = field(default_factory=dict)
    """Peer -> time until which its return is awaited."""
    parts: dict[str, PeerPart] = field(default_factory=dict)
    """What became of each peer's model so far."""
    refusal: str = ""
    """Why the first model that was refused does not fit."""
    like: Ref | None = None
    sum: Ref | None = None
    busy: bool = False
    closed: bool = False
    """The mean is begun, and takes no further model."""

    def joined(self, name: str) -> None:
        """Ask a peer, unless its model is here. A request to an earlier instance is lost."""
        self.away.pop(name, None)
        self.asked.pop(name, None)
        if self._lacks(name) and name not in self.due:
            self.due.append(name)

    def left(self, name: str, now: float) -> None:
        """Wait a little for a peer, since a worker that restarts is soon back."""
        if self._lacks(name):
            self._drop(name, "away")
            self.away[name] = now + min(GRACE_S, self.wait_s)

    def told(self, name: str, weights: Ref | None, examples: int) -> None:
        """Take a peer's first answer, even a late one. weights: None if it has no model that it has trained."""
        if not self._lacks(name):
            return
        self.away.pop(name, None)
        if weights is None:
            self._drop(name, "untrained")
            return
        self.asked.pop(name, None)
        self.come[name] = (weights, examples)
        if name not in self.due:
            self.due.append(name)

    def ran(self, event: Ran | Failed) -> str | None:
        """Take the end of an op for the first model that is due. Returns why the job cannot go on, or None."""
        name, self.busy = self.due[0], False
        if isinstance(event, Ran) and event.tag[1] == "like":
            self.like = event.refs["weights"]
            return None
        if isinstance(event, Ran):
            self.sum = event.refs["sum"]
        elif event.tag[1] == "like" and not self.borrows:
            return f"creating the initial weights failed: {event.why}"
        else:
            self.refusal = self.refusal or f"the model of {name} was refused: {printable(event.why, 300)}"
            self.like = None if self.borrows and self.sum is None else self.like
        self._drop(name, "averaged" if isinstance(event, Ran) else "refused")
        return None

    def advance(self, now: float) -> list[Command]:
        """Give up peers whose time is over, ask the next ones, and begin the next op. The last op has the tag (TAG, "mean")."""
        for name in [name for name, until in self.asked.items() if now >= until]:
            self._drop(name, "silent")
        self.away = {name: until for name, until in self.away.items() if now < until}
        new = [name for name in self.due[:WINDOW] if name not in self.asked and name not in self.come]
        self.asked |= dict.fromkeys(new, now + self.wait_s)
        return [*(Send(name, AskModel(self.round)) for name in new), *self._compute()]

    @property
    def empty(self) -> bool:
        """Whether nobody is awaited, and no model has counted."""
        return not self.due and not self.away and self.sum is None

    def times(self) -> list[float]:
        return [*self.asked.values(), *self.away.values()]

    def waiting(self) -> Waiting | None:
        if self.closed:
            return None
        have = sum(part == "averaged" for part in self.parts.values())
        who = (*self.asked, *self.away) or tuple(name for name in self.parts if self._lacks(name))
        need = max(1, have + len(self.due) + len(self.away))
        return Waiting("the peers' last models", have, need, who, self.since, max(self.times(), default=None), "goes on without them")

    def _lacks(self, name: str) -> bool:
        return not self.closed and name not in self.come and self.parts.get(name, "away") in ("away", "silent")

    def _drop(self, name: str, part: PeerPart) -> None:
        self.parts[name] = part
        self.due = [other for other in self.due if other != name]
        self.asked.pop(name, None)
        self.come.pop(name, None)

    def _compute(self) -> list[Command]:
        if self.busy or self.closed:
            return []
        if not self.due and not self.away and self.sum is not None:
            run = Run("mean", {"sum": self.sum}, (TAG, "mean"), {"off_grid": 1})
            self.closed, self.like, self.sum = True, None, None
            return [run]
        if not self.due or self.due[0] not in self.come:
            return []
        self.busy, (weights, examples) = True, self.come[self.due[0]]
        if self.like is None:
            return [Run("init", {"first": weights} if self.borrows else {}, (TAG, "like"), {"layers": ""})]
        total = Handle("result")
        refs = {"add": weights, "like": self.like, **({} if self.sum is None else {"sum": self.sum})}
        return [Run("accumulate", refs, (TAG, "added"), {"n": examples}, {"sum": total})]
