"""Messages between mixer, agents and world (protocol: fog_learning.research.marl.mixer).

Each names its attempt, and counts once within it; one of another attempt is ignored.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import FrequentMessage, Handle, InlineTensorMessage, Peer, Ref
from fog_common.wire.types import Finite, NonNegativeInt, Ratio, Round, Text

MIXER: Final = "mixer"
WORLD: Final = "world"
AGENT: Final = "agent"
REPLAY: Final = Handle("~replay")
UPDATE_SESSION: Final = Handle("~practice")
UPDATE_OUTPUTS: Final = {
    "weights": Handle("weights"),
    "target": Handle("target"),
    "opt": Handle("opt"),
    "practice": UPDATE_SESSION,
}
"""Outputs of the ops that update a network."""


def agent_slots(roster: tuple[Peer, ...]) -> dict[str, int]:
    """Task -> slot, of the agents."""
    return {peer.task: peer.slot for peer in roster if peer.role == AGENT}


class QNetworkState(Struct):
    """The values in the Save of a task that learns: its network, the target network and the optimiser's state."""

    weights: Ref | None = None
    target: Ref | None = None
    opt: Ref | None = None

    def op_inputs(self) -> dict[str, Ref]:
        """Of the op that begins a round's updates."""
        refs = {"weights": self.weights, "target": self.target, "opt": self.opt}
        return {name: ref for name, ref in refs.items() if ref is not None} | {"replay": REPLAY}

    def mark_updated(self) -> None:
        """An op has given the outputs LEARNED."""
        self.weights, self.target, self.opt = UPDATE_OUTPUTS["weights"], UPDATE_OUTPUTS["target"], UPDATE_OUTPUTS["opt"]


Attempt = tuple[NonNegativeInt, NonNegativeInt]
"""(a number for the instance of the mixer, its calls so far): one try to play a round."""
NO_ATTEMPT: Final = (0, 0)
ReplayCursor = tuple[Round, NonNegativeInt, NonNegativeInt, NonNegativeInt]
"""The end of the replay: (the last round in it, the id after its last transition, the attempt in which that round was played)."""
INITIAL_CURSOR: Final = (0, 0, *NO_ATTEMPT)
MAX_BODY_BYTES: Final = 64 << 20
BodyBytes = Annotated[bytes, Meta(max_length=MAX_BODY_BYTES)]
"""See fog_learning.research.marl.ops.payloads."""


def is_newer_attempt(attempt: Attempt, current: Attempt) -> bool:
    """Whether an attempt is newer. A host delivers nothing of an instance after the first message of its successor."""
    return attempt[0] != current[0] or attempt[1] > current[1]


class PrepareRound(Struct, frozen=True, tag="Muster"):
    """Mixer -> agents: stand at the end of the cursor's round, and answer Mustered."""

    attempt: Attempt
    cursor: ReplayCursor


class AgentReady(Struct, frozen=True, tag="Mustered"):
    """Agent -> mixer. first: its replay holds the ids from there to the cursor. learned: the last round of which its network has learned."""

    attempt: Attempt
    first_transition_id: NonNegativeInt = field(name="first")
    last_learned_round: Round = field(name="learned")


class AgentRestarted(Struct, frozen=True, tag="Uncalled"):
    """Agent -> mixer: it has gone back to a Save, which does not know the Muster."""


class StartUpdates(Struct, frozen=True, tag="Draw"):
    """Mixer -> agents: the round's batches are drawn from the ids from `first_transition_id` to the cursor. done: updates so far (`meta`: in this trial)."""

    attempt: Attempt
    first_transition_id: NonNegativeInt = field(name="first")
    completed_updates: NonNegativeInt = field(name="done")


class QValues(FrequentMessage, InlineTensorMessage, frozen=True, tag="QValues"):
    """Agent -> mixer, for the round's update of this index. vdn: its part of the team's error; qmix: q and max q'."""

    attempt: Attempt
    index: Round
    values: BodyBytes


class QGradients(FrequentMessage, InlineTensorMessage, frozen=True, tag="QSlopes"):
    """Mixer -> agent: dloss/dq."""

    attempt: Attempt
    index: Round
    gradients: BodyBytes = field(name="slopes")


class UpdatesDone(Struct, frozen=True, tag="Practised"):
    """Agent -> mixer: the round's updates are done. loss: their mean, if the agent learns alone. weights: if the agents share them."""

    attempt: Attempt
    loss: Finite = 0.0
    weights: Ref | None = None


class SharedNetwork(Struct, frozen=True, tag="SharedNetwork"):
    """Mixer -> agents: the mean of their networks."""

    attempt: Attempt
    weights: Ref


class PlayEpisodes(Struct, frozen=True, tag="Play"):
    """Mixer -> world: play the episodes of this round."""

    attempt: Attempt
    round: Round


class Observations(FrequentMessage, InlineTensorMessage, frozen=True, tag="Sight"):
    """World -> agent: its observations in all copies before the step of this index."""

    attempt: Attempt
    index: Round
    observations: BodyBytes


class Actions(FrequentMessage, InlineTensorMessage, frozen=True, tag="Moves"):
    """Agent -> world: its actions."""

    attempt: Attempt
    index: Round
    actions: BodyBytes


class EpisodesOver(InlineTensorMessage, frozen=True, tag="EpisodesOver"):
    """World -> agents and mixer. transitions: of the exploring episodes. report: the receiver's rewards and what it has not seen yet
    (fog_learning.research.marl.ops.replay); empty for a mixer without a replay. gain, served: return and served fraction, for the mixer."""

    attempt: Attempt
    transitions: Round
    report: BodyBytes
    mean_return: Finite = field(default=0.0, name="gain")
    served_ratio: Ratio | None = field(default=None, name="served")


class RoundCheckpointed(Struct, frozen=True, tag="RoundKept"):
    """Agent -> mixer: its replay has the round's transitions, and its Save of the round is durable."""

    attempt: Attempt


class TaskFailed(Struct, frozen=True, tag="CannotGoOn"):
    """Agent or world -> mixer: an op has failed. why: the reason, for a person."""

    attempt: Attempt
    reason: Text = field(name="why")


MESSAGES: Final = (
    PrepareRound,
    AgentReady,
    AgentRestarted,
    StartUpdates,
    QValues,
    QGradients,
    UpdatesDone,
    SharedNetwork,
    PlayEpisodes,
    Observations,
    Actions,
    EpisodesOver,
    RoundCheckpointed,
    TaskFailed,
)
