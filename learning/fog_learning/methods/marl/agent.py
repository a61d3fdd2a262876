"""An agent of multi-agent Q-learning: it acts, keeps a replay buffer, and trains its own network.

The agent talks to two other tasks: the mixer drives the rounds and combines the agents' Q-values, and the world runs
the environment (protocol: `fog_learning.methods.marl.mixer`). With the job's setting `meta`, rounds are grouped into
trials, the inner loops of meta-learning.

`recall` loads the replay buffer, and `remember` appends a round to it. `estimate` computes Q-values for the mixer,
`learn` applies the mixer's gradients, and `learn_alone` takes all of a round's optimiser steps without the mixer.
`own_start` loads named initial weights, and `move_start` is the outer step of meta-learning. Ops call the round's
trajectory "lived", and the state between its optimiser steps (updates) "practice".
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Handle,
    Machine,
    OpCompleted,
    OpFailed,
    Ref,
    Restored,
    RollBack,
    RunOp,
    RunOpWithArgument,
    SaveCheckpoint,
    Send,
    Started,
    Waiting,
)
from fog_learning.methods.marl.messages import (
    INITIAL_CURSOR,
    MIXER,
    NO_ATTEMPT,
    REPLAY,
    UPDATE_OUTPUTS,
    UPDATE_SESSION,
    WORLD,
    Actions,
    AgentReady,
    AgentRestarted,
    Attempt,
    EpisodesOver,
    Observations,
    PrepareRound,
    QGradients,
    QNetworkState,
    QValues,
    ReplayCursor,
    RoundCheckpointed,
    SharedNetwork,
    StartUpdates,
    TaskFailed,
    UpdatesDone,
    is_newer_attempt,
)

TRAJECTORY: Final = Handle("~lived")
"""The round's observations and actions so far. The `~` keeps a value out of checkpoints."""
_WAITING_FOR_BY_PHASE: Final = {
    "idle": "the mixer's call",
    "mustered": "the round to begin",
    "updating": "the mixer's gradients",
    "acting": "the world",
}


