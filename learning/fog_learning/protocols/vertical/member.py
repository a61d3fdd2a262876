"""What a source and a segment have in common: they stand at a label when the junction says so, and go on step by step."""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import Command, Handle, Machine, Peer, Ref, Rewind, Save, Send, Waiting
from fog_learning.protocols.vertical.messages import AtLabel, Begin, Forward, Parameters, Return, StepTrouble
from fog_learning.protocols.vertical.pace import Pace

WEIGHTS, OPT, GRAPH = (Handle(name) for name in ("weights", "opt", "graph"))
"""Values that ops update in place, so that a step allocates no lasting memory."""
JUNCTION: Final = "junction"
"""Role of the task that joins the features and conducts the others."""


class JointTask(Machine):
    pace: Pace
    place: int
    """A source's slot, or a segment's number."""
    junction: str = ""
    life: str = ""
    era: int = 0
    """With life: of the last Return."""
    begun: bool = False
    """The task has done something since it stands at its label."""
    done: int = 0
    """Finished steps."""
    learned: int = 0
    """The last step of which this task has learned; others may have gone on without it."""
    weights: Ref | None = None
    opt: Ref | None = None
    graph: Handle | None = None
    rows: Ref | None = None
    """Ids and labels of a source's examples."""
    asked: Return | None = None
    """Waits for the first weights."""
    waits: str = "the junction"
    since: float = 0.0

    def waiting(self, now: float) -> Waiting | None:
        return Waiting(self.waits, since=self.since) if self.waits else None

    def progress(self) -> int:
        return min(1 + self.done // self.pace.round_steps, self.pace.rounds)

    def _wait(self, what: str, now: float) -> None:
        self.waits, self.since = what, now

    def _at(self) -> tuple[str, int, int]:
        """Of the running step."""
        return self.life, self.era, self.done + 1

    def _is_now(self, message: Forward | Begin, number: int) -> bool:
        return (message.life, message.era, message.number) == (self.life, self.era, number)

    def _started(self, roster: tuple[Peer, ...], now: float) -> None:
        self.junction = next((peer.task for peer in roster if peer.role == JUNCTION), "")
        self._wait("the junction", now)

    def _first(self, weights: Ref, now: float) -> list[Command]:
        """The first weights are there. All can go back to this checkpoint, and a task that has lost all others says where it stands."""
        self.weights = weights
        asked, self.asked = self.asked, None
        answer = self._stand(self.junction, asked, now) if asked else [self._here()] if self.junction else []
        return [Save(0), *answer]

    def _back(self, roster: tuple[Peer, ...], why: str, now: float) -> list[Command]:
        """The state is that of a checkpoint. why: of the Rewind of this task; '' after a crash or a move."""
        self.graph, self.begun = None, False
        self._wait("the junction", now)
        if not why:
            self.life = ""  # messages for the instance that was lost are out of date
            return []
        era, self.life, self.junction = why.split(" ")
        self.era = int(era)
        return [self._here()]

    def _stand(self, sender: str, call: Return, now: float) -> list[Command]:
        """Stand at the label of the call, and say so."""
        if self.begun and (call.life, call.era) == (self.life, self.era):
            return []  # a repeated message
        self.junction = sender
        if self.weights is None:
            self.asked = call
            return []
        if self.begun or self.done > self.pace.step(call.label):
            return [Rewind(call.label, f"{call.era} {call.life} {sender}")]
        self.life, self.era = call.life, call.era
        self._wait("the junction", now)
        return [self._here()]

    def _here(self) -> Send:
        return Send(self.junction, AtLabel(self.life, self.era, self.place, self.pace.label(self.done), self.learned, self.rows))

    def _share(self, held: Ref | None = None) -> Send:
        """The parameters after the step that has just finished. held: see Parameters."""
        assert self.weights is not None
        return Send(self.junction, Parameters(self.life, self.era, self.done, self.place, self.weights, held))

    def _report_failure(self, what: str, why: str, now: float) -> list[Command]:
        self._wait("the junction", now)
        return [Send(self.junction, StepTrouble(*self._at(), self.place, f"{what} failed: {why}"))]
