"""A segment behind the one with the junction layer: takes features from below, gives gradients back (protocol: fog_learning.protocols.vertical.junction)."""

from __future__ import annotations

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Ran, Ref, Rewound, Run, Save, Send, Started
from fog_learning.protocols.vertical.member import GRAPH, OPT, WEIGHTS, JointTask
from fog_learning.protocols.vertical.messages import Backward, Forward, Return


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
            case Delivered(sender, Return() as call):
                return self._stand(sender, call, now)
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
            case Failed((what, *at), why) if what == "init" or at == [*self._at()]:
                return self._report_failure(str(what), why, now)
        return []

    def _numbers(self) -> dict[str, float | int | str]:
        return {"segment": self.place, "step": self.done + 1}

    def _with_opt(self, refs: dict[str, Ref]) -> dict[str, Ref]:
        assert self.weights is not None
        return {**refs, "weights": self.weights, **({"opt": self.opt} if self.opt is not None else {})}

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
