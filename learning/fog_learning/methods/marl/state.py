"""The names of the three roles, and the handles of their values."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import Handle, Peer, Ref

MIXER: Final = "mixer"
WORLD: Final = "world"
AGENT: Final = "agent"
REPLAY: Final = Handle("~replay")
PRACTICE: Final = Handle("~practice")
LEARNED: Final = {"weights": Handle("weights"), "target": Handle("target"), "opt": Handle("opt"), "practice": PRACTICE}
"""Outputs of the ops that update a network."""


def slots_of(roster: tuple[Peer, ...]) -> dict[str, int]:
    """Task -> slot, of the agents."""
    return {peer.task: peer.slot for peer in roster if peer.role == AGENT}


class QLearning(Struct):
    """The values in the Save of a task that learns: its network, the target network and the optimiser's state."""

    weights: Ref | None = None
    target: Ref | None = None
    opt: Ref | None = None

    def inputs(self) -> dict[str, Ref]:
        """Of the op that begins a round's updates."""
        known = {"weights": self.weights, "target": self.target, "opt": self.opt}
        return {name: ref for name, ref in known.items() if ref is not None} | {"replay": REPLAY}

    def updated(self) -> None:
        """An op has given the outputs LEARNED."""
        self.weights, self.target, self.opt = LEARNED["weights"], LEARNED["target"], LEARNED["opt"]
