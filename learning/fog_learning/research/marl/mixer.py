"""The mixer, which conducts the rounds and joins the agents' values. One attempt at a round, with n agents and batches of B transitions:

    mixer -> agents   Muster        stand at the end of the last round
    agents -> mixer   Mustered      the ids that the replay holds
    mixer -> agents   Draw          the ids that all hold, if they fill a batch; the batches are a function of these and the seed
      agents -> mixer   QValues       vdn: B values; qmix: 2 B            for each update; other mixes have no messages here
      mixer -> agents   QSlopes       B values
    agents -> mixer   Practised     with `share` their weights, and SharedNetwork comes back
    mixer -> world    Play
      world -> agents   Sight         observations                        for each step of all copies
      agents -> world   Moves         actions
    world -> all      EpisodesOver  rewards; for the mixer the return, and for qmix the states
    agents -> mixer   RoundKept     behind the agent's Save of the round

The mixer then closes the round and saves. If a task begins anew before that, the mixer goes back to its own Save and makes a new attempt, to which
the agents go back too. So an update or a transition counts once, and the result is that of an undisturbed run unless a replay was lost (ADR 49).
"""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any, Literal
from zlib import crc32

from msgspec import field

from fog_common.runtime.machine import (
    Cast,
    Command,
    Delivered,
    Event,
    Failed,
    Finish,
    Handle,
    Joined,
    Left,
    Machine,
    Peer,
    Ran,
    Ref,
    Rewind,
    Rewound,
    RoundRecord,
    RunOn,
    Save,
    Send,
    Started,
    Waiting,
    WakeAt,
    Woke,
)
from fog_common.wire.text import printable
from fog_learning.core.round_log import Ledger
from fog_learning.research.marl.messages import (
    AGENT,
    BEGINNING,
    LEARNED,
    MIXER,
    NO_ATTEMPT,
    PRACTICE,
    REPLAY,
    WORLD,
    Attempt,
    CannotGoOn,
    Draw,
    EpisodesOver,
    Muster,
    Mustered,
    Play,
    Practised,
    QLearning,
    QSlopes,
    QValues,
    ReplayCursor,
    RoundKept,
    SharedNetwork,
    Uncalled,
    slots_of,
)
from fog_learning.research.marl.plan import TeamPlan

_Answer = Mustered | QValues | Practised | RoundKept


