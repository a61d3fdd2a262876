"""One model over several sources that see the same examples: the junction, which joins their features and conducts all tasks.

The first blocks stand once per source, on its node (`source`). The junction joins their features and computes the first segment behind them;
later segments may stand on nodes of their own (`segment`). Each task holds its parameters and the optimiser state that goes with them. A step,
with p sources and B examples, which are the same for all sources:

    source   -> junction   Forward    features of the B rows in the source's view     up    p B Z
    junction -> segment    Forward    features, with the labels                       up    B Z'   (once per further segment)
    segment  -> below      Backward   dl/dz of what came, after its own step          down  B Z'
    junction -> source     Backward   dl/dz of the source's features                  down  p B Z

Within a round the junction sends Backward first, and computes the gradient of its own weights and their step while the sources work.
All do one optimiser step: together one step of the whole network, for SGD, momentum and Adam. Every `share_every` steps the sources' branches
are averaged (Parameters up, MeanBranch down): the mean of parameters, equation (1) of the FPL paper, with optimiser states left as they are.
After evaluated rounds and the last step the junction collects all parameters.

Tasks go on together from one label. All save after every `save_every` steps, and a message behind a checkpoint leaves only once that is durable:
when a step is complete, all have the checkpoint before it (`safe`). If a task has lost steps, or a source is not heard for `wait_s`, the junction goes
back to the newest safe label and calls the others there:

    junction -> all        Return     stand at this label
    all      -> junction   AtLabel       the label at which the task stands, or an older one, to which the junction then goes
    junction -> sources    Begin      go on with this step

A source that did not answer is absent from there on: its features count as 0, its branch stays as it was at the label, and its slot is missing
in the rounds' records. If it returns, it takes part again after the next checkpoint. A round leaves for the history once its label is safe, so the
history is that of the steps which made the model.

Columns of the junction layer that belong to a source whose branch begins anew are set to 0, so that its return changes no output. Those of a source
that was away for `forget_after` steps are removed, which changes none either; if it returns, its branch begins anew.
"""

from __future__ import annotations

from typing import Literal

from msgspec import field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Close,
    Command,
    Delivered,
    Event,
    Failed,
    Handle,
    Joined,
    Measure,
    Numbers,
    Peer,
    Ran,
    Ref,
    Rewind,
    Rewound,
    RoundRecord,
    Run,
    Save,
    Send,
    Started,
    Tag,
    Waiting,
    Woke,
)
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation_sums import rated_numbers
from fog_learning.core.round_log import Ledger
from fog_learning.core.source_contributions import worth
from fog_learning.protocols.rounds.step_sums import Sums
from fog_learning.protocols.rounds.timers import Alarm
from fog_learning.research.vertical.members import GRAPH, OPT, WEIGHTS
from fog_learning.research.vertical.messages import AtLabel, Backward, Begin, Forward, MeanBranch, Parameters, Return, StepTrouble
from fog_learning.research.vertical.step_schedule import Pace

GRADS = Handle("grads")


