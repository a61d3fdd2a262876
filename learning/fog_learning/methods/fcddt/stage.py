"""A stage of `fcddt`: the state machine that trains some blocks behind the trunk."""

from __future__ import annotations

import msgspec
from msgspec import field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Handle,
    Machine,
    Metrics,
    OpCompleted,
    OpFailed,
    OpParams,
    Ref,
    Restored,
    RollBack,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Waiting,
)
from fog_learning.methods.fcddt.messages import (
    TRUNK,
    Backward,
    Commit,
    Forward,
    HeldOutBatch,
    Loan,
    RollCall,
    StageFailed,
    StageReport,
    StepKey,
    is_newer,
)
from fog_learning.methods.fcddt.micro_batches import WORK, MicroBatches
from fog_learning.methods.fcddt.plan import Plan
from fog_learning.protocols.rounds.op_inputs import present_refs

WEIGHTS, OPT = Handle("trunk"), Handle("opt")


class Stage(Machine):
    """Owns the weights of its blocks and their optimiser state, except for tied weights, which it borrows in each step.

    It does nothing until the trunk's roll call, and then takes only messages of that trunk instance and of later
    attempts. It changes its weights only once the trunk has committed the step, so any step can be repeated until then.
    """

    plan: Plan
    part: int
    roll_call: RollCall | None = None
    completed_steps: int = 0
    saved_by: StepKey | None = None
    """The key of the Commit of its newest checkpoint."""
    weights: Ref | None = None
    opt: Ref | None = None
    borrows: bool = False
    loan: Loan | None = None
    micro_batches: MicroBatches | None = None
    forwards: dict[int, Forward] = field(default_factory=dict)
    """What came with each micro-batch of the running step, without the tensors."""
    losses: dict[int, float] = field(default_factory=dict)
    held_out: list[HeldOutBatch] = field(default_factory=list)
    """The batches that wait for the loan."""
    commit: Commit | None = None
    """The one that waits for its checkpoint."""
    waiting_since: float = 0.0

    def step(self, event: Event, now: float) -> list[Command]:
        self.waiting_since = now
        match event:
            case Started(why=why) | Restored(why=why):
                self.roll_call = None
                return self._on_roll_call(msgspec.json.decode(why, type=RollCall)) if why else []
            case Delivered(sender, RollCall(key) as call) if sender == TRUNK:
                known = self.roll_call
                return [] if known and known.key[0] == key[0] and known.key[2] >= key[2] else self._on_roll_call(call)
            case Delivered(sender, Forward(key) | Backward(key) | Loan(key) | Commit(key) as message):
                is_current = self._follows_roll_call(key[0], key[2]) and key[1] > self.completed_steps
                return [*self._on_step_message(sender, message), *self._due_ops()] if is_current else []
            case Delivered(sender, HeldOutBatch(instance, attempt) as batch) if sender == self._neighbour(-1):
                self.held_out += [batch] if self._follows_roll_call(instance, attempt) else []
                return self._due_ops()
            case OpCompleted(("init",), refs, metrics) if self.roll_call:
                self.weights, self.borrows = refs["trunk"], bool(metrics.get(f"borrows{self.part}"))
                return [self._report(self.roll_call)]
            case OpCompleted(("applied", number)) if self.commit and self.commit.key[1] == number:
                commit = self.commit
                self.commit, self.saved_by = None, commit.key
                return [SaveCheckpoint(commit.key[1] // self.plan.round_steps, commit.anchors), self._report(commit)]
            case OpCompleted(("held", str(instance), int(attempt), str(front), int(number)), refs):
                batch = HeldOutBatch(instance, attempt, front, number, refs["features"])
                return [Send(self._neighbour(1), batch, once=True)]
            case OpCompleted((kind, *key, int(index)), refs, metrics) if self._is_running(tuple(key)):
                return self._on_pass_done(kind == "forward", index, refs, metrics)
            case OpFailed((kind, *rest), reason) if self.roll_call and (
                kind in ("init", "applied", "held") or self._is_running(tuple(rest[:3]))
            ):
                failure = f"{kind} failed in step {self.completed_steps + (kind != 'applied')}: {reason}"
                return [Send(TRUNK, StageFailed(self.roll_call.key, failure))]
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.micro_batches or self.commit:
            return None
        return Waiting("activations" if self.roll_call else "the trunk", since=self.waiting_since)

    def progress(self) -> int:
        return 1 + max(0, self.completed_steps - (self.micro_batches is None)) // self.plan.round_steps

    def _neighbour(self, offset: int) -> str:
        """The trunk comes before the first stage, and after the last."""
        return (TRUNK, *self.plan.stage_tasks, TRUNK)[self.part - 1 + offset]

    def _follows_roll_call(self, instance: str, attempt: int) -> bool:
        call = self.roll_call
        return call is not None and self.weights is not None and instance == call.key[0] and attempt >= call.key[2]

    def _is_running(self, key: tuple[str | int, ...]) -> bool:
        return self.micro_batches is not None and self.micro_batches.key == key

    def _report(self, request: RollCall | Commit) -> Send:
        return Send(TRUNK, StageReport(request.key, self.saved_by, self.weights if request.wants_weights else None))

    def _on_roll_call(self, call: RollCall) -> list[Command]:
        is_initialising = self.roll_call is not None and self.weights is None
        self.roll_call, self.loan, self.micro_batches, self.held_out = call, None, None, []
        if self.completed_steps > min(call.key[1] - 1, self.saved_by[1] if self.saved_by else 0):
            return [RollBack((call.key[1] - 1) // self.plan.round_steps, msgspec.json.encode(call).decode())]
        if self.weights is None:
            return [] if is_initialising else [RunOp("split_init", {}, ("init",), {"part": self.part})]
        return [self._report(call)]

    def _on_step_message(self, sender: str, message: Forward | Backward | Loan | Commit) -> list[Command]:
        key = message.key
        if sender != {Forward: self._neighbour(-1), Backward: self._neighbour(1)}.get(type(message), TRUNK):
            return []
        # A message of the next step has overtaken the Commit of this one. At the end of a round, none can.
        commands: list[Command] = [self._update_op()] if key[1] > self.completed_steps + 1 else []
        if isinstance(message, Loan):
            self.loan = message
        elif isinstance(message, Commit):
            self.commit = None if key[1] % self.plan.round_steps else message
            return [*commands, self._update_op()]
        else:
            self._receive(message)
        return commands

    def _receive(self, message: Forward | Backward) -> None:
        if self.micro_batches is None or is_newer(message.key, self.micro_batches.key):
            self.micro_batches = MicroBatches(message.key, self.plan.window(self.part))
        if message.key != self.micro_batches.key:
            return
        if isinstance(message, Forward):
            self.micro_batches.inputs.sizes = self.micro_batches.gradients.sizes = [1] * message.count
            self.micro_batches.inputs.put(message.index, message.tensors)
            self.forwards[message.index] = msgspec.structs.replace(message, tensors={})
        else:
            self.micro_batches.gradients.put(message.index, message.tensors)
            self.losses[message.index] = message.loss

    def _update_op(self) -> RunOp:
        assert self.weights is not None and self.micro_batches is not None
        refs = present_refs(trunk=self.weights, work=WORK, opt=self.opt)
        self.completed_steps += 1
        params: OpParams = {"part": self.part, "step": self.completed_steps, "count": self.micro_batches.count}
        self.weights, self.opt, self.loan, self.micro_batches = WEIGHTS, OPT, None, None
        self.forwards, self.losses = {}, {}
        return RunOp("trunk_update", refs, ("applied", self.completed_steps), params, {"trunk": WEIGHTS, "opt": OPT})

    def _due_ops(self) -> list[Command]:
        if self.weights is None or (self.borrows and self.loan is None):
            return []
        weights = {"trunk": self.weights} | ({"local": self.loan.tensors} if self.loan else {})
        ops: list[Command] = [
            RunOp(
                "trunk_evaluate",
                {**weights, "rows": batch.activations},
                ("held", batch.trunk_instance, batch.attempt, batch.front, batch.batch),
                {"part": self.part},
            )
            for batch in self.held_out
        ]
        self.held_out = []
        if self.micro_batches is not None:
            for kind, index, refs in self.micro_batches.due():
                forward = self.forwards[index]
                params: OpParams = {"part": self.part, "total": forward.total_labels}
                params |= {f"examples{slot}": rows for slot, rows in forward.rows.items()}
                refs.update(weights if kind == "forward" else {})
                ops.append(self.micro_batches.op(f"trunk_{kind}", kind, index, refs, params))
        return ops

    def _on_pass_done(self, is_forward: bool, index: int, refs: dict[str, Ref], metrics: Metrics) -> list[Command]:
        forward = self.forwards[index]
        if is_forward:
            tensors = {name: ref for name, ref in refs.items() if name.startswith(("rows", "features"))}
            message = msgspec.structs.replace(forward, tensors=tensors)
            return [Send(self._neighbour(1), message, once=True)] if tensors else []
        backward = Backward(forward.key, index, {"heads0": refs["cut0"]}, metrics.get("loss", self.losses[index]))
        repayment = [Send(TRUNK, Loan(forward.key, refs["borrowed"]), once=True)] if "borrowed" in refs else []
        return [Send(self._neighbour(-1), backward, once=True), *repayment]
