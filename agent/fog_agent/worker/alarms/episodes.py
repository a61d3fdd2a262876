"""Joins the bad answers of one machine into episodes. A live node and the replay of a log both decide here.

An episode is `ongoing`, `interrupted` while nothing is seen of its machine, or `ended`. Only `LiveEpisode.move` changes
one, along `TRANSITIONS`. An ended one recurs if the same cause returns soon, unless a verdict has closed it or the model
has learned it. An episode with a `change` only stands, for as long as `MachineChanges` says. Besides those, a machine has
at most one of each kind that has not ended. All times are steady times.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection
from math import inf
from typing import Any, Final, Literal, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.data.baselines import LearnedMachine
from fog_common.wire.serving.alarms import Episode, EpisodeKind, MachineId, have_same_cause, join_s, merged_causes
from fog_common.wire.serving.verdicts import GivenVerdict
from fog_learning.sums.baseline.changes.machine import Status

Phase = Literal["ongoing", "interrupted", "ended"]
Event = Literal["confirm", "interrupt", "end", "recur", "recover"]
TRANSITIONS: Final[dict[tuple[Phase, Event], Phase]] = {
    ("ongoing", "confirm"): "ongoing",
    ("ongoing", "interrupt"): "interrupted",
    ("ongoing", "end"): "ended",
    ("interrupted", "confirm"): "ongoing",
    ("interrupted", "end"): "ended",
    ("ended", "recur"): "ongoing",
    ("ended", "recover"): "ended",
}
FROM_MODEL: Final[tuple[EpisodeKind, ...]] = ("anomaly", "slow", "class")

MUCH_LOWER: Final = 4.0
"""What stays so far below the mean score of a closed alarm is another one, such as the machine's state after a repair."""
REMIND_AFTER_S: Final = 4 * 3600.0
"""A fault that goes on this long after its verdict is a new alarm, since it hides all others until somebody acts."""
PEAK_STEP: Final = 1.02
"""A peak that is higher by less than this is not worth a report."""


class Finding(NamedTuple):
    """What one answer says."""

    is_bad: bool
    ratio: float | None = None
    causes: tuple[str, ...] = ()
    change: int = 0
    """The id of the sudden change."""


class Origin(NamedTuple):
    """How far a machine's learning had got when an episode began."""

    period: str = ""
    learned_count: int = 0


class LiveEpisode(Struct):
    """An episode that goes on or may recur. Its `episode` is another object after each change that is worth a report."""

    episode: Episode
    origin: Origin | None = None
    phase: Phase = "ongoing"
    unseen_since: tuple[float, float] = (inf, inf)
    """The earliest and the latest time at which it was interrupted. After a crash, that is known only roughly."""
    called_normal_at: float = inf
    """By the coordinator's clock."""
    remind_at: float = inf
    is_outdated: bool = False
    """Whether its machine's baseline has learned it, so that what still alarms is something else."""
    score_sum: float = 0.0
    score_count: int = 0
    alike_at: float = 0.0
    sudden: int = 0
    """The id of the change that its latest anomaly has belonged to."""

    def move(self, event: Event, **fields: Any) -> None:
        self.phase = TRANSITIONS[self.phase, event]
        if event != "interrupt":
            self.episode = replace(self.episode, **fields)

    def interrupt(self, earliest: float, latest: float) -> None:
        self.move("interrupt")
        self.unseen_since = earliest, latest

    def note_verdict(self, at: float, given: GivenVerdict) -> None:
        if self.episode.key in given.episodes:
            self.called_normal_at = given.at if given.verdict == "normal" else inf
            self.remind_at = at + REMIND_AFTER_S if given.verdict == "fault" else inf

    def has_become_another(self, at: float, ratio: float, is_closed: bool) -> bool:
        """Take the score of each of its anomalies."""
        if not (is_closed and self.score_count):
            self.score_sum, self.score_count, self.alike_at = self.score_sum + ratio, self.score_count + 1, at
        elif MUCH_LOWER * ratio * self.score_count >= self.score_sum:
            self.alike_at = at
        return ratio > 1 and is_closed and at > min(self.remind_at, self.alike_at + join_s(self.episode.span_s))

    def is_no_news(self, ratio: float, causes: Collection[str]) -> bool:
        """Whether an anomaly with no other causes than these leaves it as it is, unless it has a verdict."""
        peak, known = self.episode.peak or 0.0, self.episode.causes
        return self.phase == "ongoing" and ratio <= PEAK_STEP * peak and {*known}.issuperset(causes)

    def may_recur(self, at: float) -> bool:
        return self.episode.ended_at is None or at <= self.episode.ended_at + join_s(self.episode.span_s)


