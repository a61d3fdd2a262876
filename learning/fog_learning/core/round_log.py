"""Ledger of a job's rounds: open, close, rate, finish, fail. A plain value that a root holds.

A round with a rating to come stays here until the rating has come; rounds leave in order (`Close`), so the ledger does not grow
with the number of rounds.
"""

from __future__ import annotations

from itertools import islice
from math import isfinite

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Close, Command, Finish, Measure, Numbers, Ref, RoundRecord
from fog_common.wire.types import FEW
from fog_learning.core.anomaly_scores import with_threshold
from fog_learning.core.class_counts import as_counts, counts_of, in_one_form
from fog_learning.core.job_metrics import COUNTED_ROUND, JobMetrics
from fog_learning.core.source_contributions import without_parts
from fog_learning.job.sections import Evaluation


class Ledger(Struct):
    rounds: int
    """Number of rounds of the job."""
    evaluation: Evaluation
    round: int = 0
    """The open round, or the last closed one."""
    unrated: dict[int, RoundRecord] = field(default_factory=dict)
    """Closed rounds that wait for their rating."""
    rated: dict[int, RoundRecord] = field(default_factory=dict)
    """Closed rounds that wait for the rating of an older one."""
    newest: RoundRecord | None = None
    """The closed, rated round with the highest number."""
    judge: str = ""
    """The number by which ratings are compared; '' = the job keeps no best model."""
    more: bool = True
    """A larger `judge` is better."""
    held: dict[int, Ref] = field(default_factory=dict)
    """Models of rounds that wait for their rating, if the job may keep them."""
    kept: dict[int, Ref] = field(default_factory=dict)
    """Models of earlier rounds that the job keeps; the host hands them in with the result."""
    best: tuple[int, float] | None = None
    """(round, its `judge`) of the best rating so far."""
    over: bool = False
    """The job has finished or failed, and the root ignores all further events."""
    metrics: JobMetrics | UnsetType = UNSET
    """UNSET: the job has only the metrics of its loss."""
    classes: tuple[int, Numbers] | UnsetType = UNSET
    """(round, counts of classes) of the newest evaluation that has any. They go with the result, and are in no round's record."""

    def open(self) -> int:
        """Begin the next round; returns its number, from 1."""
        self.round += 1
        return self.round

    @property
    def shown(self) -> int:
        """The round for a person; the last one, if the open round only rates the result."""
        return min(self.round, self.rounds)

    @property
    def last(self) -> bool:
        """Whether the open round is the job's last, or only rates the result."""
        return self.round >= self.rounds

    @property
    def keeps(self) -> bool:
        """Whether the job keeps models of earlier rounds."""
        return bool(self.judge) or self.evaluation.keep_every is not None

    @property
    def numbers(self) -> Numbers:
        """Numbers of the newest closed round; {} before the first."""
        return {} if self.newest is None else dict(self.newest.numbers)

    def rates(self, number: int) -> bool:
        """Whether the job evaluates the weights of that round, at any place."""
        return number >= 1 and self.evaluation.where != "none" and (number % self.evaluation.every == 0 or number >= self.rounds)

    def rates_here(self, number: int) -> bool:
        """Whether the root evaluates the weights of that round."""
        return self.evaluation.where == "central" and self.rates(number)

    def close(self, record: RoundRecord, rate: bool = False, weights: Ref | None = None) -> list[Command]:
        """Close a round. rate: its rating follows by `rate`. weights: the whole model of the round, which the job may keep; None: see `rate`."""
        if rate:
            self.unrated[record.round] = record
            self.hold(record.round, weights)
            return []
        return self._enter(record)

    def hold(self, number: int, weights: Ref | None) -> None:
        """Hold the model of a round until its rating tells whether the job keeps it."""
        if weights is not None and number < self.rounds and (self.judge or self._is_kept(number)):
            self.held[number] = weights

    def rate(self, number: int, numbers: Numbers = {}, weights: Ref | None = None) -> list[Command]:  # noqa: B006 - never changed
        """Add the rating of a closed round, and measure it; [] for a round that does not wait for one. weights: its model, if it was not held."""
        numbers = with_threshold(numbers, self.evaluation.false_alarm_share)
        if self.metrics is not UNSET:
            if (classes := in_one_form(counts_of(numbers))) and number in self.unrated and (self.classes is UNSET or number >= self.classes[0]):
                self.classes = (number, classes)
            numbers = self.metrics.recorded(numbers)
        self.hold(number, weights)
        self._keep(number, numbers.get(self.judge))
        record = self.unrated.pop(number, None)
        if record is None:
            return []
        measured: list[Command] = [Measure(name, numbers[name]) for name in sorted(without_parts(numbers))]
        if measured and self.metrics is not UNSET and self.metrics.learner:  # a Measure becomes a gauge, whose name a user must not choose
            measured = [Measure("evaluated_round", float(number))]
        return [*self._enter(replace(record, numbers={**record.numbers, **numbers})), *measured]

    def note(self, number: int, numbers: Numbers) -> list[Command]:
        """Add numbers of a closed round before its rating, and measure them."""
        record = self.unrated[number]
        self.unrated[number] = replace(record, numbers={**record.numbers, **numbers})
        return [Measure(name, numbers[name]) for name in sorted(numbers)]

    def reopen(self, number: int, now: float) -> list[Command]:
        """Wait for a rating of this closed round, the newest, once more, and for no other ratings."""
        leaving: list[Command] = [Close(record) for each, record in sorted((self.rated | self.unrated).items()) if each != number]
        self.unrated, self.rated, self.held = {number: self.record(number) or RoundRecord(number, now)}, {}, {}
        return leaving

    def skip_ratings(self) -> list[Command]:
        """Wait for no rating any more: these rounds stay without one."""
        return [command for number in sorted(self.unrated) for command in self.rate(number)]

    def waits_for(self, number: int) -> bool:
        """Whether that round waits for its rating."""
        return number in self.unrated

    def record(self, number: int) -> RoundRecord | None:
        """A closed round that has not left yet, or the newest."""
        newest = self.newest if self.newest is not None and self.newest.round == number else None
        return self.unrated.get(number) or self.rated.get(number) or newest

    def finish(self, weights: Ref) -> list[Command]:
        """Finish the job with these weights and the numbers of the newest round, and the newest counts of classes."""
        self.over = True
        numbers = self.numbers
        if self.classes is not UNSET:
            counts = {COUNTED_ROUND: float(self.classes[0]), **as_counts(self.classes[1])}
            named = {} if self.metrics is UNSET else {name: numbers[name] for name in self.metrics.named if name in numbers}
            numbers = dict(islice((named | without_parts(numbers)).items(), FEW - len(counts))) | counts
        return [Finish({"weights": weights}, numbers)]

    def fail(self, why: str) -> list[Command]:
        """Fail the job. why: the reason, for a person."""
        self.over = True
        return [Finish(why=why)]

    def _is_kept(self, number: int) -> bool:
        return self.evaluation.keep_every is not None and number % self.evaluation.keep_every == 0

    def _keep(self, number: int, judged: float | None) -> None:
        """Keep the held model of a round if it is the best so far, or one of `keep_every`."""
        weights, before = self.held.pop(number, None), self.best
        there = weights is not None or number >= self.rounds
        if there and judged is not None and isfinite(judged) and (before is None or (judged > before[1] if self.more else judged < before[1])):
            self.best = (number, judged)
            if before is not None and not self._is_kept(before[0]):
                self.kept.pop(before[0], None)
        if weights is not None and (self._is_kept(number) or (self.best is not None and self.best[0] == number)):
            self.kept[number] = weights

    def _enter(self, record: RoundRecord) -> list[Command]:
        """Add a complete record; returns Close for all rounds before the oldest that waits for its rating."""
        if self.newest is None or record.round >= self.newest.round:
            self.newest = record
        self.rated[record.round] = record
        bound = min(self.unrated, default=record.round + self.rounds + 1)
        leaving = sorted(number for number in self.rated if number < bound)
        return [Close(self.rated.pop(number)) for number in leaving]
