"""The front in split learning (`fcddt`): the state machine that runs a model's first layers on a node's data.

The trunk, on another node, runs the remaining layers and leads the training steps. Each of its messages names its
process (`trunk_instance`), the step and the attempt at that step, so that outdated ones can be ignored. A front is
known by its slot, the number of its part of the data. A sync is a step at which the trunk averages the fronts.

The machine turns events into commands without I/O. It holds only refs (references) to tensors, of which a Handle names
a value inside this process. It computes by requesting ops (named tensor computations) as `RunOp(name, input tensors,
tag, scalar params, output names)`, and the tag comes back with the result. The ops call the front's weights "local",
the optimiser state "opt", the autograd graph of a forward pass "graph", the activations at the cut "rows", their
gradient "cut", the trunk's outputs "features", and the gradient of those outputs "heads".
"""

from __future__ import annotations

from msgspec import field

from fog_common.runtime.machine import (
    Cancel,
    Command,
    Delivered,
    Event,
    Handle,
    Machine,
    OpCompleted,
    OpFailed,
    Ref,
    Restored,
    RunOp,
    Send,
    Started,
    Waiting,
)
from fog_learning.methods.fcddt.evaluation import EVALUATION_TAG, FrontEvaluation
from fog_learning.methods.fcddt.messages import (
    ContinueSteps,
    CutGradient,
    FrontActivations,
    FrontEvaluationRequest,
    FrontStepFailed,
    FrontUpdate,
    HeldOutOutputs,
    Plan,
    StepCall,
    TailGradient,
    TrunkOutputs,
)

FRONT_WEIGHTS = Handle("local")
OPT = Handle("opt")
GRAPH = Handle("graph")
TAIL_GRADIENTS = Handle("tail")


