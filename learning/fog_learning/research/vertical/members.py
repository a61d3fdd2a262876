"""The tasks beside the junction: sources below it, and segments above it. They stand at a label when the junction says so, and go on step by step."""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Failed,
    Handle,
    Machine,
    Peer,
    Ran,
    Ref,
    Rewind,
    Rewound,
    Run,
    Save,
    Send,
    Started,
    Waiting,
)
from fog_learning.research.vertical.messages import AtLabel, Backward, Begin, Forward, MeanBranch, Parameters, Return, StepTrouble
from fog_learning.research.vertical.step_schedule import Pace

WEIGHTS, OPT, GRAPH = (Handle(name) for name in ("weights", "opt", "graph"))
"""Values that ops update in place, so that a step allocates no lasting memory."""
JUNCTION: Final = "junction"
"""Role of the task that joins the features and conducts the others."""


class JointTask(Machine):
    pace: Pace
    place: int
    """A source's slot, or a segment's number."""
    junction: str = ""
    life: str = ""
    era: int = 0
    """With life: of the last Return."""
    begun: bool = False
    """The task has done something since it stands at its label."""
    done: int = 0
    """Finished steps."""
    learned: int = 0
    """The last step of which this task has learned; others may have gone on without it."""
    weights: Ref | None = None
    opt: Ref | None = None
    graph: Handle | None = None
    rows: Ref | None = None
    """Ids and labels of a source's examples."""
    asked: Return | None = None
    """Waits for the first weights."""
    waits: str = "the junction"
    since: float = 0.0

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, Return() as call):
                return self._stand(sender, call, now)
            case Failed((what, *at), why) if what == "init" or at == [*self._at()]:
                self._wait("the junction", now)
                return [Send(self.junction, StepTrouble(*self._at(), self.place, f"{what} failed: {why}"))]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return Waiting(self.waits, since=self.since) if self.waits else None

    def progress(self) -> int:
        return min(1 + self.done // self.pace.round_steps, self.pace.rounds)

    def _wait(self, what: str, now: float) -> None:
        self.waits, self.since = what, now

    def _at(self) -> tuple[str, int, int]:
        """Of the running step."""
        return self.life, self.era, self.done + 1

    def _is_now(self, message: Forward | Begin, number: int) -> bool:
        return (message.life, message.era, message.number) == (self.life, self.era, number)

    def _started(self, roster: tuple[Peer, ...], now: float) -> None:
        self.junction = next((peer.task for peer in roster if peer.role == JUNCTION), "")
        self._wait("the junction", now)

    def _first(self, weights: Ref, now: float) -> list[Command]:
        """The first weights are there. All can go back to this checkpoint, and a task that has lost all others says where it stands."""
        self.weights = weights
        asked, self.asked = self.asked, None
        answer = self._stand(self.junction, asked, now) if asked else [self._here()] if self.junction else []
        return [Save(0), *answer]

    def _back(self, roster: tuple[Peer, ...], why: str, now: float) -> list[Command]:
        """The state is that of a checkpoint. why: of the Rewind of this task; '' after a crash or a move."""
        self.graph, self.begun = None, False
        self._wait("the junction", now)
        if not why:
            self.life = ""  # messages for the instance that was lost are out of date
            return []
        era, self.life, self.junction = why.split(" ")
        self.era = int(era)
        return [self._here()]

    def _stand(self, sender: str, call: Return, now: float) -> list[Command]:
        """Stand at the label of the call, and say so."""
        if self.begun and (call.life, call.era) == (self.life, self.era):
            return []  # a repeated message
        self.junction = sender
        if self.weights is None:
            self.asked = call
            return []
        if self.begun or self.done > self.pace.step(call.label):
            return [Rewind(call.label, f"{call.era} {call.life} {sender}")]
        self.life, self.era = call.life, call.era
        self._wait("the junction", now)
        return [self._here()]

    def _here(self) -> Send:
        return Send(self.junction, AtLabel(self.life, self.era, self.place, self.pace.label(self.done), self.learned, self.rows))

    def _share(self, held: Ref | None = None) -> Send:
        """The parameters after the step that has just finished. held: see Parameters."""
        assert self.weights is not None
        return Send(self.junction, Parameters(self.life, self.era, self.done, self.place, self.weights, held))

    def _with_opt(self, refs: dict[str, Ref]) -> dict[str, Ref]:
        assert self.weights is not None
        return {**refs, "weights": self.weights, **({"opt": self.opt} if self.opt is not None else {})}


class SegmentTask(JointTask):
    below: str = ""
    """Task of the segment below; '' = the junction."""
    above: str = ""
    """Task of the segment above; '' for the last one, which knows the loss."""
    busy: bool = False
    """A step has begun here and is not finished."""
    loss: float = 0.0

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._started(roster, now)
                return [Run("segment_init", {}, ("init",), {"segment": self.place})]
            case Ran(("init",), refs):
                return self._first(refs["weights"], now)
            case Rewound(_, roster, why):
                return self._back(roster, why, now)
            case Delivered(_, Forward() as call) if not self.busy and self._is_now(call, self.done + 1 if self.begun else call.number):
                self.begun, self.done = True, call.number - 1
                self.busy = True
                self._wait("", now)
                refs, into = {"features0": call.features}, {"graph": GRAPH}
                if not self.above:
                    refs, into = self._with_opt(refs), {"weights": WEIGHTS, "opt": OPT}
                else:
                    assert self.weights is not None
                    refs["weights"] = self.weights
                return [Run("segment_forward" if self.above else "segment_loss", refs, ("forward", *self._at()), self._numbers(), into)]
            case Ran(("forward", *at), refs, numbers) if at == [*self._at()]:
                if not self.above:
                    return self._finish(refs, numbers["loss"], now)
                self.graph = GRAPH
                self._wait("the gradient of its features", now)
                return [Send(self.above, Forward(*self._at(), self.place, refs["features"]), once=True)]
            case Delivered(_, Backward(life, era, number, gradient, loss)) if (life, era, number) == self._at() and self.graph is not None:
                refs = self._with_opt({"graph": self.graph, "gradient": gradient})
                self.graph, self.loss = None, loss
                self._wait("", now)
                return [Run("segment_step", refs, ("step", *self._at()), self._numbers(), {"weights": WEIGHTS, "opt": OPT})]
            case Ran(("step", *at), refs) if at == [*self._at()]:
                return self._finish(refs, self.loss, now)
        return super().step(event, now)

    def _numbers(self) -> dict[str, float | int | str]:
        return {"segment": self.place, "step": self.done + 1}

    def _finish(self, refs: dict[str, Ref], loss: float, now: float) -> list[Command]:
        at = self._at()
        self.weights, self.opt, self.done, self.busy = refs["weights"], refs["opt"], self.done + 1, False
        self.learned = self.done
        self._wait("features" if self.done < self.pace.steps else "the end of the job", now)
        return [
            Send(self.below or self.junction, Backward(*at, refs["gradient0"], loss), once=True),
            *([self._share()] if self.pace.collects(self.done) else []),
            *([Save(self.pace.label(self.done))] if self.pace.saves(self.done) else []),
        ]


class ViewSource(JointTask):
    """The source of a model over several sources: the first blocks on a node's own view (protocol: fog_learning.research.vertical.junction)."""

    labels: bool = True
    """This source tells the labels of its examples."""
    ids: Ref | None = None
    """Of the job's examples; None: this source has the same."""
    held: Ref | None = None
    """Ids of the examples by which the model is evaluated; None: the junction has them itself."""
    allowed: int = 0
    """The step of the last Begin."""
    paused: bool = False
    """The next step waits for Begin."""
    averaging: bool = False
    """The mean of the branches is to come."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._started(roster, now)
                return [Run("branch_init", {}, ("init",), {"slot": self.place, "labels": int(self.labels)})]
            case Ran(("init",), refs):
                self.rows = refs["rows"]
                return self._first(refs["weights"], now)
            case Rewound(_, roster, why):
                self.allowed, self.paused, self.averaging = 0, False, False
                return self._back(roster, why, now)
            case Delivered(_, Begin() as call) if self._is_now(call, max(call.number, self.allowed + 1)):
                self.allowed, self.ids, self.held = call.number, call.ids, call.held
                if self.begun:
                    return [self._forward(now)] if self.paused else []
                late, self.begun = call.number > self.done + 1, True
                self.done = call.number - 1  # the others may have gone on without this source
                return [self._forward(now), *([Save(self.pace.label(self.done))] if late else [])]
            case Ran(("forward", *at), refs) if at == [*self._at()]:
                self.graph = GRAPH
                self._wait("the gradient of its features", now)
                return [Send(self.junction, Forward(*self._at(), self.place, refs["features"]), once=True)]
            case Delivered(_, Backward(life, era, number, gradient)) if (life, era, number) == self._at() and self.graph is not None:
                refs = self._with_opt({"graph": self.graph, "gradient": gradient})
                self.graph = None
                self._wait("", now)
                return [Run("segment_step", refs, ("step", *self._at()), {"slot": self.place}, {"weights": WEIGHTS, "opt": OPT})]
            case Ran(("step", *at), refs) if at == [*self._at()]:
                self.weights, self.opt, self.done = refs["weights"], refs["opt"], self.done + 1
                self.learned, self.averaging = self.done, self.pace.shares(self.done)
                if not self.averaging:
                    return self._send_parameters(now)
                self._wait("the mean of the branches", now)
                return [self._share()]
            case Ran(("held", *at), refs) if at == [*self._at()]:
                return [self._share(refs["features"]), *self._next(now)]
            case Delivered(_, MeanBranch(life, era, number, weights)) if (life, era, number + 1) == self._at() and self.averaging:
                self.weights, self.averaging = weights, False
                return self._send_parameters(now, averaged=True)
        return super().step(event, now)

    def _forward(self, now: float) -> Run:
        assert self.weights is not None
        self.paused = False
        refs = {"weights": self.weights, **({"ids": self.ids} if self.ids is not None else {})}
        self._wait("", now)
        return Run("branch_forward", refs, ("forward", *self._at()), {"slot": self.place, "step": self.done + 1}, {"graph": GRAPH})

    def _send_parameters(self, now: float, averaged: bool = False) -> list[Command]:
        """Tell the junction what it needs after this step, and go on. averaged: it has the parameters, which are the mean of all branches."""
        if self.held is not None and self.pace.evaluates(self.done):
            assert self.weights is not None
            return [Run("branch_held", {"weights": self.weights, "ids": self.held}, ("held", *self._at()), {"slot": self.place})]
        return [*([self._share()] if self.pace.collects(self.done) and not averaged else []), *self._next(now)]

    def _next(self, now: float) -> list[Command]:
        """Go on with the next step. After a checkpoint the junction begins it, which then has no features that a checkpoint cannot hold."""
        if not self.pace.saves(self.done):
            return [self._forward(now)]
        self.paused = self.done >= self.allowed
        self._wait("the next step" if self.done < self.pace.steps else "the end of the job", now)
        return [*([] if self.paused else [self._forward(now)]), Save(self.pace.label(self.done))]