class JunctionTask(Alarm, kw_only=True):
    pace: Pace
    segments: tuple[str, ...]
    """Tasks of the segments behind this one, from below."""
    wait_s: float
    """Seconds for which a step waits for a source."""
    phase: Literal["starting", "calling", "features", "above", "computing", "parameters", "ending"] = "starting"
    life: str = ""
    era: int = 0
    done: int = 0
    """Finished steps."""
    safe: int = 0
    """Newest label that all tasks have."""
    sources: dict[int, str] = field(default_factory=dict)
    """Slot -> task, for all sources so far."""
    learned: dict[int, int] = field(default_factory=dict)
    """Slot -> the last step of which its branch has learned."""
    absent: tuple[int, ...] = ()
    """Slots of sources that take no part."""
    back: dict[int, int] = field(default_factory=dict)
    """Slot of an absent source that waits for the next checkpoint -> the last step of which its branch has learned."""
    here: dict[str, AtLabel] = field(default_factory=dict)
    """By task, while the junction calls."""
    told: dict[int, Ref] = field(default_factory=dict)
    """Slot -> ids and labels of its examples, until `rows` is known."""
    rows: Ref | None = None
    """Ids and labels of the job's examples."""
    labels: bool = False
    """The labels are those of this node's data."""
    since: float = 0.0

    ledger: Ledger
    resizes: bool
    """The junction layer can take more or fewer sources."""
    forget_after: int
    """Steps after which an absent source loses its columns of the junction layer; 0: never."""
    ids: Ref | None = None
    held: Ref | None = None
    """Ids and labels of the examples by which the model is evaluated, if the sources have them; None: this node's test part."""
    held_ids: Ref | None = None
    same: tuple[int, ...] = ()
    """Slots whose examples are those of the job."""
    weights: Ref | None = None
    opt: Ref | None = None
    graph: Handle | None = None
    features: dict[int, Forward] = field(default_factory=dict)
    """By slot, of the running step."""
    batch: int = 0
    """Examples of the step that is with the segments."""
    averaged: int = 0
    """The last step after which the sources have the mean of their branches."""
    parameters: dict[str, Parameters] = field(default_factory=dict)
    """The newest that came, by their names in the ops: branch{slot}, segment{number}."""
    closing: list[RoundRecord] = field(default_factory=list)
    """Rounds whose label is not safe yet."""
    sums: Sums = field(default_factory=Sums)
    loss: float = 0.0

    def times(self) -> tuple[float | None, ...]:
        return (self.since + self.wait_s if self.phase in ("calling", "features", "parameters") else None,)

    def react(self, event: Event, now: float) -> list[Command]:
        if self.ledger.over:
            return []
        match event:
            case Started(roster):
                self._meet(roster)
                return [Run("segment_init", {}, ("init",), {"segment": 0})]
            case Ran(("init",), refs):
                self.weights = refs["weights"]
                return [Save(0), *self._call(now)]
            case Rewound(label, roster, why):
                self._meet(roster)
                return self._again(label, why, now)
            case Joined(peer) if peer.role == "source" or peer.task in self.segments:
                return self._joined(peer, now)
            case Delivered(sender, AtLabel() as here) if self._is_from(sender, here.place):
                return self._stands(sender, here, now)
            case Delivered(sender, StepTrouble() as stuck) if self._is_from(sender, stuck.place) and self._is_now(stuck, self.done + 1):
                return self.ledger.fail(f"{sender} cannot do step {stuck.number}: {stuck.why}")
            case Delivered(sender, Forward() as forward) if self.sources.get(forward.place) == sender:
                if self.phase not in ("starting", "calling") and forward.place not in self.absent and self._is_now(forward, self.done + 1):
                    self.features[forward.place] = forward
                    return self._join_if_ready(now)
            case Delivered(sender, Backward() as back) if self.phase == "above" and sender == self.segments[0] and self._is_now(back, self.done + 1):
                assert self.graph is not None
                graph, self.graph, self.loss = self.graph, None, back.loss
                return [self._compute("segment_step", "stepped", {"graph": graph, "gradient": back.gradient}, now)]
            case Delivered(sender, Parameters() as told) if self._is_from(sender, told.place):
                if self._is_now(told, self.done) or self._is_now(told, self.done + 1):
                    self.parameters[f"{'segment' if sender in self.segments else 'branch'}{told.place}"] = told
                    return self._collected_if_ready(now)
            case Woke():
                return self._silence(now)
            case Ran(("aligned",), refs, numbers):
                self.rows, self.ids, self.told = refs["rows"], refs["ids"], {}
                self.held, self.held_ids = refs.get("held"), refs.get("held_ids")
                self.same = tuple(slot for slot in self.sources if numbers.get(f"same{slot}"))
                return self._begin(now)
            case Ran(("joined", *at), refs, numbers) if at == [*self._at()]:
                self.graph, self.batch, self.phase, self.since = GRAPH, int(numbers["examples"]), "above", now
                return [Send(self.segments[0], Forward(*self._at(), 0, refs["features"]), once=True)]
            case Ran(("stepped", *at), refs, numbers) if at == [*self._at()]:
                return self._stepped(refs, numbers, now)
            case Ran(("mean", *at), refs) if at == [*self._at()]:
                return self._averaged(refs["local"], now)
            case Ran(("resized", *at), refs) if at == [*self._at()]:
                self.weights, self.opt = refs["weights"], refs["opt"]
                self.learned = {slot: step for slot, step in self.learned.items() if slot not in self._forgotten()} | self.back
                return self._save(now)
            case Ran(("rated", number), _, numbers):
                whole = Handle(f"whole{number}") if self.ledger.keeps else None
                return self._closed(self.ledger.rate(int(number), {**rated_numbers(numbers), **worth(numbers)}, whole))
            case Ran(("whole",), refs):
                closing, self.closing = [Close(record) for record in self.closing], []
                return [*closing, *self.ledger.finish(refs["weights"])]
            case Failed(("updated", number), why):
                return self.ledger.fail(f"the update failed in step {number}: {why}")
            case Failed((what, *at), why) if what in ("init", "aligned", "rated", "whole") or at == [*self._at()]:
                return self.ledger.fail(f"{what} failed in step {self.done + 1}: {why}" if what != "aligned" else why)
        return []

    def waiting(self, now: float) -> Waiting | None:
        active = self._active()
        match self.phase:
            case "calling":
                tasks = (*(self.sources[slot] for slot in active), *self.segments)
                what = f"tasks ready to continue with step {self.done + 1}"
                return self._for(what, tuple(task for task in tasks if task not in self.here), len(tasks))
            case "features":
                silent = tuple(self.sources[slot] for slot in active if slot not in self.features)
                return self._for(f"features of step {self.done + 1}", silent, len(active))
            case "above":
                return Waiting(f"the gradient of step {self.done + 1}", since=self.since, who=self.segments[:1])
            case "parameters":
                named = {f"branch{slot}": task for slot, task in self.sources.items()}
                named |= {f"segment{number}": task for number, task in enumerate(self.segments, 1)}
                return self._for(f"parameters after step {self.done}", tuple(named[name] for name in self._missing()))
        return None

    def _for(self, what: str, lacking: tuple[str, ...], need: int = 0) -> Waiting:
        """A wait for tasks. If only sources lack, and another one is there, it ends after wait_s. need: 0 tells no numbers."""
        others = len(self._active()) > len(lacking) or self.back
        until = self.since + self.wait_s if lacking and others and not set(lacking) & set(self.segments) else None
        then = f"continues without {'it' if len(lacking) == 1 else 'them'}"
        return Waiting(what, max(0, need - len(lacking)), need, lacking, self.since, until, then)

    def note(self) -> str:
        return "; ".join(self._away(slot) for slot in self.absent)

    def _away(self, slot: int) -> str:
        task = self.sources[slot]
        if slot in self.back:
            return f"{task} is back and takes part again after the next checkpoint"
        last = self.learned.get(slot, 0)
        return f"{task} takes no part {f'from step {last + 1} on' if last else 'yet'}; its features count as 0 until it is back"

    def progress(self) -> int:
        return min(1 + self.done // self.pace.round_steps, self.pace.rounds)

    def stop(self, why: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """Join the parameters of this segment with those that came last from the others, if they came, and close the last round of this state."""
        segments = sum(name.startswith("segment") for name in self.parameters)
        if self.weights is None or segments < len(self.segments) or len(self.parameters) == segments:
            return self.ledger.fail(f"{why}; there was no model yet")
        return [*self._pending_evaluation(), self._whole(("whole",), {})]

    # -- the roll call: all tasks go on together from one checkpoint ----------------------

    def _meet(self, roster: tuple[Peer, ...]) -> None:
        self.sources |= {peer.slot: peer.task for peer in roster if peer.role == "source"}
        me = next((peer for peer in roster if peer.role == "junction"), None)
        self.life = "" if me is None else f"{me.node}.{me.incarnation}.{me.since}"

    def _active(self) -> list[int]:
        return sorted(slot for slot in self.sources if slot not in self.absent)

    def _is_from(self, sender: str, place: int) -> bool:
        return self.sources.get(place) == sender or (0 < place <= len(self.segments) and self.segments[place - 1] == sender)

    def _call(self, now: float) -> list[Command]:
        """Call all tasks to the label of this one."""
        self.phase, self.since, self.era = "calling", now, self.era + 1
        self.here = {}
        return [*(self._return(task, slot) for slot, task in sorted(self.sources.items())), *(self._return(task) for task in self.segments)]

    def _return(self, task: str, slot: int = -1) -> Send:
        """The label is one at which the task had learned the same as now."""
        return Send(task, Return(self.life, self.era, self.pace.label(self.learned.get(slot, 0) if slot in self.absent else self.done)))

    def _joined(self, peer: Peer, now: float) -> list[Command]:
        """A task is live again, or for the first time."""
        if peer.role == "source":
            if self.phase not in ("starting", "calling") and peer.slot not in self.sources:
                self.absent = tuple(sorted((*self.absent, peer.slot)))
            self.sources[peer.slot] = peer.task
            self.back.pop(peer.slot, None)
        if self.phase in ("starting", "ending"):
            return []
        if self.phase == "calling" or peer.slot in self.absent:
            return [self._return(peer.task, peer.slot)]
        return self._go_back()

    def _go_back(self, lost: tuple[int, ...] = ()) -> list[Command]:
        """Continue from the newest label that all have. lost: slots that are absent from there on."""
        return [Rewind(self.safe, " ".join(map(str, (self.era, *lost))))]

    def _stands(self, sender: str, here: AtLabel, now: float) -> list[Command]:
        if (here.life, here.era) != (self.life, self.era):
            return [] if self.phase == "starting" else [self._return(sender, -1 if sender in self.segments else here.place)]
        if sender not in self.segments and here.place in self.absent:
            self.back[here.place] = here.learned
            return [] if self._active() or self.phase != "calling" else self._begin_if_all(now)
        if self.phase != "calling":
            return []
        self.here[sender] = here
        if here.rows is not None and self.rows is None:
            self.told[here.place] = here.rows
        return self._begin_if_all(now)

    def _begin_if_all(self, now: float) -> list[Command]:
        active = self._active()
        if not (active or self.back) or any(task not in self.here for task in (*(self.sources[slot] for slot in active), *self.segments)):
            return []
        behind = [
            here for task, here in self.here.items() if here.learned < (self.done if task in self.segments else self.learned.get(here.place, 0))
        ]
        reach = self.pace.label(self.done - 2 * self.pace.save_every)
        if near := [here.label for here in behind if reach <= here.label < self.pace.label(self.done)]:
            self.safe = min(near)
            return self._go_back()
        # the others have lost all checkpoints: sources begin anew, with no say at first; a segment begins anew at this step
        anew = {
            here.place: here.learned for here in behind if self.sources.get(here.place) in self.here and self.here[self.sources[here.place]] is here
        }
        self.absent, self.back = tuple(sorted({*self.absent, *anew})), self.back | anew
        if self.rows is None:
            self.phase = "computing"
            return [
                Run(
                    "align",
                    {f"rows{slot}": self.told[slot] for slot in active},
                    ("aligned",),
                    {"own": int(self.labels), "holdout": self.pace.holdout},
                )
            ]
        return self._begin(now)

    def _silence(self, now: float) -> list[Command]:
        """Go on without sources that were not heard for wait_s, if others were."""
        if self.phase not in ("calling", "features", "parameters") or now < self.since + self.wait_s:
            return []
        self.since = now
        heard = {slot for slot in self._active() if self.sources[slot] in self.here} if self.phase == "calling" else self._heard()
        silent = tuple(slot for slot in self._active() if slot not in heard)
        if not silent or not (heard or self.back):
            return []
        if self.phase != "calling" or self.pace.label(self.done) > self.safe:  # a silent source may lack the checkpoint of this label
            return self._go_back(silent)
        self.absent = tuple(sorted({*self.absent, *silent}))
        return self._begin_if_all(now)

    def _is_now(self, message: Forward | Backward | Parameters | StepTrouble, number: int) -> bool:
        return (message.life, message.era, message.number) == (self.life, self.era, number)

    def _again(self, label: int, why: str, now: float) -> list[Command]:
        """Go on from a checkpoint. why: of the Rewind of this task: its era, and slots that were not heard."""
        era, _, lost = why.partition(" ")
        self.era = max(self.era, int(era or 0))
        if why:
            self.safe = label  # as it was known before the Rewind
        self.absent = tuple(sorted({*self.absent, *map(int, lost.split())}))
        self.graph, self.back, self.features = None, {}, {}
        return [*self._pending_evaluation(), *(self._end() if self.done == self.pace.steps else self._call(now))]

    def _heard(self) -> set[int]:
        missing = self._missing()
        return set(self.features) if self.phase == "features" else {slot for slot in self._active() if f"branch{slot}" not in missing}

    def _begin(self, now: float) -> list[Command]:
        self.safe = self.pace.label(self.done)
        return self._save(now)

    # -- a step ------------------------------------------------------------------------

    def _at(self) -> tuple[str, int, int]:
        return self.life, self.era, self.done + 1

    def _compute(self, op: str, tag: str, refs: dict[str, Ref], now: float, more: dict[str, int] = {}) -> Run:  # noqa: B006 - never changed
        """Run an op on the parameters of this segment, which it may change in place."""
        assert self.weights is not None
        self.phase, self.since = "computing", now
        refs, into = {**refs, "weights": self.weights}, {"weights": WEIGHTS, "opt": OPT}
        if op == "segment_forward":
            into = {"graph": GRAPH}
        elif tag == "stepped" and not self.pace.ends_round(self.done + 1):  # a checkpoint needs the updated weights at once
            into, more = {"grads": GRADS}, {"defer": 1}
        elif self.opt is not None:
            refs["opt"] = self.opt
        return Run(op, refs, (tag, *self._at()), {"segment": 0, "step": self.done + 1, **more}, into)

    def _join_if_ready(self, now: float) -> list[Command]:
        if self.phase != "features" or len(self.features) < len(self._active()) or self.rows is None:
            return []
        refs = {"rows": self.rows, **{f"features{slot}": forward.features for slot, forward in sorted(self.features.items())}}
        return [self._compute("segment_forward", "joined", refs, now) if self.segments else self._compute("segment_loss", "stepped", refs, now)]

    def _stepped(self, refs: dict[str, Ref], numbers: Numbers, now: float) -> list[Command]:
        """Give each source its gradient, and count the step."""
        update = [self._update()] if "grads" in refs else []
        self.weights, self.opt, self.loss = WEIGHTS, OPT, numbers.get("loss", self.loss)
        features, self.features = self.features, {}  # those of the next step may come before this one has all its parameters
        sent: list[Command] = [
            Send(self.sources[slot], Backward(*self._at(), refs[f"gradient{slot}"], self.loss), once=True) for slot in sorted(features)
        ]
        sent += update
        self.sums.add(self.loss, int(numbers.get("examples", self.batch)), len(features))
        if self.pace.saves(self.done):
            self.safe = self.pace.label(self.done)  # all sent something behind the checkpoint of that step
        self.done += 1
        self.learned |= dict.fromkeys(features, self.done)
        self.phase, self.since = "parameters", now
        return [*sent, Measure("loss", self.loss), *self._closed([]), *self._end_round(Slots.of(*features), now), *self._collected_if_ready(now)]

    def _update(self) -> Run:
        """The rest of a deferred step; later ops run behind it."""
        assert self.weights is not None
        refs = {"weights": self.weights, "grads": GRADS, **({"opt": self.opt} if self.opt is not None else {})}
        return Run("segment_update", refs, ("updated", self.done + 1), {"segment": 0}, {"weights": WEIGHTS, "opt": OPT})

    def _end_round(self, slots: Slots, now: float) -> list[Command]:
        if not self.pace.ends_round(self.done):
            return []
        self.ledger.round = self.done // self.pace.round_steps
        record, self.sums = self.sums.record(self.ledger.round, now, slots.bits()), Sums()
        return self._closed(self.ledger.close(record, rate=self.pace.evaluates(self.done)))

    def _closed(self, commands: list[Command]) -> list[Command]:
        """Hold rounds back until their label is safe."""
        self.closing += [command.record for command in commands if isinstance(command, Close)]
        due = [record for record in self.closing if record.round <= self.safe]
        self.closing = [record for record in self.closing if record.round > self.safe]
        return [*(Close(record) for record in due), *(command for command in commands if not isinstance(command, Close))]

    # -- parameters of the others ----------------------------------------------------------

    def _missing(self) -> list[str]:
        """Names of parameters that are to come after this step."""
        names = [f"branch{slot}" for slot in self._active()] if self.pace.collects(self.done) or self.pace.shares(self.done) else []
        names += [f"segment{number}" for number in range(1, len(self.segments) + 1)] if self.pace.collects(self.done) else []
        told = {name: message for name, message in self.parameters.items() if self._is_now(message, self.done)}
        if (
            self.held is not None and self.pace.evaluates(self.done) and not self._averages()
        ):  # the sources evaluate the branches that they go on with
            told = {name: message for name, message in told.items() if message.held is not None or name.startswith("segment")}
        return [name for name in names if name not in told]

    def _averages(self) -> bool:
        """The mean of the branches after this step is still to come."""
        return self.pace.shares(self.done) and self.averaged < self.done

    def _collected_if_ready(self, now: float) -> list[Command]:
        if self.phase != "parameters" or self._missing():
            return []
        if not self._averages():
            return self._go_on(now)
        self.phase, active = "computing", self._active()
        refs = {f"local{slot}": self.parameters[f"branch{slot}"].weights for slot in active}
        return [Run("split_mean", refs, ("mean", *self._at()), {f"examples{slot}": 1 for slot in active})]

    def _averaged(self, mean: Ref, now: float) -> list[Command]:
        active = self._active()
        for slot in active:
            self.parameters[f"branch{slot}"] = Parameters(self.life, self.era, self.done, slot, mean)
        self.averaged, self.phase, self.since = self.done, "parameters", now
        sent = [Send(self.sources[slot], MeanBranch(self.life, self.era, self.done, mean)) for slot in active]
        return [*sent, *self._collected_if_ready(now)]

    def _whole(self, tag: Tag, into: dict[str, Handle]) -> Run:
        assert self.weights is not None
        parts = {name: told.weights for name, told in sorted(self.parameters.items())}
        return Run("joint_whole", {"segment0": self.weights, **parts}, tag, {}, into)

    def _pending_evaluation(self) -> list[Command]:
        """Evaluate the round that had no evaluation yet at the checkpoint of this state; it has none if the sources would have to evaluate it again."""
        number = self.ledger.round
        if not self.ledger.waits_for(number):
            return []
        rates = self.held is None or any(told.held is not None for told in self.parameters.values())
        return self._evaluation(number) if rates else self._closed(self.ledger.rate(number))

    def _evaluation(self, number: int) -> list[Command]:
        """Evaluate the model as it is now, with the sources that took part in this round, whoever has gone or come since."""
        record = self.ledger.record(number)
        assert self.weights is not None and record is not None
        away = {f"branch{slot}" for slot in self.sources if not Slots.in_bits(slot, record.slots)}
        parts = {name: told.weights for name, told in sorted(self.parameters.items()) if name not in away}
        kept = [self._whole(("kept", number), {"weights": Handle(f"whole{number}")})] if self.ledger.keeps else []
        if self.held is not None:
            parts |= {name.replace("branch", "held"): told.held for name, told in self.parameters.items() if name in parts and told.held is not None}
            parts["rows"] = self.held
        return [
            *kept,
            Run("joint_rate", {"segment0": self.weights, **parts}, ("rated", number), {"worth": int(self.pace.measures_contributions(number))}),
        ]

    # -- the next step ---------------------------------------------------------------------

    def _go_on(self, now: float) -> list[Command]:
        rated = self._evaluation(self.ledger.round) if self.pace.evaluates(self.done) else []
        if self.done == self.pace.steps:
            return [*rated, *self._end(), Save(self.pace.label(self.done))]
        return [*rated, *(self._save(now) if self.pace.saves(self.done) else self._await_features(now))]

    def _end(self) -> list[Command]:
        self.phase = "ending"
        return [self._whole(("whole",), {})]

    def _save(self, now: float) -> list[Command]:
        """checkpoint, and begin the next step with all sources, those included that came back."""
        changed = {f"add{slot}": 1 for slot, learned in sorted(self.back.items()) if self.done and self.learned.get(slot) != learned}
        changed |= {f"drop{slot}": 1 for slot in self._forgotten()}
        if changed and self.resizes:
            return [self._compute("resize_junction", "resized", {}, now, changed)]
        self.absent, self.back = tuple(slot for slot in self.absent if slot not in self.back), {}
        self.parameters = {name: replace(told, held=None) for name, told in self.parameters.items()}  # a checkpoint needs no features
        begin = [Send(self.sources[slot], Begin(*self._at(), None if slot in self.same else self.ids, self.held_ids)) for slot in self._active()]
        return [*self._await_features(now), *begin, Save(self.pace.label(self.done))]

    def _forgotten(self) -> list[int]:
        """Slots of sources that were away for too many steps and still have columns of the junction."""
        gone = (slot for slot in self.absent if slot in self.learned and slot not in self.back)
        return [slot for slot in gone if self.forget_after and self.done - self.learned[slot] >= self.forget_after]

    def _await_features(self, now: float) -> list[Command]:
        self.phase, self.since = "features", now
        return self._join_if_ready(now)
