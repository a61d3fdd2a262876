"""The messages of multi-agent Q-learning (protocol: `fog_learning.methods.marl.mixer`).

A round that a failure interrupts is tried again. A message names its attempt at the round and counts once within it,
and messages of another attempt are ignored.

A handle whose name starts with `~` stays out of checkpoints.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import Handle, InlineTensorMessage, Peer, PerRequestMessage, Ref
from fog_common.wire.types import Finite, NonNegativeInt, Ratio, Round, Text
from fog_learning.protocols.rounds.op_inputs import present_refs

MIXER: Final = "mixer"
WORLD: Final = "world"
AGENT: Final = "agent"
REPLAY: Final = Handle("~replay")
UPDATE_SESSION: Final = Handle("~practice")
"""The state that ops pass on between the optimiser steps (updates) of one round. They call it "practice"."""
UPDATE_OUTPUTS: Final = {
    "weights": Handle("weights"),
    "target": Handle("target"),
    "opt": Handle("opt"),
    "practice": UPDATE_SESSION,
}
"""Outputs of the ops that update a network."""


def agent_slots(roster: tuple[Peer, ...]) -> dict[str, int]:
    """Return the slot (the number in the team) of each agent among the live tasks in `roster`, by task id."""
    return {peer.task: peer.slot for peer in roster if peer.role == AGENT}


class QNetworkState(Struct):
    """What a learning task keeps in its checkpoint: its network, the target network and the optimiser's state."""

    weights: Ref | None = None
    target: Ref | None = None
    opt: Ref | None = None

    def op_inputs(self) -> dict[str, Ref]:
        """Return the inputs of the op that begins a round's updates."""
        return present_refs(weights=self.weights, target=self.target, opt=self.opt, replay=REPLAY)

    def mark_updated(self) -> None:
        """Point to the handles in UPDATE_OUTPUTS, once an op has filled them."""
        self.weights = UPDATE_OUTPUTS["weights"]
        self.target = UPDATE_OUTPUTS["target"]
        self.opt = UPDATE_OUTPUTS["opt"]


Attempt = tuple[NonNegativeInt, NonNegativeInt]
"""One try at a round: a number that identifies the mixer's process, and a count of its tries."""
NO_ATTEMPT: Final = (0, 0)
ReplayCursor = tuple[Round, NonNegativeInt, NonNegativeInt, NonNegativeInt]
"""The end of a replay buffer: its last round, the id after its last transition, and that round's Attempt."""
INITIAL_CURSOR: Final = (0, 0, *NO_ATTEMPT)
MAX_BODY_BYTES: Final = 64 << 20
BodyBytes = Annotated[bytes, Meta(max_length=MAX_BODY_BYTES)]
"""The raw bytes of arrays (see `fog_learning.methods.marl.ops.payloads`)."""


def is_newer_attempt(attempt: Attempt, current: Attempt) -> bool:
    """Whether `attempt` is newer than `current`.

    An attempt of any other mixer process is newer, because a worker delivers nothing from a process once its successor
    has sent a message.
    """
    mixer_id, attempt_number = attempt
    current_mixer_id, current_number = current
    return mixer_id != current_mixer_id or attempt_number > current_number


class PrepareRound(Struct, frozen=True, tag="Muster"):
    """Mixer -> agents: roll back anything after the last closed round, which `cursor` names, and send AgentReady."""

    attempt: Attempt
    cursor: ReplayCursor


class AgentReady(Struct, frozen=True, tag="Mustered"):
    """Agent -> mixer: its replay buffer holds the ids from `first_transition_id` to the cursor.

    `last_learned_round` is the last round that trained its network.
    """

    attempt: Attempt
    first_transition_id: NonNegativeInt = field(name="first")
    last_learned_round: Round = field(name="learned")


class AgentRestarted(Struct, frozen=True, tag="Uncalled"):
    """Agent -> mixer: it has started or gone back to a checkpoint, and needs PrepareRound again."""


class StartUpdates(Struct, frozen=True, tag="Draw"):
    """Mixer -> agents: draw the round's batches from the ids between `first_transition_id` and the cursor.

    `completed_updates` counts the updates so far, or in meta-learning those of the current trial (inner loop).
    """

    attempt: Attempt
    first_transition_id: NonNegativeInt = field(name="first")
    completed_updates: NonNegativeInt = field(name="done")


# The acknowledgements of a PerRequestMessage are batched, and the bytes of an InlineTensorMessage are counted as tensor
# traffic. `Round` is a bounded non-negative integer, which also serves for indexes and counts.
class QValues(PerRequestMessage, InlineTensorMessage, frozen=True, tag="QValues"):
    """Agent -> mixer, for update `index`: what the mixer needs to compute the team's temporal-difference error.

    With value decomposition (VDN), that is the agent's term of the error. With QMIX, it is the value q of each chosen
    action, and the target network's best value for each next observation.
    """

    attempt: Attempt
    index: Round
    values: BodyBytes


class QGradients(PerRequestMessage, InlineTensorMessage, frozen=True, tag="QSlopes"):
    """Mixer -> agent: dloss/dq."""

    attempt: Attempt
    index: Round
    gradients: BodyBytes = field(name="slopes")


class UpdatesDone(Struct, frozen=True, tag="Practised"):
    """Agent -> mixer: the round's updates are done.

    `loss` is their mean if the agent learns alone. `weights` is set if the agents share one network.
    """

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


class Observations(PerRequestMessage, InlineTensorMessage, frozen=True, tag="Sight"):
    """World -> agent: its observations in all parallel episodes before the step of this index."""

    attempt: Attempt
    index: Round
    observations: BodyBytes


class Actions(PerRequestMessage, InlineTensorMessage, frozen=True, tag="Moves"):
    """Agent -> world: its actions."""

    attempt: Attempt
    index: Round
    actions: BodyBytes


class EpisodesOver(InlineTensorMessage, frozen=True, tag="EpisodesOver"):
    """World -> agents and mixer: the round's episodes have ended.

    `transitions` counts those of the exploring episodes, as opposed to the evaluation episodes. `report` holds the
    receiver's rewards and the observations that it has not seen yet (see `ops.replay`), and is empty for a mixer
    without a replay buffer. Only the mixer gets `mean_return` and, if the environment has users with requests,
    `served_ratio`, the fraction of those that were served.
    """

    attempt: Attempt
    transitions: Round
    report: BodyBytes
    mean_return: Finite = field(default=0.0, name="gain")
    served_ratio: Ratio | None = field(default=None, name="served")


class RoundCheckpointed(Struct, frozen=True, tag="RoundKept"):
    """Agent -> mixer: its replay buffer has the round's transitions, and its checkpoint of the round is durable."""

    attempt: Attempt


class TaskFailed(Struct, frozen=True, tag="CannotGoOn"):
    """Agent or world -> mixer: an op has failed. `reason` is shown to the user."""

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
