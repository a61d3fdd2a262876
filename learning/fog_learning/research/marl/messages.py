"""Messages between mixer, agents and world (protocol: fog_learning.research.marl.mixer).

Each names its attempt, and counts once within it; one of another attempt is ignored.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.runtime.machine import Carrying, Frequent, Handle, Peer, Ref
from fog_common.wire.types import Finite, Ratio, Round, Text, Whole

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


Attempt = tuple[Whole, Whole]
"""(a number for the instance of the mixer, its calls so far): one try to play a round."""
NO_ATTEMPT: Final = (0, 0)
ReplayCursor = tuple[Round, Whole, Whole, Whole]
"""The end of the replay: (the last round in it, the id after its last transition, the attempt in which that round was played)."""
BEGINNING: Final = (0, 0, *NO_ATTEMPT)
MOST_BYTES: Final = 64 << 20
BodyBytes = Annotated[bytes, Meta(max_length=MOST_BYTES)]
"""See fog_learning.research.marl.ops.payloads."""


def outdoes(attempt: Attempt, known: Attempt) -> bool:
    """Whether an attempt is newer. A host delivers nothing of an instance after the first message of its successor."""
    return attempt[0] != known[0] or attempt[1] > known[1]


class Muster(Struct, frozen=True, tag="Muster"):
    """Mixer -> agents: stand at the end of the cursor's round, and answer Mustered."""

    attempt: Attempt
    cursor: ReplayCursor


class Mustered(Struct, frozen=True, tag="Mustered"):
    """Agent -> mixer. first: its replay holds the ids from there to the cursor. learned: the last round of which its network has learned."""

    attempt: Attempt
    first: Whole
    learned: Round


class Uncalled(Struct, frozen=True, tag="Uncalled"):
    """Agent -> mixer: it has gone back to a Save, which does not know the Muster."""


class Draw(Struct, frozen=True, tag="Draw"):
    """Mixer -> agents: the round's batches are drawn from the ids from `first` to the cursor. done: updates so far (`meta`: in this trial)."""

    attempt: Attempt
    first: Whole
    done: Whole


class QValues(Frequent, Carrying, frozen=True, tag="QValues"):
    """Agent -> mixer, for the round's update of this index. vdn: its part of the team's error; qmix: q and max q'."""

    attempt: Attempt
    index: Round
    values: BodyBytes


class QSlopes(Frequent, Carrying, frozen=True, tag="QSlopes"):
    """Mixer -> agent: dloss/dq."""

    attempt: Attempt
    index: Round
    slopes: BodyBytes


class Practised(Struct, frozen=True, tag="Practised"):
    """Agent -> mixer: the round's updates are done. loss: their mean, if the agent learns alone. weights: if the agents share them."""

    attempt: Attempt
    loss: Finite = 0.0
    weights: Ref | None = None


class SharedNetwork(Struct, frozen=True, tag="SharedNetwork"):
    """Mixer -> agents: the mean of their networks."""

    attempt: Attempt
    weights: Ref


class Play(Struct, frozen=True, tag="Play"):
    """Mixer -> world: play the episodes of this round."""

    attempt: Attempt
    round: Round


class Sight(Frequent, Carrying, frozen=True, tag="Sight"):
    """World -> agent: its observations in all copies before the step of this index."""

    attempt: Attempt
    index: Round
    observations: BodyBytes


class Moves(Frequent, Carrying, frozen=True, tag="Moves"):
    """Agent -> world: its actions."""

    attempt: Attempt
    index: Round
    actions: BodyBytes


class EpisodesOver(Carrying, frozen=True, tag="EpisodesOver"):
    """World -> agents and mixer. transitions: of the exploring episodes. report: the receiver's rewards and what it has not seen yet
    (fog_learning.research.marl.ops.replay); empty for a mixer without a replay. gain, served: return and served fraction, for the mixer."""

    attempt: Attempt
    transitions: Round
    report: BodyBytes
    gain: Finite = 0.0
    served: Ratio | None = None


class RoundKept(Struct, frozen=True, tag="RoundKept"):
    """Agent -> mixer: its replay has the round's transitions, and its Save of the round is durable."""

    attempt: Attempt


class CannotGoOn(Struct, frozen=True, tag="CannotGoOn"):
    """Agent or world -> mixer: an op has failed. why: the reason, for a person."""

    attempt: Attempt
    why: Text


MESSAGES: Final = (
    Muster,
    Mustered,
    Uncalled,
    Draw,
    QValues,
    QSlopes,
    Practised,
    SharedNetwork,
    Play,
    Sight,
    Moves,
    EpisodesOver,
    RoundKept,
    CannotGoOn,
)
