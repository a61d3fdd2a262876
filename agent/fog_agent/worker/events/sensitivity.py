"""Applies each machine's threshold, silence and recent baseline to the answers of a source, before they become events."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from pathlib import Path
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from fog_agent.worker.events.machine_memories import MachineMemories
from fog_agent.worker.events.messages import Answer, Judgement
from fog_common.wire.data.anomalies import SCORE_OUTPUT
from fog_common.wire.data.baselines import MACHINE_OUTPUT, VIEWS_OUTPUT, Baselines
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.baseline_answers import cause_text
from fog_learning.serving.inference.judged_answers import judge_answer, views_of, views_of_scores
from fog_learning.serving.inference.messages import InferTensors
from fog_learning.sums.baseline.changes.machine import MachineChanges
from fog_learning.sums.baseline.changes.slow import CLEAR_RATIO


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


def judgements_of(outputs: InferTensors) -> Sequence[Judgement | None]:
    """Return one for each row that a `baseline` of readings has answered."""
    arrays = {each.name: tensor_array(each) for each in outputs}
    views = views_of(arrays[VIEWS_OUTPUT]) if VIEWS_OUTPUT in arrays else views_of_scores(arrays[SCORE_OUTPUT])
    return [*map(Judgement, views, arrays[MACHINE_OUTPUT].tolist())]


class Sensitivity:
    """Another thread may replace `by_series` and `learned_thresholds`."""

    def __init__(self, source_file: Path | None = None) -> None:
        self.by_series: Mapping[str, SeriesSettings] = {}
        self.learned_thresholds: Mapping[int, float] = {}
        """By version."""
        self.memories = MachineMemories(source_file)
        self._applied: WeakKeyDictionary[MachineChanges, tuple[Baselines, SeriesSettings]] = WeakKeyDictionary()

    @property
    def handovers(self) -> Mapping[str, bytes]:
        """By series, what a node that takes it over needs: its recent baseline and its standing changes."""
        return self.memories.handovers

    def mark_partial(self, answer: Answer) -> None:
        """Without its long window, an answer must not tell the site that another node's alarm is over."""
        answer.fields["partial"] = True
        if self.by_series.get(answer.fields.get("series", ""), DEFAULT_SETTINGS).is_in_alarm:
            answer.fields.update(anomaly=True, reason="sudden", alarms=answer.fields.get("alarms") or 1)

    def apply(self, answer: Answer, signature: Signature, spans_restart: bool = False) -> bool:
        """Change the answer's fields, and return whether it can be believed."""
        fields = answer.fields
        settings = self.by_series.get(fields.get("series", ""), DEFAULT_SETTINGS)
        if answer.arrived_at < settings.silenced_until:
            fields.setdefault("silenced", True)
        if settings.is_learning:
            fields.setdefault("provisional", True)
        learned = 1.0 if signature.baselines else self.learned_thresholds.get(answer.version)
        if learned and "score" in fields:
            score, threshold = fields["score"], learned * settings.threshold
            fields.update(ratio=None if score is None else score / threshold, threshold=threshold)
            if settings.threshold != 1:
                fields["anomaly"] = score is None or score > threshold
        if signature.baselines and signature.windows:
            self._judge(answer, signature, settings, SURE_RATIO if spans_restart else 1.0)
            return not (spans_restart and not fields["anomaly"] and (fields["ratio"] or 0.0) > 1)
        return not (spans_restart and fields.get("anomaly") is True and (fields.get("ratio") or 0.0) < SURE_RATIO)

    def _judge(self, answer: Answer, signature: Signature, settings: SeriesSettings, begins_above: float) -> None:
        fields, baselines, series = answer.fields, signature.baselines, answer.fields.get("series", "")
        assert baselines and signature.windows
        judgement = answer.judgement or Judgement(views_of_scores(np.array([fields["score"]], float))[0])
        changes = self.memories.changes_of(series, signature, settings.handover)
        if (baselines, settings) != self._applied.get(changes):
            self._applied[changes] = baselines, settings
            learned = baselines.machine(judgement.machine_number)
            changes.use(learned, signature.windows, baselines.conditions, settings.threshold, settings.is_learning)
            changes.release(settings.released)
        leaders = [cause["quantity"] for cause in fields["causes"]] or [""]
        ((status, ratios),) = changes.follow(
            np.array([answer.time]),
            judgement.views[None],
            leaders,
            CLEAR_RATIO if settings.is_in_alarm else begins_above,
        )
        judge_answer(fields, signature, status, float(ratios[0]), judgement.views)
        judgement.status, judgement.release = status, changes.release
        shows = fields["anomaly"] and ratios[0] >= CLEAR_RATIO  # not while a faulty machine rests
        fields["cause"] = cause_text(fields["causes"][0]) if shows and fields["causes"] else ""
        self.memories.save(series)
