"""Federated evaluation during asynchronous rounds (FedBuff), for both the server and the trainers.

The trainers never hold the same model, so the server sends the model of an evaluated round to all of them in a request
(a *call*), and pools their answers. No round waits for that. With compression, the model is evaluated as trainers
reconstruct it, and is sent as the changes since the previous evaluation.

A trainer evaluates with the personalised state that it has when the call arrives. If the job has `adaptation`, the last
evaluation also scores the model after a few steps of local fine-tuning, and includes the slots that were held out from
training.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import (
    Cancel,
    Command,
    Delivered,
    Event,
    Metrics,
    OpCompleted,
    OpFailed,
    OpParams,
    Ref,
    Restored,
    RunOp,
    Send,
    Waiting,
)
from fog_common.wire.text import printable
from fog_learning.compression.follower import ModelFollower
from fog_learning.compression.messages import ModelDelivery
from fog_learning.core.evaluation.evaluation_sums import federated_metrics, primary_metric_value
from fog_learning.core.op import FINAL_EVALUATION_PARAM
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import Adaptation, JobFile
from fog_learning.protocols.buffered.messages import SERVER, EvaluationAnswer, EvaluationCall
from fog_learning.protocols.rounds.adapted_metrics import adaptation_metrics, adaptation_ops, adapted_metric_name
from fog_learning.protocols.rounds.op_inputs import present_refs
from fog_learning.protocols.star.trainer import FEDAVG_OPS, TrainerOps

MAX_OPEN_EVALUATIONS: Final = 8
"""How many evaluations may wait for answers. Each keeps a model in memory and in the server's checkpoint.

