"""The trainer of asynchronous rounds (protocol and ops: fog_learning.buffered.descriptor)."""

from __future__ import annotations

from msgspec import field

from fog_common.runtime.machine import (
    Cancel,
    Command,
    Delivered,
    Event,
    Failed,
    Joined,
    Machine,
    Measure,
    Numbers,
    OpNumbers,
    Peer,
    Ran,
    Ref,
    Run,
    Send,
    Started,
    Tag,
    Waiting,
)
from fog_learning.buffered.messages import Base, TurnCall, TurnTrouble, TurnUpdate

SERVER = "server"


class BufferTrainer(Machine):
    """It saves nothing: an invitation is all that it takes to make an update again."""

    slot: int
    steps: int
    prox_mu: float = 0.0
    server: tuple[str, int, int] = ("", 0, 0)
    """(node, view, incarnation) of the server's instance."""
    newest: tuple[int, int] = (0, 0)
    """(turn, version) of that instance's newest invitation."""
    turn: int = 0
    base: Base = Base(0, "")
    weights: Ref | None = None
    """The model from which the running training began; None: nothing runs."""
    measured: Numbers = field(default_factory=dict)
    """Numbers of the last training."""
    update: TurnUpdate | None = None
    """The finished update of `turn`, for a server that asks again."""
    since: float = 0.0

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self.since = now
                for peer in roster:
                    self._meet(peer)
            case Joined(peer):
                self._meet(peer)
            case Delivered(sender, TurnCall(turn, bases) as invitation) if sender == SERVER and (turn, bases[-1].version) >= self.newest:
                return self._invited(invitation)
            case Ran(tag, refs, numbers) if self.weights is not None and tag == self._tag("trained"):
                self.measured = numbers
                return [Run("difference", {"trained": refs["weights"], "base": self.weights}, self._tag("changed"))]
            case Ran(tag, refs) if self.weights is not None and tag == self._tag("changed"):
                self.weights, self.since = None, now
                self.update = TurnUpdate(self.turn, self.base, refs["change"], int(self.measured["examples"]), self.measured["loss"])
                return [Send(SERVER, self.update, latest=True), Measure("loss", self.update.loss)]
            case Failed(tag, why) if self.weights is not None and tag[1:] == self._tag("")[1:]:
                self.weights, self.since = None, now
                return [Send(SERVER, TurnTrouble(self.turn, f"training failed: {why}"), latest=True)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return Waiting("the next round", since=self.since) if self.weights is None else None

    def progress(self) -> int:
        return self.base.version + 1 if self.turn else 0

    def _meet(self, peer: Peer) -> None:
        if peer.role == SERVER and (instance := (peer.node, peer.since, peer.incarnation)) != self.server:
            self.server, self.newest = instance, (0, 0)  # a new instance may have fallen back

    def _tag(self, what: str) -> Tag:
        return (what, self.turn, self.base.branch)

    def _invited(self, invitation: TurnCall) -> list[Command]:
        self.newest = (invitation.turn, invitation.bases[-1].version)
        if invitation.turn == self.turn and self.base in invitation.bases:
            if self.update is not None:
                return [Send(SERVER, self.update, latest=True)]
            if self.weights is not None:
                return []
        obsolete = [] if self.weights is None else [Cancel(self._tag("trained")), Cancel(self._tag("changed"))]
        self.turn, self.base, self.weights, self.update = invitation.turn, invitation.bases[-1], invitation.weights, None
        numbers: OpNumbers = {"slot": self.slot, "round": self.turn, "steps": self.steps, "prox_mu": self.prox_mu}
        return [*obsolete, Run("train", {"weights": invitation.weights}, self._tag("trained"), numbers)]
