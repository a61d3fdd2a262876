"""The mixer of multi-agent Q-learning, which drives the rounds and combines the agents' Q-values.

It combines them by a sum (vdn: value decomposition, Sunehag et al. 2018) or by a learned network (qmix, Rashid et al.
2018).

The other tasks of the job are the agents and the world. Each agent trains its own network from its replay buffer, and
is known by its slot, its number in the team. The world runs the environment. This is one attempt at a round, with
batches of B transitions. Indented messages repeat.

    mixer -> agents    PrepareRound       return to the state at the end of the last round
    agents -> mixer    AgentReady         the ids of the transitions in the replay buffer
    mixer -> agents    StartUpdates       the ids that all agents hold, if these fill a batch
      agents -> mixer    QValues          for each update: B values with vdn, 2 B with qmix, otherwise no message
      mixer -> agents    QGradients       B values
    agents -> mixer    UpdatesDone        with the setting `share`, their weights; the mean comes back as SharedNetwork
    mixer -> world     PlayEpisodes
      world -> agents    Observations     for each step of the parallel episodes
      agents -> world    Actions
    world -> all       EpisodesOver       the rewards; the mixer gets the return, and with qmix the states
    agents -> mixer    RoundCheckpointed  sent once the agent's checkpoint of the round is durable

The batches depend only on the ids and the seed, so all tasks draw the same ones. With the setting `meta`
(meta-learning), the rounds are grouped into trials, each of which learns one variant of the environment from common
start weights.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any, Literal
from zlib import crc32

from msgspec import field

from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    Joined,
    Left,
    Machine,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    Restored,
    RollBack,
    RoundRecord,
    RunOpWithArgument,
    SaveCheckpoint,
    Send,
    SetTimer,
    Started,
    TimerFired,
    Waiting,
)
from fog_common.wire.text import printable
from fog_learning.core.round_log import RoundLog
from fog_learning.methods.marl.messages import (
    AGENT,
    INITIAL_CURSOR,
    MIXER,
    NO_ATTEMPT,
    REPLAY,
    UPDATE_OUTPUTS,
    UPDATE_SESSION,
    WORLD,
    AgentReady,
    AgentRestarted,
    Attempt,
    EpisodesOver,
    PlayEpisodes,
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
    agent_slots,
)
from fog_learning.methods.marl.plan import TeamPlan

_Answer = AgentReady | QValues | UpdatesDone | RoundCheckpointed


class MixerTask(Machine, kw_only=True):
    """Leads the team through each round, and holds the mixing network of QMIX.

    Phases:
    - `saved`: the last round is checkpointed, and a timer starts the next attempt.
    - `mustering`: the mixer waits for AgentReady from every agent.
    - `updating`: with vdn and qmix, it answers the agents' Q-values with gradients, once for each update.
    - `practising`: it waits for UpdatesDone from every agent, and then averages their networks if they share one.
    - `playing`: it waits for the episodes and for every agent's checkpoint, and then closes and checkpoints the round.

    `updating` and `practising` are skipped while the replay buffers hold less than a batch.

    Invariants:
    - Every phase needs all agents, so the job waits for an absent one.
    - Messages and ops name their attempt, and those of another attempt are ignored.
    - A round closes only after every agent has checkpointed it.

    If a task restarts during a round, the mixer rolls back to its checkpoint and makes a new attempt, for which the
    agents roll back too. Each update and transition thus counts once, and the result is that of an undisturbed run
    unless a replay buffer was lost.

    Among the ops, `recall` loads the mixer's replay buffer of global states, and `remember` appends a round to it.
    `add_errors` (vdn) and `mix` (qmix) compute the gradients for the agents. `accumulate_all` and `mean` average the
    agents' networks, and `move_start` moves the start weights towards a trial's result.
    """

    plan: TeamPlan
    """The method's settings. `slots` is the number of agent tasks and `updates` that of a round's updates."""
    batch_size: int
    mixer_flops: int = 0
    """The FLOPs of one transition's forward pass through the mixing network of QMIX."""
    round_log: RoundLog = field(name="ledger")  # `name` is a field's key in checkpoints
    network_state: QNetworkState = field(default_factory=QNetworkState, name="learning")
    """The state of the mixing network of QMIX."""
    weights: Ref | None = None
    """The network that the agents share."""
    trial_start_weights: Ref | None = field(default=None, name="start")
    """With `meta`: the shared network with which a trial begins."""
    earlier_trial_totals: tuple[int, int] = field(default=(0, 0), name="earlier")
    """With `meta`, the numbers of transitions and of updates in the finished trials."""
    cursor: ReplayCursor = INITIAL_CURSOR
    """The end of the replay buffers: their last round, the id after their last transition, and that round's attempt."""
    completed_updates: int = field(default=0, name="done")
    """Updates of the closed rounds."""
    recovery_note: str = field(default="", name="remark")
    """Tells the user which tasks have lost their replay buffer or their newest network."""
    agents: dict[str, int] = field(default_factory=dict)
    """The slot of each agent's task."""
    absent_tasks: set[str] = field(default_factory=set, name="away")
    """Tasks that were live and are not now."""
    attempt: Attempt = NO_ATTEMPT
    """A number that identifies this process of the mixer, and a count of its attempts."""
    phase: Literal["saved", "mustering", "updating", "practising", "playing"] = "saved"
    is_op_running: bool = field(default=False, name="busy")
    answers: dict[int, _Answer] = field(default_factory=dict)
    """The agents' answers in this phase or update, by slot."""
    first_transition_id: int = field(default=0, name="first")
    """The id of the oldest transition that all replay buffers hold."""
    update_index: int = field(default=0, name="index")
    """The number of finished updates in the open round."""
    loss_sum: float = field(default=0.0, name="loss")
    """The sum of the losses of those updates."""
    episode_results: EpisodesOver | None = field(default=None, name="played")
    waiting_since: float = field(default=0.0, name="since")

    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:  # the job has finished or failed
            return []
        commands = self._handle_event(event, now)
        if commands:
            self.waiting_since = now
        return commands

    def waiting(self, now: float) -> Waiting | None:
        if self.absent_tasks:
            return Waiting(
                "the whole team, which acts and learns together",
                who=tuple(sorted(self.absent_tasks)),
                since=self.waiting_since,
            )
        if self.phase == "playing" and self.episode_results is None:
            return Waiting("the episodes", who=(WORLD,), since=self.waiting_since)
        if self.is_op_running or self.phase == "saved":
            return None
        subject_by_phase = {
            "mustering": "agents ready",
            "updating": f"answers in update {self.update_index + 1}",
            "practising": "agents done with their updates",
        }
        missing = tuple(task for task, slot in self.agents.items() if slot not in self.answers)
        return Waiting(
            subject_by_phase.get(self.phase, "checkpoints"),
            len(self.answers),
            self.plan.slots,
            missing,
            self.waiting_since,
        )

    def status_note(self) -> str:
        return self.recovery_note

    def progress(self) -> int:
        return self.round_log.displayed_round

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        _, earlier_trial_updates = self.earlier_trial_totals
        if self.plan.meta and not earlier_trial_updates:
            return self.round_log.fail(f"{reason}; no trial has finished yet")
        if not self.completed_updates:
            return self.round_log.fail(f"{reason}; there was no update yet")
        return self._finish()

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, TaskFailed(attempt, reason)) if attempt in (self.attempt, NO_ATTEMPT):
                return self.round_log.fail(f"{sender} in round {self.round_log.round}: {printable(reason, 1000)}")
            case Delivered(sender, AgentRestarted()) if self.phase == "mustering" and sender in self.agents:
                return [Send(sender, PrepareRound(self.attempt, self.cursor))]
            case Delivered("world", EpisodesOver(self.attempt) as episode_results) if (
                self.phase == "playing" and self.episode_results is None
            ):
                self.episode_results = episode_results
                if self.plan.mix == "qmix":
                    cursor_and_transitions = (self._cursor_after(episode_results), episode_results.report)
                    return [self._start_op("remember", {"replay": REPLAY}, argument=cursor_and_transitions)]
                return self._advance_if_ready(now)
            case Delivered(sender, answer) if sender in self.agents and self._is_expected_answer(answer):
                self.answers.setdefault(self.agents[sender], answer)
                return self._advance_if_ready(now)
            case OpCompleted((op, mixer_id, attempt_number)) if (mixer_id, attempt_number) == self.attempt:
                self.is_op_running = False
                return self._on_op_completed(str(op), event, now)
            case OpFailed((_, mixer_id, attempt_number), reason) if (mixer_id, attempt_number) == self.attempt:
                return self.round_log.fail(f"mixer in round {self.round_log.round}: {reason}")
            case Started(roster):
                self._set_roster(roster, 0)
                return [self._start_op("init")] if self.plan.share else self._checkpoint_round(now)
            case Restored(_, roster, reason):
                # After a rollback, `reason` is the attempt number that `_on_task_joined` passed. It is empty after a
                # crash.
                self._set_roster(roster, int(reason or 0))
                return self._begin_attempt()
            case TimerFired():
                return self._begin_attempt() if self.phase == "saved" else []
            case Joined(peer):
                return self._on_task_joined(peer)
            case Left(peer, False):  # it is gone, and no new instance is live yet
                self.absent_tasks.add(peer.task)
                self.waiting_since = now
        return []

    # -- an attempt --------------------------------------------------------------------

    def _set_roster(self, roster: tuple[Peer, ...], attempt_number: int) -> None:
        """Record the live tasks, which `roster` lists, and derive an id for this process.

        After a rollback, `attempt_number` is that of the last attempt before it.
        """
        self.agents |= agent_slots(roster)
        self.absent_tasks = {*self.agents, WORLD} - {peer.task for peer in roster}
        # A restart changes the worker's `incarnation` number, and a move changes the node. `since` is the version of
        # the job's placement in which the task began its run on this node.
        mixer_instance = next(
            (f"{peer.node}.{peer.incarnation}.{peer.since}" for peer in roster if peer.role == MIXER), ""
        )
        self.attempt = (crc32(mixer_instance.encode()), max(attempt_number, self.attempt[1]))

    def _on_task_joined(self, peer: Peer) -> list[Command]:
        self.absent_tasks.discard(peer.task)
        self.agents |= agent_slots((peer,))
        if self.phase == "saved" or (peer.role == WORLD and self.phase != "playing"):
            return []
        if self.phase != "mustering":
            last_closed_round = self.cursor[0]
            _, attempt_number = self.attempt
            return [RollBack(last_closed_round, str(attempt_number))]
        self.answers.pop(peer.slot, None)
        return [Send(peer.task, PrepareRound(self.attempt, self.cursor))]

    def _checkpoint_round(self, now: float) -> list[Command]:
        """Save a checkpoint, and finish the job or set a timer for the next round.

        The commands that follow a checkpoint are stored with it, and repeated after a crash. The timer keeps the next
        PrepareRound out of them, because a restarted mixer must not send one that names the old process's attempt.
        """
        self.phase = "saved"
        self.answers = {}
        self.episode_results = None
        last_closed_round = self.cursor[0]
        if self.round_log.is_last_round:
            return [SaveCheckpoint(last_closed_round), *self._finish()]
        return [SaveCheckpoint(last_closed_round), SetTimer(now)]

    def _finish(self) -> list[Command]:
        if not self.completed_updates:
            return self.round_log.fail(
                f"no round had {self.batch_size} transitions for a batch; raise method.episodes or train.rounds"
            )
        self.round_log.over = True
        result = {} if self.weights is None else {"weights": self.trial_start_weights or self.weights}
        return [Finish(result, self.round_log.latest_metrics)]

    def _begin_attempt(self) -> list[Command]:
        self.round_log.open()
        mixer_id, attempt_number = self.attempt
        self.attempt = (mixer_id, attempt_number + 1)
        self.phase = "mustering"
        self.first_transition_id = 0
        self.update_index = 0
        self.loss_sum = 0.0
        commands: list[Command] = [Broadcast(AGENT, PrepareRound(self.attempt, self.cursor))]
        if self.plan.mix == "qmix":
            commands.append(self._start_op("recall", {"replay": REPLAY}, into={"replay": REPLAY}, argument=self.cursor))
        return commands

    def _is_expected_answer(self, message: object) -> bool:
        match message:
            case QValues(self.attempt, self.update_index):
                return self.phase == "updating" and not self.is_op_running
            case AgentReady(self.attempt):
                return self.phase == "mustering"
            case UpdatesDone(self.attempt):
                return self.phase == "practising" and not self.is_op_running
            case RoundCheckpointed(self.attempt):
                return self.phase == "playing"
        return False

    def _advance_if_ready(self, now: float) -> list[Command]:
        """Leave the phase, or the update, once all have answered."""
        awaits_episodes = self.phase == "playing" and self.episode_results is None
        if self.is_op_running or len(self.answers) < self.plan.slots or awaits_episodes:
            return []
        answers: list[Any] = [self.answers[slot] for slot in range(self.plan.slots)]
        self.answers = {}
        match self.phase:
            case "updating":
                return [self._mixing_op(tuple(answer.values for answer in answers))]
            case "mustering":
                return self._start_updates(answers)
            case "practising":
                return self._on_updates_done(answers)
        if self.trial_start_weights and self.weights and self._is_end_of_trial():
            return [self._start_op("move_start", {"start": self.trial_start_weights, "weights": self.weights})]
        return self._close_round(now)

    def _on_op_completed(self, op: str, completed: OpCompleted, now: float) -> list[Command]:
        match op:
            case "add_errors" | "mix":
                return self._on_mixed(completed)
            case "recall":
                self.first_transition_id = int(completed.numbers["first"])
            case "init":
                self.weights = completed.refs["weights"]
                self.trial_start_weights = self.weights if self.plan.meta else None
                return self._checkpoint_round(now)
            case "move_start":
                self.weights = self.trial_start_weights = completed.refs["start"]
                return self._close_round(now)
            case "accumulate_all":
                return [self._start_op("mean", {"sum": completed.refs["sum"]})]
            case "mean":
                self.weights = completed.refs["weights"]
                return self._start_episodes()
        return self._advance_if_ready(now)

    def _start_op(
        self,
        op: str,
        refs: Mapping[str, Ref] = {},
        params: Mapping[str, int | str] = {},
        into: Mapping[str, Handle] = {},
        argument: object = None,
    ) -> Command:
        self.is_op_running = True
        return RunOpWithArgument(op, {**refs}, (op, *self.attempt), {**params}, {**into}, argument)

    # -- a round -----------------------------------------------------------------------

    def _start_updates(self, answers: list[AgentReady]) -> list[Command]:
        """Start the updates on the transitions that all replay buffers hold, or skip them if these are too few.

        Tasks that have lost their replay buffer or their newest network are noted for the user.
        """
        round_number, end_id = self.cursor[:2]
        tasks_without_replay = [MIXER] if round_number and self.first_transition_id == end_id else []
        tasks_without_replay += [
            task for task, slot in self.agents.items() if round_number and answers[slot].first_transition_id >= end_id
        ]
        outdated_agents = [
            f"{task} with its network of round {answers[slot].last_learned_round}"
            for task, slot in self.agents.items()
            if answers[slot].last_learned_round < round_number
        ]
        if tasks_without_replay or outdated_agents:
            setbacks = [f"{task} with an empty replay" for task in tasks_without_replay] + outdated_agents
            self.recovery_note = f"round {round_number + 1} began: {', '.join(setbacks)}"
        trial_first_id, _ = self.earlier_trial_totals
        agent_first_ids = [answer.first_transition_id for answer in answers]
        self.first_transition_id = min(end_id, max(self.first_transition_id, trial_first_id, *agent_first_ids))
        if end_id - self.first_transition_id < self.batch_size:
            return self._start_episodes()
        self.phase = "updating" if self.plan.updates_via_mixer else "practising"
        return [Broadcast(AGENT, StartUpdates(self.attempt, self.first_transition_id, self._updates_in_trial()))]

    def _mixing_op(self, values: tuple[bytes, ...]) -> Command:
        if self.plan.mix == "vdn":
            return self._start_op("add_errors", argument=values)
        # "done" counts the updates before this round, and "cost" is in FLOPs.
        params = {
            "index": self.update_index,
            "round": self.round_log.round,
            "first": self.first_transition_id,
            "done": self._updates_in_trial(),
            "cost": self.mixer_flops,
        }
        # "practice" is the state that the op passes on between the updates of one round.
        return self._start_op(
            "mix",
            {"practice": UPDATE_SESSION} if self.update_index else self.network_state.op_inputs(),
            params,
            UPDATE_OUTPUTS,
            values,
        )

    def _on_mixed(self, completed: OpCompleted) -> list[Command]:
        if not isfinite(completed.numbers["loss"]):
            return self.round_log.fail(
                f"the loss is not finite in round {self.round_log.round}; lower train.lr, or scale the rewards"
            )
        # The op's `result` has the gradients for each agent, and its `numbers` are its metrics.
        gradient_sends: list[Command] = [
            Send(task, QGradients(self.attempt, self.update_index, completed.result[slot]))
            for task, slot in self.agents.items()
        ]
        self.update_index += 1
        self.loss_sum += completed.numbers["loss"]
        if self.update_index == self.plan.updates:
            self.phase = "practising"
            if self.plan.mix == "qmix":
                self.network_state.mark_updated()
        return gradient_sends

    def _on_updates_done(self, answers: list[UpdatesDone]) -> list[Command]:
        if not self.plan.updates_via_mixer:
            self.update_index = self.plan.updates
            self.loss_sum = self.plan.updates * sum(answer.loss for answer in answers) / len(answers)
        if self.weights is None:
            return self._start_episodes()
        networks = {f"add{slot}": answer.weights for slot, answer in enumerate(answers) if answer.weights is not None}
        if len(networks) < len(answers):
            return self.round_log.fail(f"an agent has sent no network to share in round {self.round_log.round}")
        # Each network has the weight n = 1, and must have the shapes of `like`. No layer is left out (`without`).
        params = {"updates": len(answers), **{f"n{slot}": 1 for slot in range(len(answers))}}
        return [self._start_op("accumulate_all", {"like": self.weights, **networks}, {"without": "", **params})]

    def _start_episodes(self) -> list[Command]:
        self.phase = "playing"
        commands: list[Command] = []
        if self.weights is not None:
            commands.append(Broadcast(AGENT, SharedNetwork(self.attempt, self.weights)))
        commands.append(Send(WORLD, PlayEpisodes(self.attempt, self.round_log.round)))
        return commands

    def _cursor_after(self, episode_results: EpisodesOver) -> ReplayCursor:
        end_id = self.cursor[1]
        return (self.round_log.round, end_id + episode_results.transitions, *self.attempt)

    def _updates_in_trial(self) -> int:
        """Return the number of completed updates in the current trial, or without `meta` in the whole job."""
        _, earlier_trial_updates = self.earlier_trial_totals
        return self.completed_updates - earlier_trial_updates

    def _is_end_of_trial(self) -> bool:
        return self.plan.meta is not None and self.round_log.round % self.plan.meta.rounds == 0

    def _close_round(self, now: float) -> list[Command]:
        episode_results = self.episode_results
        round_number = self.round_log.round
        assert episode_results is not None
        metrics = {"return": episode_results.mean_return}
        # Some environments have users with requests, and report the fraction that was served.
        if episode_results.served_ratio is not None:
            metrics["served"] = episode_results.served_ratio
        if self.update_index:
            metrics["loss"] = self.loss_sum / self.update_index
        metrics["explore"] = self.plan.epsilon(round_number, self.round_log.rounds)
        earlier_transitions = self.cursor[1]
        metrics["replay"] = float(earlier_transitions - self.first_transition_id)
        self.cursor = self._cursor_after(episode_results)
        self.completed_updates += self.update_index
        total_transitions = self.cursor[1]
        metrics["updates_so_far"] = float(self.completed_updates)
        metrics["transitions_so_far"] = float(total_transitions)
        if self._is_end_of_trial():
            self.earlier_trial_totals = (total_transitions, self.completed_updates)
            self.network_state = QNetworkState()
        record = RoundRecord(round_number, now, self.update_index, episode_results.transitions, metrics)
        return [*self.round_log.close(record), *self._checkpoint_round(now)]