Passed to `Send` as `newest`, it also limits the unacknowledged messages of one type to a receiver.
"""


class OpenEvaluation(Struct, omit_defaults=True):
    """An evaluation of one model that still waits for answers."""

    call: EvaluationCall
    weights: Ref
    started_at: float = field(name="since")
    metrics_by_slot: dict[int, Metrics] = field(default_factory=dict, name="parts")
    """The answers so far. A trainer that has failed has empty metrics."""
    sent_full_model: dict[int, bool] = field(default_factory=dict, name="behind")
    """The slots that were sent the full model in place of the changes."""
    last_error: str = field(default="", name="why")
    held_out: int = 0
    """Slots below this number are held out from training, and take no part in this evaluation."""

    def participating_slots(self, slots: Iterable[int]) -> list[int]:
        return [slot for slot in slots if slot >= self.held_out]


class ServerEvaluations(Struct):
    """The server's open evaluations, which end in the order in which they began.

    One ends when all live trainers have answered, after `evaluation.wait_s`, or when too many are open.
    """

    pending: list[OpenEvaluation] = field(default_factory=list, name="open")
    digest: int = 0
    """The digest of the model in the newest call."""
    status_note: str = field(default="", name="note")
    """Tells the user the last round that some trainers did not evaluate, and why."""
    adaptation: Adaptation | UnsetType = UNSET

    @classmethod
    def from_job(cls, job: JobFile) -> ServerEvaluations | UnsetType:
        return cls(adaptation=job.adaptation or UNSET) if job.evaluation.where == "federated" else UNSET

    @property
    def held_out(self) -> int:
        return self.adaptation.held_out if self.adaptation else 0

    def begin(
        self, call: EvaluationCall, weights: Ref, tasks: Mapping[int, str], now: float, is_last_round: bool
    ) -> list[Command]:
        """Open an evaluation and send its call. `tasks` holds the task names of the live trainers, by slot."""
        self.pending.append(OpenEvaluation(call, weights, now, held_out=0 if is_last_round else self.held_out))
        self.digest = call.model.digest
        return [
            Send(tasks[slot], call, newest=MAX_OPEN_EVALUATIONS) for slot in self.pending[-1].participating_slots(tasks)
        ]

    def ask_again(self, tasks: Mapping[int, str]) -> list[Command]:
        """Repeat the unanswered calls to these trainers, because they or the server have restarted."""
        calls: list[Command] = []
        for evaluation in self.pending:
            for slot in evaluation.participating_slots(sorted(tasks.keys() - evaluation.metrics_by_slot.keys())):
                evaluation.sent_full_model.pop(slot, None)
                calls.append(Send(tasks[slot], evaluation.call, newest=MAX_OPEN_EVALUATIONS))
        return calls

    def receive_answer(self, slot: int, task: str, answer: EvaluationAnswer) -> list[Command]:
        """Take a trainer's first answer to an open call, and ignore any other."""
        key = (answer.base.version, answer.base.branch, answer.digest)
        evaluation = next((each for each in self.pending if _call_key(each.call) == key), None)
        if evaluation is None or slot < evaluation.held_out or slot in evaluation.metrics_by_slot:
            return []
        if answer.needs_full_model:
            if slot in evaluation.sent_full_model:
                return []
            evaluation.sent_full_model[slot] = True
            full_call = EvaluationCall(answer.base, ModelDelivery(answer.digest, full_model=evaluation.weights))
            return [Send(task, full_call, newest=MAX_OPEN_EVALUATIONS)]
        evaluation.metrics_by_slot[slot] = answer.metrics
        if not answer.metrics:
            evaluation.last_error = f"slot {slot}: {printable(answer.reason, 200)}"
        return []

    def pop_finished(self, round_log: RoundLog, live: Collection[int], now: float) -> list[tuple[int, Metrics]]:
        """Remove the evaluations that wait no longer, and return the round and the pooled metrics of each."""
        results = []
        wait_s = round_log.evaluation.wait_s
        while self.pending:
            oldest = self.pending[0]
            if oldest.metrics_by_slot and all(
                slot in oldest.metrics_by_slot for slot in oldest.participating_slots(live)
            ):
                reason = oldest.last_error
            elif now >= oldest.started_at + wait_s - 1e-9:  # tolerates rounding in the timer's time
                reason = f"no answer within {wait_s:g} s (evaluation.wait_s)"
            elif len(self.pending) > MAX_OPEN_EVALUATIONS:
                reason = "the slowest nodes cannot keep up; raise evaluation.every"
            else:
                break
            round_number = self.pending.pop(0).call.base.version  # `base` identifies the evaluated model
            metrics_by_slot = {slot: metrics for slot, metrics in sorted(oldest.metrics_by_slot.items()) if metrics}
            if reason:
                self.status_note = (
                    f"round {round_number} was evaluated on {len(metrics_by_slot)} of "
                    f"{len({*oldest.participating_slots(live), *oldest.metrics_by_slot})} nodes: {reason}"
                )
            if self.adaptation and round_number >= round_log.rounds:
                pooled_metrics = adaptation_metrics(self.adaptation, metrics_by_slot)
            else:
                pooled_metrics = federated_metrics(metrics_by_slot, round_log.metrics) if metrics_by_slot else {}
            results.append((round_number, pooled_metrics))
        return results

    def waiting(self, round_log: RoundLog, tasks: Mapping[int, str]) -> Waiting | None:
        """Describe the wait for answers after the last round has closed. Return None before that.

        `tasks` holds the live trainers, by slot.
        """
        if round_log.over or not self.pending or round_log.record(round_log.rounds) is None:
            return None
        oldest = self.pending[0]
        awaited_tasks = tuple(
            tasks[slot] for slot in oldest.participating_slots(tasks) if slot not in oldest.metrics_by_slot
        )
        answer_count = len(oldest.metrics_by_slot)
        until = oldest.started_at + round_log.evaluation.wait_s
        return Waiting(
            "the evaluation",
            have=answer_count,
            need=max(1, answer_count + len(awaited_tasks)),
            who=awaited_tasks,
            since=oldest.started_at,
            until=until,
            then="ends without them",
        )


