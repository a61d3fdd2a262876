"""An agent: it acts, keeps its own replay, and trains its own network (protocol: fog_learning.research.marl.mixer)."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Failed,
    Handle,
    Machine,
    Ran,
    Ref,
    Rewind,
    Rewound,
    Run,
    RunOn,
    Save,
    Send,
    Started,
    Waiting,
)
from fog_learning.research.marl.messages import (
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
    Moves,
    Muster,
    Mustered,
    Practised,
    QLearning,
    QSlopes,
    QValues,
    ReplayCursor,
    RoundKept,
    SharedNetwork,
    Sight,
    Uncalled,
    outdoes,
)

LIVED: Final = Handle("~lived")
_WAITS: Final = {"idle": "the mixer's call", "mustered": "the round to begin", "updating": "the mixer's gradients", "acting": "the world"}


class AgentTask(Machine, kw_only=True):
    slot: int
    updates: int
    """Of a round."""
    copies: int
    """Episodes that are played side by side."""
    coupled: bool
    share: bool
    trial_rounds: int = 0
    """0 without `meta`."""
    start_name: str = ""
    """Of its first weights; '': those of the job."""
    start: Ref | None = None
    """With `meta`: the weights with which a trial begins."""
    learning: QLearning = field(default_factory=QLearning)
    learned: int = 0
    """The round of the last Save."""
    cursor: ReplayCursor = BEGINNING
    attempt: Attempt = NO_ATTEMPT
    phase: Literal["idle", "mustered", "updating", "acting"] = "idle"
    busy: bool = False
    """An op runs."""
    changed: bool = False
    """The network or the replay is not that of the last Save."""
    first: int = 0
    """The first id in the replay."""
    index: int = 0
    """Of the next update or step."""
    shared: bool = False
    """The round's mean network has come."""
    early: Sight | None = None
    """Waits for the mean network."""
    since: float = 0.0

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered("mixer", Muster() as muster):
                commands = self._muster(muster)
            case Delivered(sender, message) if getattr(message, "attempt", None) == self.attempt and not self.busy:
                commands = self._from_mixer(message) if sender == MIXER else self._from_world(message)
            case Ran(("first",), refs):
                self.learning.weights = refs["weights"]
                self.start = refs["weights"] if self.trial_rounds else None
                commands = [Send(MIXER, Uncalled())]
            case Ran((op, life, era)) if (life, era) == self.attempt:
                self.busy = False
                commands = self._ran(str(op), event)
            case Failed(("first",), why):
                commands = [Send(MIXER, CannotGoOn(NO_ATTEMPT, why))]
            case Failed((_, life, era), why) if (life, era) == self.attempt:
                commands = [Send(MIXER, CannotGoOn(self.attempt, why))]
            case Started():
                commands = [Run("own_start", {}, ("first",), {"name": self.start_name}) if self.start_name else Run("init", {}, ("first",))]
            case Rewound():
                commands = [Send(MIXER, Uncalled())]
            case _:
                commands = []
        if commands:
            self.since = now
        return commands

    def waiting(self, now: float) -> Waiting | None:
        return None if self.busy else Waiting(_WAITS[self.phase], since=self.since)

    def progress(self) -> int:
        return self.cursor[0] + (self.phase != "idle")

    def own_model(self, shared: Ref | None) -> Ref | None:
        return self.start or self.learning.weights

    def _muster(self, muster: Muster) -> list[Command]:
        if self.learning.weights is None:
            return []  # Uncalled follows
        if not outdoes(muster.attempt, self.attempt):
            waits = muster.attempt == self.attempt and self.phase == "mustered" and not self.busy
            return [self._mustered()] if waits else []
        if self.changed or self.learned > muster.cursor[0]:
            return [Rewind(muster.cursor[0])]
        self.attempt, self.cursor, self.phase = muster.attempt, muster.cursor, "mustered"
        self.index, self.shared, self.early = 0, False, None
        return self._run("recall", {"replay": REPLAY}, {}, {"replay": REPLAY}, self.cursor)

    def _from_mixer(self, message: object) -> list[Command]:
        match message:
            case Draw(_, first, done) if self.phase == "mustered":
                self.phase, self.changed = "updating", True
                numbers = {"round": self.cursor[0] + 1, "first": first, "done": done, "slot": self.slot, "steps": self.updates}
                return self._run("estimate" if self.coupled else "learn_alone", self.learning.inputs(), numbers, LEARNED)
            case QSlopes(_, self.index, slopes) if self.phase == "updating" and self.coupled:
                self.index += 1
                return self._run("learn", {"practice": PRACTICE}, {}, LEARNED if self.index == self.updates else {}, slopes)
            case SharedNetwork(_, weights) if self.phase in ("mustered", "acting") and not self.shared:
                self.learning.weights, self.shared, self.changed, self.phase = weights, True, True, "acting"
                early, self.early = self.early, None
                return self._from_world(early)
        return []

    def _from_world(self, message: object) -> list[Command]:
        if self.phase not in ("mustered", "acting") or (weights := self.learning.weights) is None:
            return []
        match message:
            case Sight(_, 0) if self.share and not self.shared:
                self.early = message
            case Sight(_, self.index, observations):
                self.phase = "acting"
                numbers = {"round": self.cursor[0] + 1, "step": self.index, "slot": self.slot, "copies": self.copies}
                return self._run("act", {"weights": weights, "lived": LIVED}, numbers, {"lived": LIVED}, observations)
            case EpisodesOver(_, transitions, report) if self.index:
                self.cursor, self.changed = (self.cursor[0] + 1, self.cursor[1] + transitions, *self.attempt), True
                return self._run("remember", {"replay": REPLAY, "lived": LIVED}, {}, {}, (self.cursor, report))
        return []

    def _ran(self, op: str, ran: Ran) -> list[Command]:
        match op:
            case "recall":
                self.first = int(ran.numbers["first"])
                return [self._mustered()]
            case "estimate" | "learn" if self.index < self.updates:
                return [Send(MIXER, QValues(self.attempt, self.index, ran.result))]
            case "learn" | "learn_alone":
                self.learning.updated()
                self.phase, self.index = "acting", 0
                return [Send(MIXER, Practised(self.attempt, ran.numbers.get("loss", 0.0), self.learning.weights if self.share else None))]
            case "act":
                self.index += 1
                return [Send(WORLD, Moves(self.attempt, self.index - 1, ran.result))]
            case "remember" if self.start and self.learning.weights and self.cursor[0] % self.trial_rounds == 0:
                return self._run("move_start", {"start": self.start, "weights": self.learning.weights}, {}, {})
            case "move_start":
                self.start, self.learning = ran.refs["start"], QLearning(ran.refs["start"])
        self.phase, self.changed, self.learned = "idle", False, self.cursor[0]
        return [Save(self.learned), Send(MIXER, RoundKept(self.attempt))]

    def _mustered(self) -> Send:
        return Send(MIXER, Mustered(self.attempt, self.first, self.learned))

    def _run(self, op: str, refs: dict[str, Ref], numbers: dict[str, int], into: dict[str, Handle], argument: object = b"") -> list[Command]:
        self.busy = True
        return [RunOn(op, refs, (op, *self.attempt), {**numbers}, into, argument)]
