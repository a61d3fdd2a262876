"""The world: it steps the environment with the agents' actions (protocol: fog_learning.research.marl.mixer).

It has no Save, because its episodes are a function of the job's seed, the round and the actions.
"""

from __future__ import annotations

from typing import Final

from msgspec import field

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Handle, Joined, Machine, Ran, RunOn, Send, Started, Waiting
from fog_learning.research.marl.messages import MIXER, NO_ATTEMPT, Attempt, CannotGoOn, EpisodesOver, Moves, Play, Sight, outdoes, slots_of

PLAYING: Final = Handle("~playing")


class WorldTask(Machine, kw_only=True):
    slots: int
    step_flops: float
    """Of one step of all copies."""
    agents: dict[str, int] = field(default_factory=dict)
    """Task -> slot."""
    attempt: Attempt = NO_ATTEMPT
    round: int = 0
    index: int = -1
    """Of the step whose observations have left last."""
    moves: dict[int, bytes] | None = None
    """By slot; None unless the world waits for actions."""
    busy: bool = False
    since: float = 0.0

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, Moves(self.attempt, self.index, actions)) if self.moves is not None and sender in self.agents:
                self.moves.setdefault(self.agents[sender], actions)
                if len(self.moves) == self.slots:
                    moves, self.moves, self.busy, self.since = self.moves, None, True, now
                    ordered = tuple(moves[slot] for slot in range(self.slots))
                    return [RunOn("step_episodes", {"playing": PLAYING}, self.attempt, {"cost": self.step_flops}, argument=ordered)]
            case Ran(self.attempt, _, numbers):
                self.busy, self.since = False, now
                return self._end(numbers, event.result) if "transitions" in numbers else self._show(event.result)
            case Delivered("mixer", Play(attempt, number)) if outdoes(attempt, self.attempt):
                self.attempt, self.round, self.index, self.moves, self.busy, self.since = attempt, number, -1, None, True, now
                return [RunOn("begin_episodes", {"playing": PLAYING}, attempt, {"round": number, "cost": self.step_flops}, {"playing": PLAYING}, b"")]
            case Failed(self.attempt, why):
                return [Send(MIXER, CannotGoOn(self.attempt, why))]
            case Started(roster):
                self.agents = slots_of(roster)
            case Joined(peer):
                self.agents |= slots_of((peer,))
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.moves is None:
            return Waiting(f"the environment's step {self.index + 1}" if self.busy else "the mixer's call", since=self.since)
        missing = tuple(task for task, slot in self.agents.items() if slot not in self.moves)
        return Waiting(f"the actions of step {self.index + 1}", len(self.moves), self.slots, missing, self.since)

    def progress(self) -> int:
        return self.round

    def _show(self, observations: tuple[bytes, ...]) -> list[Command]:
        self.index, self.moves = self.index + 1, {}
        return [Send(task, Sight(self.attempt, self.index, observations[slot])) for task, slot in self.agents.items()]

    def _end(self, numbers: dict[str, float], reports: tuple[bytes, ...]) -> list[Command]:
        transitions = int(numbers["transitions"])
        told = [Send(task, EpisodesOver(self.attempt, transitions, reports[slot])) for task, slot in self.agents.items()]
        return [*told, Send(MIXER, EpisodesOver(self.attempt, transitions, reports[-1], numbers["return"], numbers.get("served")))]
