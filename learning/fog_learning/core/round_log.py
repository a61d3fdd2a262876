"""The round log, which tracks rounds from their opening until they enter the job's history.

It belongs to the job's root.
"""

from __future__ import annotations

from itertools import islice
from math import isfinite

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import CloseRound, Command, Finish, Metrics, Ref, ReportMetric, RoundRecord
from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.evaluation.anomaly_scores import THRESHOLD, count_above, histogram_of, with_threshold
from fog_learning.core.evaluation.average_precision import class_values_of
from fog_learning.core.evaluation.baselines import baselines_of
from fog_learning.core.evaluation.class_counts import (
    confusion_matrix_or_class_totals,
    extract_counts,
    with_count_prefix,
)
from fog_learning.core.evaluation.evaluation_sums import PER_SLOT_PREFIX
from fog_learning.core.evaluation.job_metrics import CLASS_COUNTS_ROUND, JobMetrics
from fog_learning.core.evaluation.report_counts import (
    REPORT_EXAMPLES,
    REPORT_FALSE_ALARMS,
    REPORT_ROUND,
    SLOT_EXAMPLES_PREFIX,
    report_counts_of,
    without_report_counts,
)
from fog_learning.core.evaluation.source_contributions import without_breakdowns
from fog_learning.job.sections import Evaluation