class AgentTask(Machine, kw_only=True):
    """The state machine of one agent.

    Phases:
    - `idle`: the agent waits for PrepareRound.
    - `mustered`: it loads its replay buffer, reports that it is ready, and waits for the updates or the episodes.
    - `updating`: it takes the round's optimiser steps, alone or in step with the mixer.
    - `acting`: it answers observations with actions. When the episodes are over, it stores their transitions, saves a
      checkpoint and is idle again.

    It runs one op at a time, and ignores messages of other attempts. If a new attempt finds changes that are not part
    of the mixer's last round, the agent rolls back. After a rollback or a crash it sends AgentRestarted, and the mixer
    sends it another PrepareRound.
    """

    slot: int
    """This agent's number in the team."""
    updates_per_round: int = field(name="updates")  # `name` is a field's key in checkpoints
    parallel_episodes: int = field(name="copies")
    """Episodes that are played side by side."""
    updates_via_mixer: bool = field(name="coupled")
    shares_network: bool = field(name="share")
    trial_rounds: int = 0
    """The number of rounds in one trial of meta-learning, or 0 without `meta`."""
    initial_weights_name: str = field(default="", name="start_name")
    """The name of this agent's initial weights. If it is empty, the job's are used."""
    trial_start_weights: Ref | None = field(default=None, name="start")
    """With `meta`: the weights with which a trial begins."""
    network_state: QNetworkState = field(default_factory=QNetworkState, name="learning")
    last_learned_round: int = field(default=0, name="learned")
    """The round of the last checkpoint."""
    cursor: ReplayCursor = INITIAL_CURSOR
    """The end of the replay buffer: its last round, the id after its last transition, and that round's attempt."""
    attempt: Attempt = NO_ATTEMPT
    phase: Literal["idle", "mustered", "updating", "acting"] = "idle"
    is_op_running: bool = field(default=False, name="busy")
    has_unsaved_changes: bool = field(default=False, name="changed")
    """Whether the network or the replay buffer has changed since the last checkpoint."""
    first_transition_id: int = field(default=0, name="first")
    """The id of the oldest transition in the replay buffer."""
    index: int = 0
    """The index of the next update, or of the next step of the episodes."""
    has_shared_network: bool = field(default=False, name="shared")
    """Whether this round's averaged network has arrived."""
    early_observations: Observations | None = field(default=None, name="early")
    """Observations that arrived before the averaged network, and wait for it."""
    waiting_since: float = field(default=0.0, name="since")

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered("mixer", PrepareRound() as request):
                commands = self._on_prepare_round(request)
            case Delivered(sender, message) if (
                getattr(message, "attempt", None) == self.attempt and not self.is_op_running
            ):
                commands = self._on_mixer_message(message) if sender == MIXER else self._on_world_message(message)
            case OpCompleted(("first",), refs):  # "first" tags the op that makes the initial weights
                self.network_state.weights = refs["weights"]
                self.trial_start_weights = refs["weights"] if self.trial_rounds else None
                commands = [Send(MIXER, AgentRestarted())]
            case OpCompleted((op, mixer_id, attempt_number)) if (mixer_id, attempt_number) == self.attempt:
                self.is_op_running = False
                commands = self._on_op_completed(str(op), event)
            case OpFailed(("first",), reason):
                commands = [Send(MIXER, TaskFailed(NO_ATTEMPT, reason))]
            case OpFailed((_, mixer_id, attempt_number), reason) if (mixer_id, attempt_number) == self.attempt:
                commands = [Send(MIXER, TaskFailed(self.attempt, reason))]
            case Started() if self.initial_weights_name:
                commands = [RunOp("own_start", {}, ("first",), {"name": self.initial_weights_name})]
            case Started():
                commands = [RunOp("init", {}, ("first",))]
            case Restored():
                commands = [Send(MIXER, AgentRestarted())]
            case _:
                commands = []
        if commands:
            self.waiting_since = now
        return commands

    def waiting(self, now: float) -> Waiting | None:
        return None if self.is_op_running else Waiting(_WAITING_FOR_BY_PHASE[self.phase], since=self.waiting_since)

    def progress(self) -> int:
        """Return the round that the agent is working on, or the last one if it is idle."""
        return self._cursor_round() if self.phase == "idle" else self._cursor_round() + 1

    def personalised_model(self, shared: Ref | None) -> Ref | None:
        return self.trial_start_weights or self.network_state.weights

    def _on_prepare_round(self, request: PrepareRound) -> list[Command]:
        if self.network_state.weights is None:
            return []  # AgentRestarted is sent once the weights are ready
        if not is_newer_attempt(request.attempt, self.attempt):
            is_already_prepared = (
                request.attempt == self.attempt and self.phase == "mustered" and not self.is_op_running
            )
            return [self._ready_message()] if is_already_prepared else []
        last_closed_round = request.cursor[0]
        if self.has_unsaved_changes or self.last_learned_round > last_closed_round:
            return [RollBack(last_closed_round)]
        self.attempt = request.attempt
        self.cursor = request.cursor
        self.phase = "mustered"
        self.index = 0
        self.has_shared_network = False
        self.early_observations = None
        return self._start_op("recall", {"replay": REPLAY}, {}, {"replay": REPLAY}, self.cursor)

    def _on_mixer_message(self, message: object) -> list[Command]:
        match message:
            case StartUpdates(_, first_transition_id, completed_updates) if self.phase == "mustered":
                self.phase = "updating"
                self.has_unsaved_changes = True
                params = {
                    "round": self._cursor_round() + 1,
                    "first": first_transition_id,
                    "done": completed_updates,
                    "slot": self.slot,
                    "steps": self.updates_per_round,
                }
                return self._start_op(
                    "estimate" if self.updates_via_mixer else "learn_alone",
                    self.network_state.op_inputs(),
                    params,
                    UPDATE_OUTPUTS,
                )
            # `self.index` in a pattern is compared, not assigned, so only the awaited message matches.
            case QGradients(_, self.index, q_gradients) if self.phase == "updating" and self.updates_via_mixer:
                self.index += 1
                return self._start_op(
                    "learn",
                    {"practice": UPDATE_SESSION},
                    {},
                    UPDATE_OUTPUTS if self.index == self.updates_per_round else {},
                    q_gradients,
                )
            case SharedNetwork(_, weights) if self.phase in ("mustered", "acting") and not self.has_shared_network:
                self.network_state.weights = weights
                self.has_shared_network = True
                self.has_unsaved_changes = True
                self.phase = "acting"
                early_observations, self.early_observations = self.early_observations, None
                return self._on_world_message(early_observations)
        return []

    def _on_world_message(self, message: object) -> list[Command]:
        if self.phase not in ("mustered", "acting") or (weights := self.network_state.weights) is None:
            return []
        match message:
            case Observations(_, 0) if self.shares_network and not self.has_shared_network:
                self.early_observations = message
            case Observations(_, self.index, observations):
                self.phase = "acting"
                params = {
                    "round": self._cursor_round() + 1,
                    "step": self.index,
                    "slot": self.slot,
                    "copies": self.parallel_episodes,
                }
                return self._start_op(
                    "act", {"weights": weights, "lived": TRAJECTORY}, params, {"lived": TRAJECTORY}, observations
                )
            # `transitions` is their number, and `report` has the rewards, the episodes' ends and the last observations.
            case EpisodesOver(_, transitions, report) if self.index:
                last_round, end_id = self.cursor[:2]
                self.cursor = (last_round + 1, end_id + transitions, *self.attempt)
                self.has_unsaved_changes = True
                return self._start_op(
                    "remember", {"replay": REPLAY, "lived": TRAJECTORY}, {}, {}, (self.cursor, report)
                )
        return []

    def _on_op_completed(self, op: str, completed: OpCompleted) -> list[Command]:
        match op:
            case "recall":
                self.first_transition_id = int(completed.numbers["first"])
                return [self._ready_message()]
            case "estimate" | "learn" if self.index < self.updates_per_round:
                return [Send(MIXER, QValues(self.attempt, self.index, completed.result))]
            case "learn" | "learn_alone":
                self.network_state.mark_updated()
                self.phase = "acting"
                self.index = 0
                loss = completed.numbers.get("loss", 0.0)
                weights_to_share = self.network_state.weights if self.shares_network else None
                return [Send(MIXER, UpdatesDone(self.attempt, loss, weights_to_share))]
            case "act":
                self.index += 1
                return [Send(WORLD, Actions(self.attempt, self.index - 1, completed.result))]
            case "remember" if (
                self.trial_start_weights
                and self.network_state.weights
                and self._cursor_round() % self.trial_rounds == 0
            ):
                return self._start_op(
                    "move_start", {"start": self.trial_start_weights, "weights": self.network_state.weights}, {}, {}
                )
            case "move_start":
                self.trial_start_weights = completed.refs["start"]
                self.network_state = QNetworkState(completed.refs["start"])
        # Only `remember` and `move_start` get here. They end the round.
        self.phase = "idle"
        self.has_unsaved_changes = False
        self.last_learned_round = self._cursor_round()
        return [SaveCheckpoint(self.last_learned_round), Send(MIXER, RoundCheckpointed(self.attempt))]

    def _cursor_round(self) -> int:
        """Return the last round whose transitions are in the replay buffer."""
        return self.cursor[0]

    def _ready_message(self) -> Send:
        return Send(MIXER, AgentReady(self.attempt, self.first_transition_id, self.last_learned_round))

    def _start_op(
        self, op: str, refs: dict[str, Ref], params: dict[str, int], into: dict[str, Handle], argument: object = b""
    ) -> list[Command]:
        self.is_op_running = True
        return [RunOpWithArgument(op, refs, (op, *self.attempt), {**params}, into, argument)]
