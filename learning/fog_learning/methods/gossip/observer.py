"""The observer of gossip (decentralised SGD), which records the rounds, evaluates models, and builds the job's result.

A report may include a *sketch*, a small random projection of the peer's model. From the sketches the observer estimates
the *consensus error*, the largest distance of a model from the mean.
"""

from __future__ import annotations

import random
import zlib
from typing import Final

from msgspec import UNSET, Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Finish,
    Joined,
    Left,
    Machine,
    Metrics,
    OpCompleted,
    OpFailed,
    OpParams,
    Peer,
    Ref,
    Restored,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Waiting,
)
from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.evaluation.evaluation_sums import federated_metrics, round_evaluation
from fog_learning.core.evaluation.source_contributions import without_breakdowns
from fog_learning.core.round_log import RoundLog
from fog_learning.methods.gossip.final_model import RESULT_TAG, FinalModelCollector
from fog_learning.methods.gossip.messages import ModelReply, ModelRequest, PeerFailed, Plan, RoundReport
from fog_learning.protocols.evaluator.federated import PeerEvaluations
from fog_learning.protocols.evaluator.remote import EvaluationResult, RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds import result_origin
from fog_learning.protocols.rounds.op_inputs import evaluation_op
from fog_learning.protocols.rounds.strikes import MAX_EXAMPLES
from fog_learning.protocols.rounds.timers import timer_commands
from fog_learning.protocols.rounds.train_metrics import LOSS, mean_metrics, train_metrics

MAX_SKETCHES: Final = 128
"""How many sketches the observer keeps for future rounds.

It keeps more if the peers' graph lets one peer run further ahead of another. After an outage, the reports of hundreds
of rounds arrive in any order. Rounds further ahead then get no consensus error, which keeps the state small.
"""

MAX_EVALUATION_LAG: Final = 16
"""By how many rounds an evaluated model may be newer than the round whose record shows the evaluation.

After an outage the peers are far ahead. Older rounds then get no evaluation, and later ones do not wait for it.
"""

CONSENSUS_ERROR: Final = "consensus_error"
REQUEST_ID_GAP: Final = 1 << 20
"""How many request ids a stopped observer skips.

It resumes from a checkpoint, after which it may have made requests whose answers describe other models.
"""


class PeerData(Struct, array_like=True):
    """What the observer knows of a peer's data."""

    slot: int
    declared_rows: int
    """The number of training examples that its node declared before the job began, or 0 if it is unknown."""
    reported_examples: int = 0
    """The example count in the peer's newest report that had any."""

    def weight(self, claimed_examples: int) -> int:
        """Return the example count by which the peer's model is weighted, which is capped at its declared rows."""
        examples = claimed_examples or self.reported_examples or self.declared_rows or 1
        limit = self.declared_rows or MAX_EXAMPLES - 1
        return min(examples, limit)


