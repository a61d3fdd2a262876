"""The state machines of centralised training, the baseline in which one node trains on the samples of all others.

`method.py` lists the ops.
"""

from __future__ import annotations

from typing import Literal

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Event,
    Handle,
    Joined,
    Left,
    Machine,
    Metrics,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
    Started,
    Waiting,
)
from fog_learning.core.evaluation.evaluation_sums import federated_metrics, round_evaluation
from fog_learning.core.round_log import RoundLog
from fog_learning.methods.centralized.messages import Plan, Samples, SamplesRequest, SamplesUnavailable
from fog_learning.protocols.evaluator.federated import PeerEvaluations
from fog_learning.protocols.evaluator.remote import EvaluationRequest, EvaluationResult
from fog_learning.protocols.rounds.op_inputs import evaluation_op, present_refs


class SampleSource(Machine):
    """A node with data. It sends its samples when asked, and evaluates models on its held-out rows."""

    slot: int
    requester: str = field(default="", name="asked")
    """The task that is waiting for the samples. It is empty if none is."""
    waiting_since: float = field(default=0.0, name="since")

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started() | Restored():
                self.waiting_since = now
            case Delivered(sender, SamplesRequest()) if not self.requester:
                self.requester = sender
                return [RunOp("samples", {}, ("samples",), {"slot": self.slot})]
            case OpCompleted(("samples",), refs, metrics) if self.requester:
                return [Send(self._pop_requester(now), Samples(self.slot, refs["samples"], int(metrics["examples"])))]
            case OpFailed(("samples",), reason) if self.requester:
                return [Send(self._pop_requester(now), SamplesUnavailable(self.slot, reason))]
            case Delivered(sender, EvaluationRequest(request_id, _, weights)):
                return [
                    RunOp(
                        "evaluate_local",
                        {"weights": weights},
                        ("evaluated", sender, *request_id),
                        {"slot": self.slot, "layers": ""},
                    )
                ]
            case OpCompleted(("evaluated", str(center), int(id_prefix), int(request_number)), _, metrics):
                return [Send(center, EvaluationResult((id_prefix, request_number), metrics))]
            case OpFailed(("evaluated", str(center), int(id_prefix), int(request_number)), reason):
                return [Send(center, EvaluationResult((id_prefix, request_number), reason=reason))]
        return []

    def waiting(self, now: float) -> Waiting | None:
        """Say what the job's status shows: an idle source waits for "a question", a request from the center."""
        return None if self.requester else Waiting("a question", since=self.waiting_since)

    def _pop_requester(self, now: float) -> str:
        """Return the task that asked for the samples, and start to wait for the next request."""
        requester = self.requester
        self.requester = ""
        self.waiting_since = now
        return requester


OPT = Handle("opt")
EVALUATION_TIMEOUT_S = 300.0
"""How long a federated evaluation waits for the next answer."""