class Front(Machine):
    """Runs the forward and backward pass of the first layers whenever the trunk asks for a step.

    In a step it sends its activations, waits for the gradient at the cut, and finishes the backward pass. It then sends
    its gradient to the trunk or, between syncs, takes a local optimiser step. With `u_shaped` it also runs the last
    layers and the loss. Those layers are the *tail*, although their op is named `front_head` and tagged "head". A
    frozen front only runs the forward pass.

    It saves no checkpoints, because the trunk can always send the weights again. A newer step, attempt or trunk
    instance replaces the work in progress.
    """

    plan: Plan
    """The method's settings from the job file."""
    slot: int
    trunk_task: str = field(default="", name="trunk")
    trunk_instance: str = field(default="", name="life")
    weights_from_step: tuple[int, int] = field(default=(0, 0), name="given")
    """The (step number, attempt) of the StepCall that brought `front_weights`."""
    current_step: tuple[int, int] = field(default=(0, 0), name="at")
    """The newest (number, attempt) that the trunk asked for."""
    until_step: int = field(default=0, name="until")
    """The last step whose forward pass the trunk has asked for."""
    last_started_step: int = field(default=0, name="begun")
    """The newest step of this attempt whose forward pass has been started."""
    front_weights: Ref | None = field(default=None, name="local")
    opt: Ref | None = None
    graph: Handle | None = None
    tail_gradients: Handle | None = field(default=None, name="tail")
    """With `u_shaped`, the gradients of the tail's weights in the running step."""
    next_step: int = field(default=0, name="next")
    """Unused. The next step comes with each CutGradient."""
    batch_examples: int = field(default=0, name="batch")
    """The number of examples in the running step."""
    examples_since_sync: int = field(default=0, name="seen")
    """The number of examples in the local steps since the last sync."""
    running_op: str = field(default="", name="running")
    """The tag of the op to cancel if the step is abandoned. It is empty for `front_step`, which is never cancelled."""
    waiting_for: str = field(default="step", name="waits")
    """What the job's status shows this front to be waiting for. It is empty while the front computes."""
    waiting_since: float = field(default=0.0, name="since")
    evaluation: FrontEvaluation | None = None
    """The newest federated evaluation."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started() | Restored():
                self.waiting_since = now
            case Delivered(sender, FrontEvaluationRequest() as request):
                return self._start_evaluation(sender, request)
            case Delivered(_, HeldOutOutputs()):
                return self.evaluation.step(event) if self.evaluation else []
            case OpCompleted(tag) | OpFailed(tag) if tag[0] == EVALUATION_TAG:
                return self.evaluation.step(event) if self.evaluation else []
            case Delivered(sender, StepCall() as call):
                return self._on_step_call(sender, call, now)
            case Delivered(_, ContinueSteps(trunk_instance, step_number, attempt, until_step)):
                self._track_trunk(trunk_instance)
                return self._advance_to_step((step_number, attempt), until_step, now)
            case Delivered(_, TrunkOutputs(trunk_instance, step_number, attempt, features, total_rows)) if (
                self._is_current_step(trunk_instance, step_number, attempt) and self.graph is not None
            ):
                assert self.front_weights is not None
                # With `own`, the op scales the gradients to the mean over this node's rows instead of all `total` rows.
                params = {**self._op_params(step_number), "total": total_rows, "own": int(self.plan.takes_local_steps)}
                self._set_waiting("", now, "head")
                return [
                    RunOp(
                        "front_head",
                        {"local": self.front_weights, "features": features},
                        ("head", *self._step_key()),
                        params,
                        {"tail": TAIL_GRADIENTS},
                    )
                ]
            case Delivered(_, CutGradient(trunk_instance, step_number, attempt, cut_gradient, next_step)) if (
                self._is_current_step(trunk_instance, step_number, attempt)
            ):
                return self._on_cut_gradient(cut_gradient, next_step, now)
            case OpCompleted(("forward", trunk_instance, step_number, attempt), refs, metrics) if (
                trunk_instance == self.trunk_instance and self._is_requested_step(int(step_number), int(attempt))
            ):
                self.graph = GRAPH if "graph" in refs else None
                self.batch_examples = int(metrics["examples"])
                self._set_waiting("gradient of the cut" if not self.plan.is_front_frozen else "step", now)
                activations = FrontActivations(
                    self.trunk_instance, int(step_number), int(attempt), self.slot, refs["rows"], self.batch_examples
                )
                # With `once`, the tensors are sent without being hashed or stored.
                return [Send(self.trunk_task, activations, once=True)]
            case OpCompleted(("head", *step_key), refs, metrics) if step_key == [*self._step_key()]:
                self.tail_gradients = TAIL_GRADIENTS
                self._set_waiting("gradient of the cut", now)
                tail_gradient = TailGradient(*self._step_key(), self.slot, refs["heads"], metrics["loss"])
                return [Send(self.trunk_task, tail_gradient, once=True)]
            case OpCompleted(("backward", *step_key), refs) if step_key == [*self._step_key()]:
                self.graph = self.tail_gradients = None
                self._set_waiting("step", now)
                update = FrontUpdate(*self._step_key(), self.slot, refs["gradient"], self.batch_examples)
                return [Send(self.trunk_task, update, once=True)]
            case OpCompleted(("step", trunk_instance, step_number, attempt), refs) if (
                trunk_instance == self.trunk_instance and self.front_weights == FRONT_WEIGHTS
            ):
                self.front_weights = refs["local"]
                self.opt = refs["opt"]
                if (step_number, attempt) != self.current_step or not self.plan.is_sync(int(step_number)):
                    return []
                self._set_waiting("step", now)
                update = FrontUpdate(*self._step_key(), self.slot, self.front_weights, self.examples_since_sync)
                return [Send(self.trunk_task, update, once=True)]
            case OpFailed((op_kind, trunk_instance, step_number, attempt), reason) if (
                trunk_instance == self.trunk_instance and self._is_requested_step(int(step_number), int(attempt))
            ):
                self._set_waiting("step", now)
                failure = FrontStepFailed(
                    self.trunk_instance, int(step_number), int(attempt), self.slot, f"{op_kind} failed: {reason}"
                )
                return [Send(self.trunk_task, failure)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return Waiting(self.waiting_for, since=self.waiting_since) if self.waiting_for else None

    def progress(self) -> int:
        """Return the round that the current step belongs to."""
        return 1 + max(0, self._step_number - 1) // self.plan.round_steps

    @property
    def _step_number(self) -> int:
        return self.current_step[0]

    @property
    def _attempt(self) -> int:
        return self.current_step[1]

    def _set_waiting(self, waiting_for: str, now: float, running_op: str = "") -> None:
        self.waiting_for = waiting_for
        self.waiting_since = now
        self.running_op = running_op

    def _op_params(self, step_number: int) -> dict[str, float | int | str]:
        return {"slot": self.slot, "step": step_number}

    def _step_key(self) -> tuple[str, int, int]:
        return (self.trunk_instance, *self.current_step)

    def _is_current_step(self, trunk_instance: str, step_number: int, attempt: int) -> bool:
        return (trunk_instance, step_number, attempt) == self._step_key()

    def _is_requested_step(self, step_number: int, attempt: int) -> bool:
        return attempt == self._attempt and self._step_number <= step_number <= self.until_step

    def _track_trunk(self, trunk_instance: str) -> None:
        """Drop all work for the old trunk instance if a message comes from another one."""
        if trunk_instance != self.trunk_instance:
            self.trunk_instance = trunk_instance
            self.weights_from_step = (0, 0)
            self.current_step = (0, 0)
            self.until_step = 0
            self.last_started_step = 0
            self.front_weights = self.opt = self.graph = self.tail_gradients = None

    def _start_evaluation(self, sender: str, request: FrontEvaluationRequest) -> list[Command]:
        if (
            self.evaluation
            and self.evaluation.request.trunk_instance == request.trunk_instance
            and self.evaluation.request.attempt >= request.attempt
        ):
            return []  # a repeated or outdated request
        self.evaluation = FrontEvaluation(sender, request, self.slot)
        return [self.evaluation.evaluation_op({})]

    def _on_step_call(self, sender: str, call: StepCall, now: float) -> list[Command]:
        self._track_trunk(call.trunk_instance)
        requested_step = (call.step_number, call.attempt)
        if not _is_newer(requested_step, self.weights_from_step):
            return []
        self.trunk_task = sender
        self.weights_from_step = requested_step
        self.front_weights = call.front_weights
        self.opt = None
        self.examples_since_sync = 0
        return self._advance_to_step(requested_step, call.until_step, now)

    def _advance_to_step(self, requested_step: tuple[int, int], until_step: int, now: float) -> list[Command]:
        """Go on with a newer (step number, attempt), or begin the same one again.

        Cancel the ops of the steps that this abandons, and request the forward passes up to `until_step` that have not
        been started yet.
        """
        cancellations: list[Command] = []
        if _is_newer(requested_step, self.current_step):
            requested_number, requested_attempt = requested_step
            old_number, old_attempt = self.current_step
            if not self.plan.is_front_frozen or requested_attempt != old_attempt:
                if self.running_op:
                    cancellations = [
                        Cancel((self.running_op, self.trunk_instance, step_number, old_attempt))
                        for step_number in range(old_number, self.until_step + 1)
                    ]
                self.last_started_step = requested_number - 1
                self.graph = self.tail_gradients = None
            else:  # the trunk finished these steps without this node, whose activations would come too late
                cancellations = [
                    Cancel(("forward", self.trunk_instance, step_number, requested_attempt))
                    for step_number in range(old_number, min(requested_number, self.until_step + 1))
                ]
            self.current_step = requested_step
            self.until_step = until_step
        if self.front_weights is None:  # ContinueSteps overtook its StepCall
            return cancellations
        first_step = max(self._step_number, self.last_started_step + 1)
        self.last_started_step = max(self.last_started_step, self.until_step)
        if first_step <= self.until_step:
            self._set_waiting("", now, "forward")
        return [
            *cancellations,
            *(self._forward_op(step_number) for step_number in range(first_step, self.until_step + 1)),
        ]

    def _forward_op(self, step_number: int) -> RunOp:
        assert self.front_weights is not None
        into = {} if self.plan.is_front_frozen else {"graph": GRAPH}
        return RunOp(
            "front_forward",
            {"local": self.front_weights},
            ("forward", self.trunk_instance, step_number, self._attempt),
            self._op_params(step_number),
            into,
        )

    def _on_cut_gradient(self, cut_gradient: Ref | None, next_step: int, now: float) -> list[Command]:
        """Finish the backward pass, and begin `next_step` unless it is 0. A late front gets no gradient."""
        if cut_gradient is None:
            return self._begin_next_step(next_step, now)
        if self.graph is None or self.front_weights is None:
            return []  # a repeated message
        refs: dict[str, Ref] = {"graph": self.graph, "cut": cut_gradient}
        if self.tail_gradients is not None:
            refs["tail"] = self.tail_gradients
        step_key = self._step_key()
        params = self._op_params(self._step_number)
        self.graph = self.tail_gradients = None
        self._set_waiting("", now, "" if self.plan.takes_local_steps else "backward")
        if not self.plan.takes_local_steps:
            return [RunOp("front_backward", refs, ("backward", *step_key), params)]
        refs["local"] = self.front_weights
        if self.opt is not None:
            refs["opt"] = self.opt
        self.examples_since_sync += self.batch_examples
        # The following ops find the stepped values under these names.
        self.front_weights = FRONT_WEIGHTS
        self.opt = OPT
        step_op = RunOp("front_step", refs, ("step", *step_key), params, {"local": FRONT_WEIGHTS, "opt": OPT})
        return [step_op, *self._begin_next_step(next_step, now)]

    def _begin_next_step(self, next_step: int, now: float) -> list[Command]:
        if not next_step:  # the front must wait for a StepCall
            return []
        return self._advance_to_step((next_step, self._attempt), next_step, now)


def _is_newer(step: tuple[int, int], other: tuple[int, int]) -> bool:
    """Compare two (step number, attempt) pairs. A later attempt is newer, whatever its step number."""
    number, attempt = step
    other_number, other_attempt = other
    return (attempt, number) > (other_attempt, other_number)