class Observer(Machine):
    """The task that records the peers' progress. No peer ever waits for it.

    It closes a round and saves a checkpoint once all live peers have reported that round. It then measures the
    consensus error from the peers' sketches. If the round is due for evaluation, it asks a random peer for its model
    and evaluates that (the op tag "rated"). Until then the round's record, whose `numbers` are its metrics, stays in
    `round_log.unrated`, the rounds that are not yet evaluated.

    After the last round, `collector` averages the models of all peers. The job finishes when that result has been
    evaluated. After a crash, the observer repeats its open model requests and starts the final collection again.
    """

    round_log: RoundLog = field(name="ledger")
    seed: int
    live_peer_progress: dict[str, int] = field(default_factory=dict, name="peers")
    """For each live peer, the newest round up to which all its reports have arrived."""
    progress_by_peer: dict[str, int] = field(default_factory=dict, name="told")
    """The same for all peers so far, including those that have left."""
    early_spans: dict[str, list[tuple[int, int]]] = field(default_factory=dict, name="ahead")
    """For each peer, the (first, last) rounds of reports that overtook earlier ones, as they may after an outage."""
    reports: dict[int, dict[str, RoundReport]] = field(default_factory=dict)
    model_requests: dict[int, str] = field(default_factory=dict, name="asked")
    """For each round before the last, the peer whose model is awaited, or "" if there was no live peer to ask."""
    result: Ref | None = None
    waiting_since: float = field(default=0.0, name="since")
    remote_evaluation: RemoteEvaluation | None = field(default=None, name="remote")
    """If another node runs the central evaluations, the requests to it."""
    wait_s: float = Plan().wait_s
    """How long to wait for a peer's final model, or for its part of a federated evaluation."""
    peer_data: dict[str, PeerData] = field(default_factory=dict, name="owners")
    """What is known about the data of every peer so far."""
    instance_id: int = field(default=0, name="instance")
    """Identifies this instance of the observer in the ids of its evaluation requests."""
    collector: FinalModelCollector | None = field(default=None, name="collection")
    evaluations: PeerEvaluations | None = None
    """The open federated evaluations, in which every peer evaluates one model on its held-out examples."""

    @property
    def round(self) -> int:
        """The number of rounds that all live peers have finished."""
        return self.round_log.round

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """Make the newest closed round the last, and collect the models that the peers have by now."""
        self._set_roster(roster)
        if not self.round or not self.live_peer_progress:
            return [Finish(why=f"{reason}; there was no model yet")]
        if self.remote_evaluation is not None:
            self.remote_evaluation.set_roster(roster)
            self.remote_evaluation.requests = []
            self.remote_evaluation.request_count += REQUEST_ID_GAP
        self.round_log.rounds = self.round
        self.model_requests = {}
        self.evaluations = None
        reopen_commands = self.round_log.reopen(self.round, now)
        # The record may hold the evaluation of a single peer's model, so keep only its training metrics.
        record = self.round_log.unrated[self.round]
        training_metrics = {name: value for name, value in record.numbers.items() if name in (LOSS, CONSENSUS_ERROR)}
        training_metrics |= train_metrics(record.numbers)
        self.round_log.unrated[self.round] = replace(record, numbers=training_metrics)
        self._start_final_collection(now)
        return [*reopen_commands, *self._advance_pending_work(now)]

    @evaluated_remotely  # sends "evaluate" ops to a separate evaluator node, if the job has one
    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:
            return []
        return [*self._handle_event(event, now), *self._advance_pending_work(now)]

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._set_roster(roster)
                self.waiting_since = now
            case Restored(_, roster):
                self._set_roster(roster)
                # In a checkpoint of an older foglearn release, one peer may have been asked for the last round's model.
                self.model_requests.pop(self.round_log.rounds, None)
                self.evaluations = None
                commands = self._request_models(list(self.model_requests))
                # The ops for rounds before the checkpoint are lost, so those rounds get no consensus error.
                awaited_rounds = set(self.model_requests)
                if self.remote_evaluation:
                    awaited_rounds.update(request.round for request in self.remote_evaluation.requests)
                for round_number in list(self.round_log.unrated):
                    if round_number < self.round and round_number not in awaited_rounds:
                        commands += self._on_error_measured(round_number, None, now)
                if self.round_log.is_last_round:
                    self._start_final_collection(now)
                return commands + self._close_finished_rounds(now)
            case Joined(peer) if peer.role == "peer":
                self._add_peer(peer)
                self.live_peer_progress = dict(
                    sorted([*self.live_peer_progress.items(), (peer.task, self._reported_up_to(peer.task))])
                )
                if self.collector is not None:
                    self.collector.on_joined(peer.task)
                repeated_evaluations = []
                if self.evaluations and self.result:
                    repeated_evaluations = self.evaluations.ask_again(peer.task, self.round, self.result, now)
                return [*self._repeat_lost_requests(), *repeated_evaluations]
            case Left(peer) if peer.role == "peer":
                self.live_peer_progress.pop(peer.task, None)
                if self.collector is not None:
                    self.collector.on_left(peer.task, now)
                if self.evaluations is not None:
                    self.evaluations.on_left(peer.task, self.round_log.rounds, now)
                return [*self._repeat_lost_requests(), *self._close_finished_rounds(now)]
            case Delivered(sender, RoundReport() as report) if sender in self.live_peer_progress:
                self._record_report(sender, report)
                if report.round > self.round:
                    peer_count = len(self.live_peer_progress)
                    # The rounds ahead for which sketches are kept. On a ring, a peer can lead by half the peers.
                    max_lead = max(peer_count // 2, MAX_SKETCHES // peer_count)
                    is_far_ahead = report.round - self.round - 1 > max_lead
                    self.reports.setdefault(report.round, {}).setdefault(
                        sender, replace(report, sketch=None) if is_far_ahead else report
                    )
                return self._close_finished_rounds(now)
            case Delivered(sender, ModelReply(self.round, weights, last_trained_round, examples)) if (
                self.collector and sender in self.peer_data
            ):
                self.collector.receive_model(
                    sender, weights if last_trained_round else None, self.peer_data[sender].weight(examples)
                )
            case Delivered(sender, ModelReply(round_number, weights, last_trained_round)) if (
                self.model_requests.get(round_number) == sender
            ):
                del self.model_requests[round_number]
                is_model_too_new = last_trained_round - round_number > MAX_EVALUATION_LAG
                if is_model_too_new or not self.round_log.awaits_evaluation(round_number):
                    return self._on_evaluated(round_number, {})
                # These values only say whose model is evaluated, so the commands that would report them are dropped.
                self.round_log.add_metrics(
                    round_number, result_origin.encode_single_peer(self.peer_data[sender].slot, last_trained_round)
                )
                self.round_log.hold_model(round_number, weights)
                return self._start_evaluation(round_number, weights, now)
            case Delivered(sender, EvaluationResult() as answer) if self.evaluations is not None:
                self.evaluations.receive_answer(sender, answer, now)
            # Fail the job, or the peer's neighbours would wait for ever.
            case Delivered(sender, PeerFailed(reason)) if sender in self.live_peer_progress:
                return self.round_log.fail(f"{sender} cannot continue: {reason}")
            case OpCompleted(("spread", round_number), _, metrics):
                return self._on_error_measured(int(round_number), metrics["error"], now)
            case OpCompleted(("rated", round_number), _, metrics):
                return self._on_evaluated(int(round_number), round_evaluation(metrics))
            case OpCompleted(tag, refs) if tag == (RESULT_TAG, "mean"):
                unanswered = self.model_requests
                self.model_requests = {}
                self.result = refs["weights"]
                skipped_evaluations: list[Command] = []
                for round_number in unanswered:
                    skipped_evaluations += self._on_evaluated(round_number, {})
                return [*skipped_evaluations, *self._start_evaluation(self.round, self.result, now)]
            case OpCompleted(tag) | OpFailed(tag) if (
                tag[0] == RESULT_TAG and self.collector is not None and not self.collector.is_closed
            ):
                if problem := self.collector.on_op_ended(event):
                    return self.round_log.fail(problem)
            case OpFailed((op_kind, *_), reason):
                activities = {"rated": "the evaluation", RESULT_TAG: "averaging the peers' models"}
                activity = activities.get(str(op_kind), "measuring the disagreement")
                return self.round_log.fail(f"{activity} failed: {reason}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.collector and (status := self.collector.waiting()):
            return status
        if self.remote_evaluation and (status := self.remote_evaluation.waiting(self.round_log)):
            return status
        if self.round_log.is_last_round:
            return self.evaluations.waiting() if self.evaluations else None
        if not self.live_peer_progress:
            return Waiting("peers", 0, 1, (), self.waiting_since)
        lagging_peers = tuple(
            name for name, round_number in self.live_peer_progress.items() if round_number <= self.round
        )
        return Waiting(
            f"round {self.round + 1} of all peers",
            len(self.live_peer_progress) - len(lagging_peers),
            len(self.live_peer_progress),
            lagging_peers,
            self.waiting_since,
        )

    def status_note(self) -> str:
        return "" if self.remote_evaluation is None else self.remote_evaluation.status_note

    def progress(self) -> int:
        return self.round

    def _set_roster(self, roster: tuple[Peer, ...]) -> None:
        self.live_peer_progress = {
            peer.task: self._reported_up_to(peer.task)
            for peer in sorted(roster, key=lambda peer: peer.task)
            if peer.role == "peer"
        }
        for peer in roster:
            if peer.role == "peer":
                self._add_peer(peer)
            elif peer.role == "observer":
                # `since` changes when the task is placed anew, and `incarnation` when its process restarts.
                self.instance_id = zlib.crc32(f"{peer.since}/{peer.incarnation}".encode())

    def _add_peer(self, peer: Peer) -> None:
        self.peer_data.setdefault(peer.task, PeerData(peer.slot, peer.examples))

    def _reported_up_to(self, name: str) -> int:
        return max(self.round, self.progress_by_peer.get(name, 0))

    def _record_report(self, name: str, report: RoundReport) -> None:
        # A peer that has skipped rounds sends one report for all of them.
        spans = sorted([*self.early_spans.get(name, ()), (report.first_skipped_round or report.round, report.round)])
        newest = self._reported_up_to(name)
        for first, last in spans:
            if first <= newest + 1:
                newest = max(newest, last)
        self.progress_by_peer[name] = self.live_peer_progress[name] = newest
        self.peer_data[name].reported_examples = report.examples or self.peer_data[name].reported_examples
        self.early_spans[name] = [(first, last) for first, last in spans if last > newest]

    def _close_finished_rounds(self, now: float) -> list[Command]:
        commands: list[Command] = []
        while (
            not self.round_log.is_last_round
            and self.live_peer_progress
            and min(self.live_peer_progress.values()) > self.round
        ):
            self.round_log.open()
            self.waiting_since = now
            reports = [report for _, report in sorted(self.reports.pop(self.round, {}).items()) if report.examples]
            total_examples = sum(report.examples for report in reports)
            metrics = mean_metrics((report.examples, report.metrics) for report in reports)
            record = RoundRecord(self.round, now, len(reports), total_examples, metrics)
            self.round_log.close(record, rate=True)  # the record awaits an evaluation
            commands.append(SaveCheckpoint(self.round))
            refs = {f"sketch{i}": report.sketch for i, report in enumerate(reports) if report.sketch is not None}
            if 1 < len(refs) == len(reports):
                # The op divides sketch i by the param m{i}. These sketches are of unscaled models, so that is 1.
                params: OpParams = {f"m{i}": 1 for i in range(len(reports))}
                # A sketch is exact if the model is so small that the sketch is the model itself.
                params["exact"] = int(all(report.is_exact for report in reports))
                # The op "spread" estimates the consensus error.
                commands.append(RunOp("spread", refs, ("spread", self.round), params))
            else:
                commands += self._on_error_measured(self.round, None, now)
            overdue_rounds = [number for number in self.model_requests if number < self.round - MAX_EVALUATION_LAG]
            for round_number in overdue_rounds:
                del self.model_requests[round_number]
                commands += self._on_evaluated(round_number, {})
        return commands

    def _on_error_measured(self, round_number: int, error: float | None, now: float) -> list[Command]:
        if not self.round_log.awaits_evaluation(round_number):
            return []
        metric_commands: list[Command] = []
        if error is not None:
            metric_commands = self.round_log.add_metrics(round_number, {CONSENSUS_ERROR: error})
        if round_number < self.round_log.rounds:
            if self.round_log.is_evaluated(round_number):
                return [*metric_commands, *self._request_models([round_number])]
            return [*metric_commands, *self._on_evaluated(round_number, {})]
        if self.collector is None:
            self._start_final_collection(now)
        return metric_commands

    def _request_models(self, round_numbers: list[int]) -> list[Command]:
        peers = list(self.live_peer_progress)
        for number in round_numbers:
            rng = random.Random(f"ask/{self.seed}/{number}/{len(peers)}")
            self.model_requests[number] = rng.choice(peers) if peers else ""
        return [Send(self.model_requests[number], ModelRequest(number)) for number in round_numbers if peers]

    def _repeat_lost_requests(self) -> list[Command]:
        return self._request_models(
            [number for number, name in self.model_requests.items() if name not in self.live_peer_progress]
        )

    def _start_final_collection(self, now: float) -> None:
        """Start collecting the result. Peers that finished the last round and then left are awaited for a while."""
        # The observer can run a Learner only if it evaluates on its own node.
        # Otherwise it cannot build a model, and takes a peer's as the template against which the others are checked.
        has_learner = self.round_log.metrics is not UNSET and self.round_log.metrics.has_learner
        template_from_peer = has_learner and not self.round_log.evaluation.at_root
        self.collector = FinalModelCollector(self.round, self.wait_s, template_from_peer, now)
        self.result = None
        for name in sorted(self.peer_data, key=lambda name: self.peer_data[name].slot):
            if name in self.live_peer_progress:
                self.collector.on_joined(name)
            elif self.progress_by_peer.get(name, 0) >= self.round:
                self.collector.on_left(name, now)

    def _advance_pending_work(self, now: float) -> list[Command]:
        """Advance the federated evaluations and the final collection, and set the timer for their deadlines."""
        commands: list[Command] = []
        finished = self.evaluations.pop_finished(now) if self.evaluations and not self.round_log.over else {}
        for round_number, metrics_by_peer in finished.items():
            by_slot = {self.peer_data[name].slot: peer_metrics for name, peer_metrics in metrics_by_peer.items()}
            commands += self._on_evaluated(
                round_number, federated_metrics(dict(sorted(by_slot.items())), self.round_log.metrics)
            )
        if self.round_log.over:
            return commands
        if (collector := self.collector) is not None:
            commands += collector.advance(now)
            if (
                collector.is_empty
                and collector.first_refusal
                and all(collector.outcomes.get(name) in ("refused", "untrained") for name in self.live_peer_progress)
            ):
                return self.round_log.fail(f"no peer has a model for the result: {collector.first_refusal}")
            if (
                collector.is_empty
                and self.progress_by_peer
                and all(collector.outcomes.get(name) == "untrained" for name in self.progress_by_peer)
            ):
                return self.round_log.fail("no peer has a model for the result: all have lost their checkpoints")
        wake_times = self.collector.wake_times() if self.collector else []
        wake_times += self.evaluations.wake_times() if self.evaluations else []
        return commands + timer_commands(*wake_times)

    def _start_evaluation(self, round_number: int, weights: Ref, now: float) -> list[Command]:
        match self.round_log.evaluation.where:
            case "central":
                return [evaluation_op(round_number, weights)]
            case "federated":
                self.evaluations = self.evaluations or PeerEvaluations(self.wait_s)
                # The result has the id 0, because a stopped job's last round may already have evaluated another model.
                request_id = (
                    self.instance_id,
                    round_number if round_number < self.round_log.rounds else 0,
                )
                return self.evaluations.begin(request_id, round_number, weights, self.live_peer_progress, now)
            case _:
                return self._on_evaluated(round_number, {})

    def _on_evaluated(self, round_number: int, metrics: Metrics) -> list[Command]:
        # If no model was evaluated, drop the breakdowns (per-node details), which name the peer whose model it was.
        record = self.round_log.unrated.get(round_number)
        if not metrics and record is not None:
            self.round_log.unrated[round_number] = replace(record, numbers=without_breakdowns(record.numbers))
        commands = self.round_log.record_evaluation(round_number, metrics)
        if not commands or self.round_log.unrated or self.result is None or self.collector is None:
            return commands
        # Per-class results of an earlier round describe one peer's model, not the job's result.
        if self.round_log.classes and self.round_log.classes[0] != self.round:
            self.round_log.classes = UNSET
        (finish,) = self.round_log.finish(self.result)
        assert isinstance(finish, Finish)
        outcome_values = result_origin.encode_peer_parts(
            {self.peer_data[name].slot: outcome for name, outcome in self.collector.outcomes.items()}
        )
        final_metrics = finish.numbers
        if len(final_metrics) + len(outcome_values) > MAX_ITEMS:
            final_metrics = without_breakdowns(final_metrics)
        return [*commands, replace(finish, numbers=final_metrics | outcome_values)]