class TrainerEvaluations(Struct, omit_defaults=True):
    """The evaluations that a trainer is running.

    Each call becomes an op at once, so that a slow trainer answers all of them between two trainings.
    """

    slot: int
    running: list[EvaluationCall] = field(default_factory=list)
    follower: ModelFollower = field(default_factory=ModelFollower)
    """Reconstructs the evaluated models from compressed changes. They differ from the models that are trained from."""
    ops: TrainerOps | UnsetType = UNSET
    """The names of the method's ops (`rate` is the one that evaluates), and their extra params (`numbers`)."""
    adaptation: Adaptation | UnsetType = UNSET
    rounds: int = 0
    last_round: int = field(default=0, name="last")
    """The job's last round if its evaluation is special (personalised, adapted or private), and otherwise 0."""
    adapted_metrics: Metrics = field(default_factory=dict, name="adapted")
    """The scores of `adaptation`, whose ops run just before that of the last evaluation."""

    def __post_init__(self) -> None:
        self.rounds = self.rounds or self.last_round  # a stored checkpoint may lack it

    @classmethod
    def from_job(cls, job: JobFile, slot: int, ops: TrainerOps | UnsetType = UNSET) -> TrainerEvaluations | UnsetType:
        if job.evaluation.where != "federated":
            return UNSET
        return cls(
            slot,
            ops=ops,
            adaptation=job.adaptation or UNSET,
            last_round=job.train.rounds if ops or job.adaptation or job.evaluates_privately else 0,
            rounds=job.train.rounds,
        )

    def step(self, event: Event, state: Ref | None) -> list[Command]:
        """Handle any event of the trainer.

        `state` is its personalised state, or whatever a user's training code keeps between rounds. The ops get it as
        their input "own". The tag of each op is its kind, followed by the `_call_key`. An "evaluation model" op
        reconstructs the model, an "adapted" op scores it after fine-tuning, and an "evaluation" op gives the answer.
        """
        match event:
            case Restored():  # after a restart, the server repeats its calls
                self.running = []
                self.adapted_metrics = {}
            case Delivered(sender, EvaluationCall() as call) if sender == SERVER and not self._find_call(
                _call_key(call)
            ):
                return self._begin_evaluation(call, state)
            case OpCompleted(("evaluation model", *call_key), refs, metrics) if running_call := self._find_call(
                call_key
            ):
                return self._evaluation_ops(running_call, self.follower.on_followed(refs, metrics).weights, state)
            case OpCompleted(("adapted", *call_key, steps), _, metrics) if (
                self._find_call(call_key) and (metric := primary_metric_value(metrics)) is not None
            ):
                self.adapted_metrics[adapted_metric_name(int(steps))] = metric
            case OpCompleted(("evaluation", *call_key), _, metrics) if running_call := self._find_call(call_key):
                return [self._finish_with_answer(running_call, {**self.adapted_metrics, **metrics})]
            case OpFailed(("adapted", *call_key, _), reason) if running_call := self._find_call(call_key):
                return [self._finish_with_answer(running_call, {}, f"adaptation failed: {reason}")]
            case OpFailed(("evaluation model" | "evaluation" as op_kind, *call_key), reason) if (
                running_call := self._find_call(call_key)
            ):
                if op_kind == "evaluation model":
                    self.follower.on_follow_failed()
                needs_full_model = op_kind == "evaluation model" and running_call.model.full_model is None
                return [self._finish_with_answer(running_call, {}, reason, needs_full_model=needs_full_model)]
        return []

    def _find_call(self, call_key: Sequence[str | int]) -> EvaluationCall | None:
        return next((call for call in self.running if _call_key(call) == tuple(call_key)), None)

    def _begin_evaluation(self, call: EvaluationCall, state: Ref | None) -> list[Command]:
        max_kept = MAX_OPEN_EVALUATIONS - 1
        evicted_calls = self.running[:-max_kept]
        self.running = [*self.running[-max_kept:], call]
        cancelled: list[Command] = [
            Cancel((op_kind, *_call_key(evicted)))
            for evicted in evicted_calls
            for op_kind in ("evaluation model", "evaluation")
        ]
        # Without compression, the call has the full model and the digest 0.
        if not call.model.digest and call.model.full_model is not None:
            return [*cancelled, *self._evaluation_ops(call, call.model.full_model, state)]
        self.follower.record_delivery(call.model)
        reconstruct_op = self.follower.follow_op(call.model.digest, ("evaluation model", *_call_key(call)))
        if reconstruct_op is None:
            return [*cancelled, self._finish_with_answer(call, {}, needs_full_model=True)]
        return [*cancelled, reconstruct_op]

    def _evaluation_ops(self, call: EvaluationCall, weights: Ref, state: Ref | None) -> list[Command]:
        refs = present_refs(weights=weights, own=state)
        ops = self.ops or FEDAVG_OPS
        params: OpParams = {"slot": self.slot, **ops.numbers}
        adaptation_commands: list[Command] = []
        if call.base.version == self.last_round:
            adaptation_commands = adaptation_ops(self.adaptation, refs, ("adapted", *_call_key(call)), params)
        # The final evaluation counts the answers for the report, and differential privacy reserves budget for it.
        final_params = {FINAL_EVALUATION_PARAM: 1} if call.base.version == self.rounds else {}
        return [
            *adaptation_commands,
            RunOp(ops.rate, refs, ("evaluation", *_call_key(call)), {**params, **final_params}),
        ]

    def _finish_with_answer(
        self, call: EvaluationCall, metrics: Metrics, reason: str = "", needs_full_model: bool = False
    ) -> Send:
        self.running.remove(call)
        self.adapted_metrics = {}
        return Send(
            SERVER,
            EvaluationAnswer(call.base, call.model.digest, metrics, printable(reason, 200), needs_full_model),
            newest=2 * MAX_OPEN_EVALUATIONS,
        )


def _call_key(call: EvaluationCall) -> tuple[int, str, int]:
    """Identify a call by its model's round, the hash of the updates in that model (`branch`), and its digest."""
    return call.base.version, call.base.branch, call.model.digest
