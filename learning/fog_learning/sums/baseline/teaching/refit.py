"""Decides what a machine learns.

Nothing is taken over that would hide a confirmed fault or cannot be tested on one, and no lasting change unasked.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, Generic

import numpy as np
from msgspec.structs import replace

from fog_common.wire.serving.verdicts import MAX_KEPT_VERDICTS, MAX_REVIEWED, Effect, GivenVerdict, Outcome, Teaching
from fog_learning.sums.baseline.teaching.interfaces import BaseT, Fitter, TaughtT
from fog_learning.sums.baseline.teaching.lasting import lasting_change_at
from fog_learning.sums.baseline.teaching.samples import AlarmSample, Lesson, MachineData, PeriodRecording, is_caught

MAX_UNASKED_LESSONS: Final = 12
CLEAR_SCORE: Final = 4.0
"""A strong fault has faded if its score falls below this, and by this factor."""
MIN_BEGINNING: Final = 60
"""A baseline from fewer rows or photos is so wide that no change is strong."""
MATURE_SHARE: Final = 0.2
"""An alarm is worth a review if it is still unusual, or came from a baseline that had seen this share of the period."""


class MachineRefit(Generic[BaseT, TaughtT]):
    """Takes what the parent version has for a machine. After `run`, `base`, `taught` and `teaching` are the new ones.

    It depends only on the parent and on what the node has stored, so a refit that was lost can simply be repeated.
    """

    def __init__(
        self,
        fitter: Fitter[BaseT, TaughtT],
        base: BaseT,
        taught: Sequence[TaughtT],
        teaching: Teaching,
        data: MachineData,
        is_base_later: bool = False,
    ) -> None:
        self.base, self.taught, self.teaching = base, taught, teaching
        self.has_new_base = False
        self.has_no_base = False
        """Whether verdicts have left out all that the machine's first period had taught it."""
        self._is_base_later = is_base_later and not teaching.period
        """Whether the base was trained after the period had begun, and so may have a fault for normal."""
        self._has_dropped = False
        self._learns_until = inf
        self._unasked = [lesson for lesson in data.lessons if not lesson.given]
        self.tests: dict[str, AlarmSample] = {}
        self._fitter, self._data = fitter, data
        self._outcomes = {each.key: each for each in teaching.outcomes}
        verdicts = [(lesson, lesson.given) for lesson in data.lessons if lesson.given]
        self._verdicts = sorted(verdicts, key=lambda pair: pair[1].at)
        self._news = [
            (lesson, given)
            for lesson, given in self._verdicts
            if given.key not in self._outcomes or given.at > self._outcomes[given.key].at
        ]

    def run(self, follows_recording: bool) -> bool:
        """Return whether there was anything to do. Without `follows_recording`, only a new verdict is a reason."""
        recording, before = self._data.recording, self.teaching
        has_grown = recording is not None and (
            recording.period.since > before.since or (recording.period.key == before.period and not before.is_complete)
        )
        relearns = (follows_recording and has_grown) or any(
            before.held_by or self._changes_period(lesson, given) for lesson, given in self._news
        )
        if not (self._news or relearns):
            return False
        self._take_back()
        self._collect_tests()
        if recording and relearns and recording.period.since >= before.since:
            self._relearn(recording)
        self._uncover_faults()
        for lesson, given in self._verdicts:
            if given.verdict == "normal":
                self._teach_verdict(lesson, given)
        if recording and relearns and recording.period.key == self.teaching.period:
            self._teach_unasked(
                recording, chooses_review=not (before.is_complete and before.period == self.teaching.period)
            )
        outcomes = sorted(self._outcomes.values(), key=lambda each: (each.effect in ("test", "expired"), each.at))
        self.teaching = replace(self.teaching, outcomes=tuple(outcomes[-MAX_KEPT_VERDICTS:]))
        return True

    def is_safe(self, taught: Sequence[TaughtT]) -> bool:
        missed = self._missed(self.base, taught)
        return not missed or missed <= self._missed(self.base, self.taught)

    def _changes_period(self, lesson: Lesson, given: GivenVerdict) -> bool:
        """Whether a verdict differs from what the period has assumed of its alarm."""
        counts_as_normal = self.teaching.lasting not in given.episodes
        return lesson.is_provisional and (
            (given.verdict == "normal") != counts_as_normal or given.key in self._outcomes
        )

    def _note(self, given: GivenVerdict | Outcome, effect: Effect, others: Sequence[str] = ()) -> None:
        self._outcomes[given.key] = Outcome(given.key, given.at, effect, tuple(others[:MAX_KEPT_VERDICTS]))

    def _with_effect(self, *effects: Effect) -> list[Outcome]:
        return [each for each in self._outcomes.values() if each.effect in effects]

    def _missed(self, base: BaseT, taught: Sequence[TaughtT]) -> set[str]:
        return {key for key, sample in self.tests.items() if not self._is_caught(base, taught, sample)}

    def _is_caught(self, base: BaseT, taught: Sequence[TaughtT], sample: AlarmSample) -> bool:
        return is_caught((self._fitter.scores(base, taught, sample) > sample.threshold).tolist())

    def _score(self, base: BaseT, sample: AlarmSample) -> float:
        return float(np.median(self._fitter.scores(base, (), sample)))

    def _faded(self, base: BaseT) -> set[str]:
        """A baseline from a few rows of a fault is so narrow that the fault's other rows still score a little above 1."""
        return {
            key
            for key, sample in self.tests.items()
            if self._score(base, sample) < min(CLEAR_SCORE, self._score(self.base, sample) / CLEAR_SCORE)
        }

    def _drop(self, keys: set[str]) -> None:
        """Other verdicts may share what is dropped. They are taught again if their evidence is still there."""
        shared = {key for each in self.taught if keys.intersection(each.keys) for key in each.keys}
        self._has_dropped |= bool(shared)
        self.taught = [each for each in self.taught if keys.isdisjoint(each.keys)]
        for outcome in self._with_effect("learned"):
            if outcome.key in shared:
                self._note(outcome, "no_evidence")

    def _take_back(self) -> None:
        for lesson, given in self._news:
            earlier = self._outcomes.get(given.key)
            if given.verdict == "normal":
                is_kept = earlier is not None and earlier.effect == "learned" and lesson.read() is None
                self._note(given, "learned" if is_kept else "no_evidence")
                continue
            self._drop({given.key, *(given.episodes if given.verdict else ())})
            was_test = earlier is not None and earlier.effect in ("test", "expired")
            self._note(given, "ignored" if given.verdict != "fault" else "test" if was_test else "no_evidence")

    def _collect_tests(self) -> None:
        is_waived = any(given.force for _, given in self._news)
        for outcome in self._with_effect("test", "expired"):
            self._note(outcome, "waived" if is_waived else "expired")
        for lesson, given in self._verdicts:
            if given.verdict == "fault" and (sample := lesson.read()) and sample.inputs:
                self.tests[given.key] = sample
                self._note(given, "test")

    def _relearn(self, recording: PeriodRecording) -> None:
        period, before = recording.period, self.teaching
        if self._is_base_later:
            self._begin_with_period(recording)
        # A person who has begun the period anew has asked for the present state to be learned.
        is_asked = not period.is_first and (period.key != before.period or bool(before.held_by))
        if not is_asked:
            self._learns_until = self._lasting_change_at(recording)
        if period.key == before.period and recording.count < before.count:  # the node has lost a part of it
            self.teaching = replace(before, is_complete=before.is_complete or recording.is_complete)
            return
        left_out = [
            lesson
            for lesson, given in self._verdicts
            if lesson.is_provisional
            and given.verdict != "normal"
            and (given.verdict or before.lasting in given.episodes)
        ]
        base = self._fitter.learn(recording, left_out, self._learns_until)
        if base is None and not recording.is_complete and self._learns_until == inf and not left_out:
            return
        self.has_no_base = base is None and period.is_first and any(map(self._is_hidden, left_out))
        if period.key != before.period:
            before, self.taught = Teaching(period=period.key, since=period.since), []
            for outcome in self._with_effect("expired", "learned"):
                self._note(outcome, "waived" if outcome.effect == "expired" else "ignored")
        held_by = {each.key for each in self._with_effect("expired")}
        if base is not None:
            held_by |= self._missed(base, ()) | (self._faded(base) if is_asked else set())
        self.teaching = replace(
            before,
            is_complete=recording.is_complete,
            count=recording.count,
            held_by=tuple(sorted(held_by))[:MAX_KEPT_VERDICTS],
        )
        if base is not None and not held_by:
            earlier, self.base, self.has_new_base = self.base, base, True
            at_hand = {lesson.key for lesson in self._data.lessons if lesson.read()}
            self.taught = [each for each in self.taught if not at_hand.issuperset(each.keys)]
            if before.disk_id not in ("", recording.disk_id):  # only the earlier baseline knows that part of the period
                self.taught = self._fitter.keep(base, self.taught, before.disk_id, earlier)
            self.teaching = replace(self.teaching, disk_id=recording.disk_id)

    def _begin_with_period(self, recording: PeriodRecording) -> None:
        """Take the shortest beginning of the period that gives a baseline, as the first version once did."""
        times = self._fitter.visits(recording, self.base, self.taught, []).times
        for share in (1 / 32, 1 / 8, 1 / 3, 1) if len(times) else ():
            enough = min(1.0, max(share, MIN_BEGINNING / max(1, recording.count)))
            if base := self._fitter.learn(recording, [], float(times[int(enough * (len(times) - 1))])):
                self.base, self.has_new_base = base, True
                return

    def _lasting_change_at(self, recording: PeriodRecording) -> float:
        ongoing = [lesson for lesson in self._unasked if not lesson.is_over]
        visits = self._fitter.visits(recording, self.base, self.taught, ongoing)
        for lesson, given in self._verdicts:
            if given.verdict == "normal":
                is_meant = (visits.times >= lesson.first_time) & (visits.times <= lesson.last_time)
                visits = visits._replace(is_normal=visits.is_normal | is_meant, is_far=visits.is_far & ~is_meant)
        return lasting_change_at(visits)

    def _is_hidden(self, lesson: Lesson) -> bool:
        """Whether the machine would not alarm for it any more."""
        if not ((sample := lesson.read()) and sample.inputs):
            return False
        return not self._is_caught(self.base, self.taught, sample)

    def _uncover_faults(self) -> None:
        """A fault may be confirmed after something like it was learned."""
        hidden_anyway = self._missed(self.base, ())
        if self._missed(self.base, self.taught) <= hidden_anyway:
            return
        kept: list[TaughtT] = []
        for each in list(self.taught):
            if self._missed(self.base, [*kept, each]) <= hidden_anyway:
                kept.append(each)
            else:
                self._drop({*each.keys})

    def _teach(self, key: str, sample: AlarmSample, is_asked: bool = True) -> tuple[Effect, list[str]]:
        taught = self._fitter.teach(self.base, self.taught, key, sample, is_asked)
        if list(taught) == list(self.taught):
            is_photos = bool(sample.inputs) and not sample.features
            return "too_few" if is_photos and self._is_caught(self.base, taught, sample) else "learned", []
        if lost := self._missed(self.base, taught) - self._missed(self.base, self.taught):
            return "conflict", sorted(lost)
        if expired := self._with_effect("expired"):
            return "untested", [each.key for each in expired]
        self.taught = taught
        return "learned", []

    def _teach_verdict(self, lesson: Lesson, given: GivenVerdict) -> None:
        is_learned = self._outcomes[given.key].effect == "learned"
        if given.at < self.teaching.since:
            self._note(given, "ignored")
        elif is_learned and not (self.has_new_base or self._has_dropped):
            pass
        elif sample := lesson.read():
            self._note(given, *self._teach(given.key, sample))
        elif not is_learned:
            self._note(given, "no_evidence")

    def _teach_unasked(self, recording: PeriodRecording, chooses_review: bool) -> None:
        """A baseline leaves out what is far from the rest and came only once. A learning period learns that too."""
        ranked = sorted(
            (
                (self._score(self.base, sample), lesson)
                for lesson in self._unasked
                if (sample := lesson.read()) and sample.inputs
            ),
            key=lambda pair: -pair[0],
        )
        for lesson, given in self._verdicts:  # another alarm of the same stop may have got no verdict
            if given.verdict == "expected" and lesson.is_provisional and (sample := lesson.read()) and sample.inputs:
                self.tests[given.key] = sample
        lasting = [lesson for _, lesson in ranked if self._is_lasting(lesson)]
        ranked = [pair for pair in ranked if pair[1] not in lasting]
        for score, lesson in ranked[:MAX_UNASKED_LESSONS]:
            if score > 1 and (lesson.is_over or recording.is_complete) and (sample := lesson.read()):
                self._teach(lesson.key, sample, is_asked=False)
        if lasting:
            self.teaching = replace(self.teaching, lasting=max(lasting, key=lambda lesson: lesson.last_time).key)
        elif not any(self.teaching.lasting in given.episodes for _, given in self._verdicts if given.verdict):
            self.teaching = replace(self.teaching, lasting="")
        if recording.is_complete and chooses_review:
            review = [
                lesson.key
                for score, lesson in ranked
                if score > 1 or lesson.learned_count >= MATURE_SHARE * recording.count
            ]
            self.teaching = replace(self.teaching, review=tuple(review[:MAX_REVIEWED]))

    def _is_lasting(self, lesson: Lesson) -> bool:
        """Whether the period has stopped short of this alarm. The stored end of one that goes on may be old."""
        is_late = self._learns_until <= lesson.last_time or (self._learns_until < inf and not lesson.is_over)
        is_taken_back = lesson.key == self.teaching.lasting and any(
            lesson.key in given.episodes for _, given in self._verdicts
        )
        if not (is_late or is_taken_back or (self.teaching.held_by and not lesson.is_over)):
            return False
        return self.has_no_base or not self._is_hidden(lesson)
