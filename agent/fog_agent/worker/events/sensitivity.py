"""Applies each machine's threshold and silence to the answers of a source, before they become events."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Final, NamedTuple

from fog_agent.worker.events.messages import Answer
from fog_common.wire.data.baselines import Baselines, LearnedMachine, MachinePlace
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.baseline_answers import Deadband, cause_text


class SeriesSettings(NamedTuple):
    threshold: float = 1.0
    """As a multiple of the learned one."""
    hold_s: float | None = None
    silenced_until: float = -inf
    """By `time.monotonic`."""
    is_learning: bool = False
    is_in_alarm: bool = False
    released: tuple[int, ...] = ()
    handover: bytes = b""
    """The latest of another node's `Sensitivity.handovers` for this machine."""


DEFAULT_SETTINGS: Final = SeriesSettings()
SURE_RATIO: Final = 4.0
"""A slighter anomaly may come from bridging the gap of a restart."""


class Sensitivity:
    """Another thread may replace `by_series` and `learned_thresholds`."""

    def __init__(self) -> None:
        self.by_series: Mapping[str, SeriesSettings] = {}
        self.learned_thresholds: Mapping[int, float] = {}
        """By version."""
        self.handovers: Mapping[str, bytes] = {}
        """By series, what a node that takes it over needs: its recent baseline and its standing changes."""
        self._applied: Mapping[str, SeriesSettings] = {}
        self._deadband = Deadband()
        self.place = MachinePlace()
        self._baselines = Baselines()

    def judge(self, answer: Answer, signature: Signature, spans_restart: bool) -> bool:
        """Change the answer's fields, and return whether it can be believed."""
        fields = answer.fields
        series = fields.get("series", "")
        is_doubtful = spans_restart and series not in self._deadband.in_alarm
        self.apply(answer, signature)
        if is_doubtful and fields.get("anomaly") is True and (fields.get("ratio") or 0.0) < SURE_RATIO:
            self._deadband.forget(series)
            return False
        return True

    def mark_partial(self, answer: Answer) -> None:
        """Without its long window, an answer must not tell the site that another node's alarm is over."""
        answer.fields["partial"] = True
        if self.by_series.get(answer.fields.get("series", ""), DEFAULT_SETTINGS).is_in_alarm:
            answer.fields["anomaly"] = True

    def apply(self, answer: Answer, signature: Signature) -> None:
        """Change the answer's fields."""
        if (by_series := self.by_series) is not self._applied:
            for name in {*by_series, *self._applied}:
                if (
                    by_series.get(name, DEFAULT_SETTINGS).threshold
                    != self._applied.get(name, DEFAULT_SETTINGS).threshold
                ):
                    self._deadband.forget(name)
            self._applied = by_series
        fields = answer.fields
        series = fields.get("series", "")
        settings = by_series.get(series, DEFAULT_SETTINGS)
        if answer.arrived_at < settings.silenced_until:
            fields.setdefault("silenced", True)
        if settings.is_learning:
            fields.setdefault("provisional", True)
        learned = 1.0 if signature.baselines else self.learned_thresholds.get(answer.version)
        if not learned or "score" not in fields:
            return
        score, threshold = fields["score"], learned * settings.threshold
        fields.update(ratio=None if score is None else score / threshold, threshold=threshold)
        if settings.threshold != 1:
            fields["anomaly"] = score is None or score > threshold
        if signature.baselines and signature.windows:
            self._follow_version(signature.baselines)
            self._deadband.apply(series, fields, settings.is_in_alarm)
            fields["cause"] = cause_text(fields["causes"][0]) if fields["anomaly"] and fields["causes"] else ""

    def _follow_version(self, new: Baselines) -> None:
        """A machine that has learned something is judged afresh, and the others stay in their deadband."""
        old, self._baselines = self._baselines, new
        for series in self._deadband.in_alarm if old is not new else ():
            before, after = (each.machine(self.place.number_in(each, series)) for each in (old, new))
            if _progress(before) != _progress(after):
                self._deadband.forget(series)


def _progress(machine: LearnedMachine) -> tuple[float, int, str]:
    return machine.taught_at, machine.learned_count, machine.lasting