class Growth(NamedTuple):
    """What a bad answer has done to its episode."""

    live: LiveEpisode
    has_begun: bool
    """Or recurred."""
    is_peak: bool
    has_changed: bool


class Episodes:
    def __init__(self, model: str, machine: MachineId) -> None:
        self.live: list[LiveEpisode] = []
        self.closed: Collection[str] = ()
        """The keys of those that have a verdict."""
        self._model, self._machine = model, machine
        self._version, self._origin = 0, Origin()

    def ongoing(self, kind: EpisodeKind) -> LiveEpisode | None:
        """Return the episode of this kind that has not ended, and does not only stand."""
        return next((live for live in self.unended() if live.episode.kind == kind and not live.episode.change), None)

    def unended(self) -> list[LiveEpisode]:
        return [live for live in self.live if live.phase != "ended"]

    def on_model(self, at: float, version: int, learned: LearnedMachine, period: str) -> list[Episode]:
        """End what the model has learned, and return those of it that were going on. `period` is empty outside one."""
        self._version, self._origin = version, Origin(period, learned.learned_count)
        ended = []
        for live in self.live:
            if live.episode.kind in ("anomaly", "slow") and not live.is_outdated and self._is_learned(live, learned):
                live.is_outdated = True
                if live.phase != "ended":
                    live.move("end", ended_at=at)
                    ended.append(live.episode)
        return ended

    def on_status(self, at: float, status: Status, finding: Finding, trend: str, span_s: float) -> Growth | None:
        """Take each answer of a `baseline` of readings, before `on_answer`. The newest change that stands grows with it."""
        kinds: dict[int, EpisodeKind] = {status.slow: "slow"} if status.slow else {}
        kinds |= dict.fromkeys(status.standing, "anomaly")
        if (live := self.ongoing("anomaly")) and live.sudden in kinds:
            live.move("confirm", change=live.sudden)
        for live in self.live if status.has_recovered else ():
            if live.phase == "ended" and live.episode.span_s:
                live.move("recover", span_s=0.0)
        by_change = {live.episode.change: live for live in self.live if live.episode.change}
        for change, live in by_change.items():
            if live.phase != "ended" and change not in kinds:
                live.move("end", ended_at=at)
            elif live.phase == "interrupted":
                live.move("confirm")
            elif live.phase == "ended" and change in kinds and not live.is_outdated:  # its machine was unlisted
                live.move("recur", ended_at=None)
        growth = None
        for change, kind in kinds.items():
            if is_new := change not in by_change:
                by_change[change] = self._add(at, kind)
                by_change[change].move("confirm", change=change, reason=trend * (kind == "slow"))
            shows = change == max(kinds) and status.is_calm and (finding.ratio or inf) > 1  # not while it rests
            if is_new or (shows and by_change[change].phase != "ended"):
                growth = self._grow(at, by_change[change], is_new, finding, span_s)
        return growth

    def on_answer(
        self, at: float, kind: EpisodeKind, finding: Finding, alarming: Finding | None, ends: bool, span_s: float
    ) -> Growth | None:
        """Take each answer of the machine.

        Args:
            alarming: A bad answer that has outlasted the hold time. Without a hold time, each bad one has.
            ends: Whether what went on before is over.
        """
        self._end_if_another(at, kind, finding)
        for live in self.unended() if ends else ():
            if live.episode.kind in FROM_MODEL and not live.episode.change:
                live.move("end", ended_at=max(at, live.episode.recurred_at))
        if alarming is None:
            return None
        ongoing = self.ongoing(kind)
        live = ongoing or self._begin(at, kind, alarming.causes)
        live.sudden = finding.change or alarming.change
        return self._grow(at, live, not ongoing, alarming, span_s)

    def on_outage(self, since: float, reason: str) -> None:
        outage = self.ongoing("unwatched")
        if outage is None or outage.phase == "interrupted":
            (outage or self._begin(since, "unwatched", ())).move("confirm", reason=reason)

    def interrupt(self, at: float) -> None:
        """An alarm is not over just because nothing is seen."""
        for live in self.live:
            if live.phase == "ongoing" and live.episode.kind in FROM_MODEL:
                live.interrupt(at, at)

    def end(self, at: float, kinds: tuple[EpisodeKind, ...] = (*FROM_MODEL, "unwatched")) -> None:
        for live in self.live:
            if live.phase != "ended" and live.episode.kind in kinds:
                live.move("end", ended_at=max(at, live.episode.recurred_at))

    def drop_over(self, at: float, but: Collection[str] = ()) -> None:
        """Forget those that cannot recur."""
        self.live = [live for live in self.live if live.may_recur(at) or live.episode.key in but]

    def _end_if_another(self, at: float, kind: EpisodeKind, finding: Finding) -> None:
        """Neither a verdict nor a long time without answers may hide another fault."""
        if (live := self.ongoing(kind)) is None:
            return
        episode, is_closed = live.episode, live.episode.key in self.closed
        goes_on = finding.is_bad and have_same_cause(episode.causes, finding.causes)
        earliest, latest = live.unseen_since
        if live.phase == "interrupted" and at > earliest + join_s(episode.span_s) + episode.span_s:
            live.move("end", ended_at=at if goes_on else min(at, latest))
        elif finding.is_bad and (
            (is_closed and not goes_on and (finding.ratio or 1) >= 1)
            or (finding.ratio and live.has_become_another(at, finding.ratio, is_closed))
        ):
            live.move("end", ended_at=at)
        elif live.phase == "interrupted":
            live.move("confirm")  # the coordinator may have taken it for ended

    def _grow(self, at: float, live: LiveEpisode, has_begun: bool, finding: Finding, span_s: float) -> Growth:
        old = live.episode
        is_peak = not old.peak_at or (finding.ratio or 0.0) > PEAK_STEP * (old.peak or 0.0)
        causes = merged_causes(old.causes, finding.causes, is_peak)
        if has_changed := has_begun or is_peak or causes != old.causes:
            peak = {"peak": finding.ratio, "peak_at": at} if is_peak else {}
            live.move("confirm", causes=causes, span_s=max(old.span_s, round(span_s, 1)), **peak)
        return Growth(live, has_begun, is_peak, has_changed)

    def _is_learned(self, live: LiveEpisode, learned: LearnedMachine) -> bool:
        key, then, now = live.episode.key, live.origin, self._origin
        if live.called_normal_at <= learned.taught_at or (then and now.period not in ("", then.period)):
            return True
        is_refitted = bool(then and then.period and then.learned_count != now.learned_count)
        return is_refitted and key != learned.lasting and key not in self.closed and live.called_normal_at == inf

    def _begin(self, at: float, kind: EpisodeKind, causes: tuple[str, ...]) -> LiveEpisode:
        for live in reversed(self.live):
            old = live.episode
            is_alike = old.kind == kind and not old.change and have_same_cause(old.causes, causes)
            if is_alike and live.may_recur(at) and old.key not in self.closed and not live.is_outdated:
                live.move("recur", ended_at=None, recurred_at=at, count=old.count + 1)
                return live
        return self._add(at, kind)

    def _add(self, at: float, kind: EpisodeKind) -> LiveEpisode:
        episode = Episode(
            key=secrets.token_hex(8),
            revision=1,
            model=self._model,
            version=self._version,
            machine=self._machine,
            kind=kind,
            started_at=at,
            recurred_at=at,
        )
        self.live.append(LiveEpisode(episode, self._origin))
        return self.live[-1]