class MixerTask(Machine, kw_only=True):
    plan: TeamPlan
    batch_size: int
    mixer_flops: int = 0
    """Of one row's way through the mixing network of qmix."""
    ledger: Ledger
    learning: QLearning = field(default_factory=QLearning)
    """Of the mixing network of qmix."""
    weights: Ref | None = None
    """The network that the agents share."""
    start: Ref | None = None
    """With `meta`: the shared network with which a trial begins."""
    earlier: tuple[int, int] = (0, 0)
    """With `meta`: (transitions, updates) of the finished trials."""
    cursor: ReplayCursor = BEGINNING
    done: int = 0
    """Updates of the closed rounds."""
    remark: str = ""
    agents: dict[str, int] = field(default_factory=dict)
    """Task -> slot."""
    away: set[str] = field(default_factory=set)
    """Tasks that were live and are not now."""
    attempt: Attempt = NO_ATTEMPT
    phase: Literal["saved", "mustering", "updating", "practising", "playing"] = "saved"
    busy: bool = False
    """An op runs."""
    answers: dict[int, _Answer] = field(default_factory=dict)
    """By slot, in this phase or update."""
    first: int = 0
    """The first id that all replays hold."""
    index: int = 0
    """Finished updates of the open round."""
    loss: float = 0.0
    """Sum over these."""
    played: EpisodesOver | None = None
    since: float = 0.0

    def step(self, event: Event, now: float) -> list[Command]:
        if self.ledger.over:
            return []
        commands = self._react(event, now)
        if commands:
            self.since = now
        return commands

    def waiting(self, now: float) -> Waiting | None:
        if self.away:
            return Waiting("the whole team, which acts and learns together", who=tuple(sorted(self.away)), since=self.since)
        if self.phase == "playing" and self.played is None:
            return Waiting("the episodes", who=(WORLD,), since=self.since)
        if self.busy or self.phase == "saved":
            return None
        what = {"mustering": "agents ready", "updating": f"answers in update {self.index + 1}", "practising": "agents done with their updates"}
        missing = tuple(task for task, slot in self.agents.items() if slot not in self.answers)
        return Waiting(what.get(self.phase, "checkpoints"), len(self.answers), self.plan.slots, missing, self.since)

    def note(self) -> str:
        return self.remark

    def progress(self) -> int:
        return self.ledger.shown

    def stop(self, why: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        if self.plan.meta and not self.earlier[1]:
            return self.ledger.fail(f"{why}; no trial has finished yet")
        return self._finish() if self.done else self.ledger.fail(f"{why}; there was no update yet")

    def _react(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, CannotGoOn(attempt, why)) if attempt in (self.attempt, NO_ATTEMPT):
                return self.ledger.fail(f"{sender} in round {self.ledger.round}: {printable(why, 1000)}")
            case Delivered(sender, Uncalled()) if self.phase == "mustering" and sender in self.agents:
                return [Send(sender, Muster(self.attempt, self.cursor))]
            case Delivered("world", EpisodesOver(self.attempt) as played) if self.phase == "playing" and self.played is None:
                self.played = played
                if self.plan.mix == "qmix":
                    return [self._run("remember", {"replay": REPLAY}, argument=(self._following(played), played.report))]
                return self._go_on(now)
            case Delivered(sender, answer) if sender in self.agents and self._is_due(answer):
                self.answers.setdefault(self.agents[sender], answer)
                return self._go_on(now)
            case Ran((op, life, era)) if (life, era) == self.attempt:
                self.busy = False
                return self._ran(str(op), event, now)
            case Failed((_, life, era), why) if (life, era) == self.attempt:
                return self.ledger.fail(f"mixer in round {self.ledger.round}: {why}")
            case Started(roster):
                self._meet(roster, 0)
                return [self._run("init")] if self.plan.share else self._save(now)
            case Rewound(_, roster, why):
                self._meet(roster, int(why or 0))
                return self._muster()
            case Woke():
                return self._muster() if self.phase == "saved" else []
            case Joined(peer):
                return self._joined(peer)
            case Left(peer, False):
                self.away.add(peer.task)
                self.since = now
        return []

    # -- an attempt --------------------------------------------------------------------

    def _meet(self, roster: tuple[Peer, ...], era: int) -> None:
        """era: of the last attempt before a Rewind."""
        self.agents |= slots_of(roster)
        self.away = {*self.agents, WORLD} - {peer.task for peer in roster}
        life = next((f"{peer.node}.{peer.incarnation}.{peer.since}" for peer in roster if peer.role == MIXER), "")
        self.attempt = (crc32(life.encode()), max(era, self.attempt[1]))

    def _joined(self, peer: Peer) -> list[Command]:
        self.away.discard(peer.task)
        self.agents |= slots_of((peer,))
        if self.phase == "saved" or (peer.role == WORLD and self.phase != "playing"):
            return []
        if self.phase != "mustering":
            return [Rewind(self.cursor[0], str(self.attempt[1]))]
        self.answers.pop(peer.slot, None)
        return [Send(peer.task, Muster(self.attempt, self.cursor))]

    def _save(self, now: float) -> list[Command]:
        """The next Muster does not stand behind the Save, or a new instance would repeat that of the old one."""
        self.phase, self.answers, self.played = "saved", {}, None
        return [Save(self.cursor[0]), *(self._finish() if self.ledger.last else [WakeAt(now)])]

    def _finish(self) -> list[Command]:
        if not self.done:
            return self.ledger.fail(f"no round had {self.batch_size} transitions for a batch; raise method.episodes or train.rounds")
        self.ledger.over = True
        return [Finish({} if self.weights is None else {"weights": self.start or self.weights}, self.ledger.numbers)]

    def _muster(self) -> list[Command]:
        self.ledger.open()
        self.attempt = (self.attempt[0], self.attempt[1] + 1)
        self.phase, self.first, self.index, self.loss = "mustering", 0, 0, 0.0
        recall = [self._run("recall", {"replay": REPLAY}, into={"replay": REPLAY}, argument=self.cursor)] if self.plan.mix == "qmix" else []
        return [Cast(AGENT, Muster(self.attempt, self.cursor)), *recall]

    def _is_due(self, message: object) -> bool:
        match message:
            case QValues(self.attempt, self.index):
                return self.phase == "updating" and not self.busy
            case Mustered(self.attempt):
                return self.phase == "mustering"
            case Practised(self.attempt):
                return self.phase == "practising" and not self.busy
            case RoundKept(self.attempt):
                return self.phase == "playing"
        return False

    def _go_on(self, now: float) -> list[Command]:
        """Leave the phase, or the update, once all have answered."""
        if self.busy or len(self.answers) < self.plan.slots or (self.phase == "playing" and self.played is None):
            return []
        answers: list[Any] = [self.answers[slot] for slot in range(self.plan.slots)]
        self.answers = {}
        match self.phase:
            case "updating":
                return [self._mix(tuple(answer.values for answer in answers))]
            case "mustering":
                return self._draw(answers)
            case "practising":
                return self._practised(answers)
        if self.start and self.weights and self._ends_trial():
            return [self._run("move_start", {"start": self.start, "weights": self.weights})]
        return self._close(now)

    def _ran(self, op: str, ran: Ran, now: float) -> list[Command]:
        match op:
            case "add_errors" | "mix":
                return self._mixed(ran)
            case "recall":
                self.first = int(ran.numbers["first"])
            case "init":
                self.weights = ran.refs["weights"]
                self.start = self.weights if self.plan.meta else None
                return self._save(now)
            case "move_start":
                self.weights = self.start = ran.refs["start"]
                return self._close(now)
            case "accumulate_all":
                return [self._run("mean", {"sum": ran.refs["sum"]})]
            case "mean":
                self.weights = ran.refs["weights"]
                return self._play()
        return self._go_on(now)

    def _run(
        self, op: str, refs: Mapping[str, Ref] = {}, numbers: Mapping[str, int | str] = {}, into: Mapping[str, Handle] = {}, argument: object = None
    ) -> Command:
        self.busy = True
        return RunOn(op, {**refs}, (op, *self.attempt), {**numbers}, {**into}, argument)

    # -- a round -----------------------------------------------------------------------

    def _draw(self, answers: list[Mustered]) -> list[Command]:
        number, end = self.cursor[:2]
        lost = [MIXER] if number and self.first == end else []
        lost += [task for task, slot in self.agents.items() if number and answers[slot].first >= end]
        behind = [f"{task} with its network of round {answers[slot].learned}" for task, slot in self.agents.items() if answers[slot].learned < number]
        if lost or behind:
            self.remark = f"round {number + 1} began: {', '.join([*(f'{task} with an empty replay' for task in lost), *behind])}"
        self.first = min(end, max(self.first, self.earlier[0], *(answer.first for answer in answers)))
        if end - self.first < self.batch_size:
            return self._play()
        self.phase = "updating" if self.plan.coupled else "practising"
        return [Cast(AGENT, Draw(self.attempt, self.first, self.done - self.earlier[1]))]

    def _mix(self, values: tuple[bytes, ...]) -> Command:
        if self.plan.mix == "vdn":
            return self._run("add_errors", argument=values)
        numbers = {
            "index": self.index,
            "round": self.ledger.round,
            "first": self.first,
            "done": self.done - self.earlier[1],
            "cost": self.mixer_flops,
        }
        return self._run("mix", {"practice": PRACTICE} if self.index else self.learning.inputs(), numbers, LEARNED, values)

    def _mixed(self, ran: Ran) -> list[Command]:
        if not isfinite(ran.numbers["loss"]):
            return self.ledger.fail(f"the loss is not finite in round {self.ledger.round}; lower train.lr, or scale the rewards")
        slopes: list[Command] = [Send(task, QSlopes(self.attempt, self.index, ran.result[slot])) for task, slot in self.agents.items()]
        self.index, self.loss = self.index + 1, self.loss + ran.numbers["loss"]
        if self.index == self.plan.updates:
            self.phase = "practising"
            if self.plan.mix == "qmix":
                self.learning.updated()
        return slopes

    def _practised(self, answers: list[Practised]) -> list[Command]:
        if not self.plan.coupled:
            self.index, self.loss = self.plan.updates, self.plan.updates * sum(answer.loss for answer in answers) / len(answers)
        if self.weights is None:
            return self._play()
        networks = {f"add{slot}": answer.weights for slot, answer in enumerate(answers) if answer.weights is not None}
        if len(networks) < len(answers):
            return self.ledger.fail(f"an agent has sent no network to share in round {self.ledger.round}")
        numbers = {"updates": len(answers), **{f"n{slot}": 1 for slot in range(len(answers))}}
        return [self._run("accumulate_all", {"like": self.weights, **networks}, {"without": "", **numbers})]

    def _play(self) -> list[Command]:
        self.phase = "playing"
        shared = [] if self.weights is None else [Cast(AGENT, SharedNetwork(self.attempt, self.weights))]
        return [*shared, Send(WORLD, Play(self.attempt, self.ledger.round))]

    def _following(self, played: EpisodesOver) -> ReplayCursor:
        return (self.ledger.round, self.cursor[1] + played.transitions, *self.attempt)

    def _ends_trial(self) -> bool:
        return self.plan.meta is not None and self.ledger.round % self.plan.meta.rounds == 0

    def _close(self, now: float) -> list[Command]:
        played, number = self.played, self.ledger.round
        assert played is not None
        numbers = {"return": played.gain} | ({} if played.served is None else {"served": played.served})
        numbers |= {"loss": self.loss / self.index} if self.index else {}
        numbers |= {"explore": self.plan.chance(number, self.ledger.rounds), "replay": float(self.cursor[1] - self.first)}
        self.cursor, self.done = self._following(played), self.done + self.index
        numbers |= {"updates_so_far": float(self.done), "transitions_so_far": float(self.cursor[1])}
        if self._ends_trial():
            self.earlier, self.learning = (self.cursor[1], self.done), QLearning()
        return [*self.ledger.close(RoundRecord(number, now, self.index, played.transitions, numbers)), *self._save(now)]