class Center(Machine):
    """The task that collects the sources' samples once, trains on all of them, and closes the job's rounds.

    In the phase `starting` it makes the initial weights. `collecting` lasts until it has some samples and every live
    source has sent its own. In `training` it runs one op for each round, and pauses for any federated evaluation, which
    the sources run. The tag "rated" marks a central evaluation, which the center runs on the test data.

    It saves a checkpoint, which includes the samples, before the first round and after every round. After a crash it
    asks only for the samples that it lacks.
    """

    plan: Plan
    round_log: RoundLog = field(name="ledger")
    """Tracks the open round and the rounds that await their evaluation, and finishes or fails the job."""
    phase: Literal["starting", "collecting", "training"] = "starting"
    weights: Ref | None = None
    opt: Ref | None = None
    sources: dict[str, int] = field(default_factory=dict)
    """The slot of each live source, by task."""
    task_by_slot: dict[int, str] = field(default_factory=dict, name="owners")
    """The source of each slot, for all sources seen so far."""
    samples: dict[int, Ref] = field(default_factory=dict)
    example_counts: dict[int, int] = field(default_factory=dict, name="counts")
    waiting_since: float = field(default=0.0, name="since")
    evaluation: PeerEvaluations | UnsetType = UNSET
    """The federated evaluation of the round that has just ended, for which training waits."""

    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:
            return []
        commands = self._handle_event(event, now)
        if self.evaluation is UNSET:
            return commands
        return [*commands, *self._advance_evaluation(self.evaluation, event, now)]

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._set_roster(roster)
                return [RunOp("init", {}, ("init",), {"layers": ""})]  # an empty `layers` selects the whole model
            case Restored(_, roster):
                self._set_roster(roster)
                # With `latest`, a newer message of the same type to the same task makes this one obsolete.
                sample_requests: list[Command] = [
                    Send(task, SamplesRequest(), latest=True)
                    for task, slot in self.sources.items()
                    if slot not in self.samples
                ]
                return [*sample_requests, *self._train_if_ready()]
            case Joined(peer) if peer.role == "source":
                self.sources[peer.task] = peer.slot
                self.task_by_slot[peer.slot] = peer.task
                if peer.slot in self.samples or self.phase == "starting":
                    return []
                return [Send(peer.task, SamplesRequest(), latest=True)]
            # `False` means that no new instance of the task is about to join.
            case Left(peer, False) if peer.role == "source":
                self.sources.pop(peer.task, None)
                return self._train_if_ready()
            case Delivered(sender, Samples(slot, samples, examples)) if (
                slot not in self.samples and self.task_by_slot.get(slot) == sender
            ):
                self.samples[slot] = samples
                self.example_counts[slot] = examples
                return self._train_if_ready()
            case Delivered(sender, SamplesUnavailable(slot, reason)) if (
                slot not in self.samples and self.task_by_slot.get(slot) == sender
            ):
                return self.round_log.fail(f"slot {slot} does not share its samples: {reason}")
            case OpCompleted(("init",), refs):
                self.weights = refs["weights"]
                self.phase = "collecting"
                self.waiting_since = now
                return [Broadcast("source", SamplesRequest(), latest=True)]
            case OpCompleted(("trained", self.round_log.round), refs, metrics):
                return self._on_trained(refs, metrics, now)
            case OpCompleted(("rated", round_number), _, metrics):
                return self._on_evaluated(int(round_number), round_evaluation(metrics))
            case OpFailed((op_kind, *_), reason):
                return self.round_log.fail(f"{op_kind} failed in round {self.round_log.round}: {reason}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.evaluation is not UNSET:
            return self.evaluation.waiting("source")
        if self.phase != "collecting":
            return None
        awaited_tasks = tuple(task for task, slot in self.sources.items() if slot not in self.samples)
        return Waiting(
            "samples",
            len(self.samples),
            max(1, len(self.samples) + len(awaited_tasks)),
            awaited_tasks,
            self.waiting_since,
        )

    def progress(self) -> int:
        return self.round_log.round

    def _set_roster(self, roster: tuple[Peer, ...]) -> None:
        self.sources = {peer.task: peer.slot for peer in roster if peer.role == "source"}
        self.task_by_slot |= {slot: task for task, slot in self.sources.items()}

    def _train_if_ready(self) -> list[Command]:
        if self.phase != "collecting" or not self.samples:
            return []
        if any(slot not in self.samples for slot in self.sources.values()):
            return []
        self.phase = "training"
        return [SaveCheckpoint(0), self._training_op()]

    def _training_op(self) -> RunOp:
        assert self.weights is not None
        round_number = self.round_log.open()
        samples = {f"samples{slot}": self.samples[slot] for slot in sorted(self.samples)}
        refs = present_refs(weights=self.weights, **samples, opt=self.opt)
        return RunOp(
            "train_union",
            refs,
            ("trained", round_number),
            {"round": round_number, "steps": self.plan.round_steps},
            {"weights": Handle(f"weights{round_number}"), "opt": OPT},
        )

    def _on_trained(self, refs: dict[str, Ref], metrics: Metrics, now: float) -> list[Command]:
        self.weights = refs["weights"]
        self.opt = refs["opt"]
        round_number = self.round_log.round
        record = RoundRecord(
            round_number,
            now,
            len(self.samples),
            int(metrics["examples"]),
            {"loss": metrics["loss"], "samples": float(sum(self.example_counts.values()))},
        )
        loss_report = ReportMetric("loss", metrics["loss"])
        is_evaluated_centrally = self.round_log.is_evaluated_centrally(round_number)
        needs_evaluation = self.round_log.is_evaluated(round_number)
        # With `rate`, the round enters the history only once its evaluation is recorded.
        close_commands = self.round_log.close(record, rate=needs_evaluation, weights=self.weights)
        if self.round_log.awaits_evaluation(round_number) and not is_evaluated_centrally:
            self.evaluation = PeerEvaluations(EVALUATION_TIMEOUT_S)
            # A request's id is a pair of numbers. Here the round alone identifies it, so the first is always 0.
            return [
                loss_report,
                SaveCheckpoint(round_number),
                *self.evaluation.begin((0, round_number), round_number, self.weights, self.sources, now, "source"),
            ]
        commands: list[Command] = [loss_report, *close_commands, SaveCheckpoint(round_number)]
        if is_evaluated_centrally:
            commands.append(evaluation_op(round_number, self.weights))
        if not self.round_log.is_last_round:
            return [*commands, self._training_op()]
        return commands if is_evaluated_centrally else commands + self.round_log.finish(self.weights)

    def _advance_evaluation(self, evaluation: PeerEvaluations, event: Event, now: float) -> list[Command]:
        """Go on with the federated evaluation, and after it with the next round."""
        assert self.weights is not None
        round_number = self.round_log.round
        commands: list[Command] = []
        match event:
            case Restored():
                commands += evaluation.begin((0, round_number), round_number, self.weights, self.sources, now, "source")
            case Joined(peer) if peer.role == "source":
                commands += evaluation.ask_again(peer.task, round_number, self.weights, now)
            case Left(peer, False):
                evaluation.on_left(peer.task, self.round_log.rounds, now)
            case Delivered(sender, EvaluationResult(reason=reason) as answer) if sender in self.sources:
                if reason:
                    return self.round_log.fail(f"{sender} cannot evaluate the model: {reason}")
                evaluation.receive_answer(sender, answer, now)
        if (metrics_by_task := evaluation.pop_finished(now).get(round_number)) is None:
            return [*commands, SetTimer(min(evaluation.wake_times()))]
        metrics_by_slot = {
            slot: metrics_by_task[task] for slot, task in sorted(self.task_by_slot.items()) if task in metrics_by_task
        }
        self.evaluation = UNSET
        commands += self._on_evaluated(round_number, federated_metrics(metrics_by_slot, self.round_log.metrics))
        return commands if self.round_log.is_last_round else [*commands, self._training_op()]

    def _on_evaluated(self, round_number: int, metrics: Metrics) -> list[Command]:
        commands = self.round_log.record_evaluation(round_number, metrics)
        if not commands or round_number < self.round_log.rounds:
            return commands
        assert self.weights is not None
        return [*commands, *self.round_log.finish(self.weights)]