class RoundLog(Struct):
    """The open round, the closed rounds that are not yet in the history, and the models that the job keeps.

    The root's state machine holds this as a plain value, so it is checkpointed and restored with the machine. Its
    methods do no I/O; they return commands for the root to pass on. In the names of the stored fields, "rated" means
    evaluated.

    A round goes through these phases:

    1. It is open from `open` until `close`.
    2. If it is to be evaluated, it waits in `unrated` until `record_evaluation` or `skip_evaluations`. Its model waits
       in `held`, if the job may want to keep it.
    3. Its record is now complete, and waits in `rated` while an older round still awaits its evaluation.
    4. It leaves the log in a CloseRound command, which adds it to the job's history.

    Evaluations may arrive in any order, but rounds leave in order. The log therefore does not grow with the number of
    rounds. `finish` or `fail` ends the job.
    """

    rounds: int
    """Number of rounds of the job."""
    evaluation: Evaluation
    """The job's settings for evaluation: where and how often it happens, and which models are kept."""
    round: int = 0
    """The open round, or the last closed one."""
    unrated: dict[int, RoundRecord] = field(default_factory=dict)
    """The closed rounds that await their evaluation."""
    rated: dict[int, RoundRecord] = field(default_factory=dict)
    """The complete rounds that wait for the evaluation of an older one."""
    newest: RoundRecord | None = None
    """The complete round with the highest number."""
    judge: str = ""
    """The name of the metric that decides the best round. It is empty if the job keeps no best model."""
    more: bool = True
    """Whether a larger value of that metric is better."""
    held: dict[int, Ref] = field(default_factory=dict)
    """The models of rounds that await their evaluation, if the job may keep them."""
    kept: dict[int, Ref] = field(default_factory=dict)
    """The models of earlier rounds that the job keeps. They are delivered with its result."""
    best: tuple[int, float] | None = None
    """The number and the metric value of the best round so far."""
    over: bool = False
    """Whether the job has finished or failed. The root then ignores all further events."""
    metrics: JobMetrics | UnsetType = UNSET
    """The metrics that the job has chosen, or UNSET if it has only those of its loss."""
    classes: tuple[int, Metrics] | UnsetType = UNSET
    """The round and the class counts (confusion matrix or per-class totals) of the newest evaluation that has any.

    They go with the result, not with a record.
    """
    object_classes: tuple[int, Metrics] | UnsetType = UNSET
    """Like `classes`, for the values of a detector's classes."""
    report_counts: tuple[int, dict[str, int]] | UnsetType = UNSET
    """Like `classes`, for the counts behind the model's report. Integers keep the checkpoints small."""

    def open(self) -> int:
        """Open the next round and return its number, counted from 1."""
        self.round += 1
        return self.round

    @property
    def displayed_round(self) -> int:
        """The round to show to users. An extra round that only evaluates the result is shown as the last one."""
        return min(self.round, self.rounds)

    @property
    def is_last_round(self) -> bool:
        """Whether the open round is the job's last, or an extra one that only evaluates the result."""
        return self.round >= self.rounds

    @property
    def keeps_models(self) -> bool:
        """Whether the job keeps models of earlier rounds."""
        return bool(self.judge) or self.evaluation.keep_every is not None

    @property
    def latest_metrics(self) -> Metrics:
        """The metrics of the newest complete round. They are empty before the first."""
        return {} if self.newest is None else dict(self.newest.numbers)

    @property
    def unlisted_rounds(self) -> list[RoundRecord]:
        """The closed rounds that have not entered the history yet, in order."""
        return [record for _, record in sorted((self.rated | self.unrated).items())]

    def is_evaluated(self, round_number: int) -> bool:
        """Whether the job evaluates the weights of that round, at any place."""
        return round_number >= 1 and self.evaluation.is_due(round_number, self.rounds)

    def is_evaluated_centrally(self, round_number: int) -> bool:
        """Whether the root evaluates the weights of that round."""
        return self.evaluation.where == "central" and self.is_evaluated(round_number)

    def close(self, record: RoundRecord, rate: bool = False, weights: Ref | None = None) -> list[Command]:
        """Close a round, and return a CloseRound for each round that can now enter the history.

        Args:
            record: The round's record.
            rate: Whether the round must wait for `record_evaluation`.
            weights: The round's full model, which the job may keep. It can also be given to `record_evaluation`.
        """
        if rate:
            self.unrated[record.round] = record
            self.hold_model(record.round, weights)
            return []
        return self._add_complete_record(record)

    def hold_model(self, round_number: int, weights: Ref | None) -> None:
        """Hold the model of a round until its evaluation shows whether the job keeps it."""
        if (
            weights is not None
            and round_number < self.rounds
            and (self.judge or self._is_periodically_kept(round_number))
        ):
            self.held[round_number] = weights

    def record_evaluation(
        self,
        round_number: int,
        metrics: Metrics = {},  # noqa: B006 - never changed
        weights: Ref | None = None,
    ) -> list[Command]:
        """Add the evaluation of a closed round, and return the commands that close rounds and report its metrics.

        `weights` is the round's model, if it is not held already. No commands are returned for a round that does not
        await an evaluation.
        """
        # An anomaly detector's histogram of scores is replaced by the threshold that follows from it.
        histogram = histogram_of(metrics)
        metrics = with_threshold(metrics, self.evaluation.false_alarm_share)
        report_counts = report_counts_of(metrics)
        if histogram and THRESHOLD in metrics:
            report_counts[REPORT_FALSE_ALARMS] = count_above(histogram, metrics[THRESHOLD])
        if REPORT_EXAMPLES in report_counts and self._supersedes(round_number, self.report_counts):
            self.report_counts = (round_number, {name: int(count) for name, count in report_counts.items()})
        metrics = without_report_counts(metrics)
        if class_values := class_values_of(metrics):
            if self._supersedes(round_number, self.object_classes):
                self.object_classes = (round_number, class_values)
            metrics = {name: value for name, value in metrics.items() if name not in class_values}
        if self.metrics is not UNSET:
            class_counts = confusion_matrix_or_class_totals(extract_counts(metrics))
            if class_counts and self._supersedes(round_number, self.classes):
                self.classes = (round_number, class_counts)
            metrics = self.metrics.for_round_record(metrics)
        self.hold_model(round_number, weights)
        self._keep_if_wanted(round_number, metrics.get(self.judge))
        record = self.unrated.pop(round_number, None)
        if record is None:
            return []
        # Breakdowns, the values for single nodes or classes, are only recorded.
        metric_reports: list[Command] = [
            ReportMetric(name, metrics[name]) for name in sorted(without_breakdowns(metrics))
        ]
        # A ReportMetric becomes a monitoring gauge, whose name a user's own code (a Learner) must not choose.
        if metric_reports and self.metrics is not UNSET and self.metrics.has_learner:
            metric_reports = [ReportMetric("evaluated_round", float(round_number))]
        return [*self._add_complete_record(replace(record, numbers={**record.numbers, **metrics})), *metric_reports]

    def add_metrics(self, round_number: int, metrics: Metrics) -> list[Command]:
        """Add metrics to a closed round that still awaits its evaluation, and report them."""
        record = self.unrated[round_number]
        self.unrated[round_number] = replace(record, numbers={**record.numbers, **metrics})
        return [ReportMetric(name, metrics[name]) for name in sorted(metrics)]

    def reopen(self, round_number: int, now: float) -> list[Command]:
        """Wait for a new evaluation of this round, the newest closed one, and stop waiting for all others."""
        close_commands: list[Command] = [
            CloseRound(record) for record in self.unlisted_rounds if record.round != round_number
        ]
        self.unrated = {round_number: self.record(round_number) or RoundRecord(round_number, now)}
        self.rated = {}
        self.held = {}
        return close_commands

    def skip_evaluations(self) -> list[Command]:
        """Stop waiting for evaluations, and complete the waiting rounds without one."""
        return [command for round_number in sorted(self.unrated) for command in self.record_evaluation(round_number)]

    def awaits_evaluation(self, round_number: int) -> bool:
        return round_number in self.unrated

    def record(self, round_number: int) -> RoundRecord | None:
        """Return the record of a closed round if it is still in the log or is the newest, and otherwise None."""
        newest = self.newest if self.newest is not None and self.newest.round == round_number else None
        return self.unrated.get(round_number) or self.rated.get(round_number) or newest

    def finish(self, weights: Ref) -> list[Command]:
        """Finish the job with these weights and the `result_metrics`."""
        self.over = True
        return [Finish({"weights": weights}, self.result_metrics)]

    @property
    def result_metrics(self) -> Metrics:
        """The metrics of the newest round, with the newest class counts and the counts for the model's report."""
        metrics = self.latest_metrics
        if self.classes is not UNSET:
            counts_round, class_counts = self.classes
            counts = {CLASS_COUNTS_ROUND: float(counts_round), **with_count_prefix(class_counts)}
            configured_values = {}
            if self.metrics is not UNSET:
                # `formulas` is keyed by the names of the metrics that the job has chosen.
                configured_values = {name: metrics[name] for name in self.metrics.formulas if name in metrics}
            # A message holds only MAX_ITEMS values, so the metrics that the job has chosen go first.
            by_priority = configured_values | without_breakdowns(metrics) | baselines_of(metrics)
            metrics = dict(islice(by_priority.items(), MAX_ITEMS - len(counts))) | counts
        if self.object_classes is not UNSET:
            values_round, class_values = self.object_classes
            metrics = without_breakdowns(metrics) | {CLASS_COUNTS_ROUND: float(values_round)} | class_values
        return self._with_report_counts(metrics)

    def _supersedes(self, round_number: int, stored: tuple[int, object] | UnsetType) -> bool:
        """Whether this round awaits its evaluation, and is no older than the round of the stored counts."""
        return round_number in self.unrated and (stored is UNSET or round_number >= stored[0])

    def _with_report_counts(self, metrics: Metrics) -> Metrics:
        """Add the counts for the model's report to the metrics of the result, as far as they fit into a message."""
        if self.report_counts is UNSET:
            return metrics
        counts_round, stored_counts = self.report_counts
        counts = {REPORT_ROUND: float(counts_round)} | {name: float(count) for name, count in stored_counts.items()}
        totals = {name: count for name, count in counts.items() if not name.startswith(SLOT_EXAMPLES_PREFIX)}
        # The values of single slots give way, because the job's history has them too.
        without_slots = {name: value for name, value in metrics.items() if not name.startswith(PER_SLOT_PREFIX)}
        candidates = (metrics | counts, without_slots | counts, without_slots | totals)
        return next((candidate for candidate in candidates if len(candidate) <= MAX_ITEMS), metrics)

    def fail(self, why: str) -> list[Command]:
        """Fail the job. `why` is the reason that the user sees."""
        self.over = True
        return [Finish(why=why)]

    def _is_periodically_kept(self, round_number: int) -> bool:
        return self.evaluation.keep_every is not None and round_number % self.evaluation.keep_every == 0

    def _keep_if_wanted(self, round_number: int, score: float | None) -> None:
        """Keep the held model of a round if it is the best so far, or one of `keep_every`."""
        weights = self.held.pop(round_number, None)
        has_model = weights is not None or round_number >= self.rounds  # the last round's model is the result
        if has_model and score is not None and isfinite(score) and self._beats_best(score):
            if self.best is not None and not self._is_periodically_kept(self.best[0]):
                self.kept.pop(self.best[0], None)
            self.best = (round_number, score)
        is_best = self.best is not None and self.best[0] == round_number
        if weights is not None and (self._is_periodically_kept(round_number) or is_best):
            self.kept[round_number] = weights

    def _beats_best(self, score: float) -> bool:
        if self.best is None:
            return True
        _, best_score = self.best
        return score > best_score if self.more else score < best_score

    def _add_complete_record(self, record: RoundRecord) -> list[Command]:
        """Add a complete record, and return a CloseRound for each round before the oldest unevaluated one."""
        if self.newest is None or record.round >= self.newest.round:
            self.newest = record
        self.rated[record.round] = record
        # If no round awaits an evaluation, the default is higher than any round, so all of them leave.
        oldest_pending_round = min(self.unrated, default=record.round + self.rounds + 1)
        complete_rounds = sorted(round_number for round_number in self.rated if round_number < oldest_pending_round)
        return [CloseRound(self.rated.pop(round_number)) for round_number in complete_rounds]
