"""The source of a model over several sources: the first blocks on a node's own view (protocol: fog_learning.protocols.vertical.junction)."""

from __future__ import annotations

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Ran, Ref, Rewound, Run, Save, Send, Started
from fog_learning.protocols.vertical.member import GRAPH, OPT, WEIGHTS, JointTask
from fog_learning.protocols.vertical.messages import Backward, Begin, Forward, MeanBranch, Return


class ViewSource(JointTask):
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
            case Delivered(sender, Return() as call):
                return self._stand(sender, call, now)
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
                assert self.weights is not None
                refs = {"graph": self.graph, "gradient": gradient, "weights": self.weights}
                if self.opt is not None:
                    refs["opt"] = self.opt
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
            case Failed((what, *at), why) if what == "init" or at == [*self._at()]:
                return self._report_failure(str(what), why, now)
        return []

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
