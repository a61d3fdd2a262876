"""Decides when `fogctl train` takes the model `baseline`, and changes a job of `kmeans` on windows into one for it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from fog_common.wire.data.baselines import MAX_QUANTITIES
from fog_learning.job.model_traits import BASELINE
from fog_learning.job.sensor_choices import baseline_windows, quantities_of_any_machine
from foglearn.choosing.choice import Draft, Survey
from foglearn.choosing.table_facts import TableFacts

MAX_NOISE_PERIOD_S, MAX_OSCILLATION_PERIOD_S = 0.04, 0.5
"""Readings that come this quickly and swing are a waveform, whose spectrum says more than its level and spread."""
_KEYS_OF_OTHERS: Final = ("train_limit", "test_limit", "partition", "scale")


def wants_baseline(given: Mapping[str, Any]) -> bool | None:
    """Judge the user's own keys. Whoever names a key of `kmeans` or of its threshold keeps that model."""
    sections: list[Any] = [given[key] if isinstance(given.get(key), dict) else {} for key in ("model", "data")]
    model, data = sections
    if model.get("name") == BASELINE:
        return True
    has_other_keys = (
        given.keys() & {"evaluation", "train"}
        or model.keys() - {"source", "precision"}
        or data.keys() & _KEYS_OF_OTHERS
    )
    if has_other_keys or data.get("local") is False:
        return False
    return True if data.get("conditions") else None


def suits_baseline(survey: Survey, facts: TableFacts) -> bool:
    if survey.wants_baseline is not None:
        return survey.wants_baseline
    waveforms = sum(
        series.vibrates and series.period < (MAX_OSCILLATION_PERIOD_S if series.oscillates else MAX_NOISE_PERIOD_S)
        for series in facts.series
    )
    if survey.is_recorded:
        quantities = len(
            {name for each in survey.holdings if each.recorded for name in quantities_of_any_machine(each.recorded)}
        )
    else:
        varying = sum(role != "time" and not facts.is_text(name) for name, role in facts.roles.items())
        quantities = max([varying, *(series.quantities // (series.machines or 1) for series in facts.series)])
    fits = (len(survey.features) or quantities) <= MAX_QUANTITIES
    return fits and 2 * waveforms <= len(facts.series)


def use_baseline(draft: Draft, period: float) -> None:
    """The window is never longer than that of `kmeans`, so that a version can follow one of that model."""
    draft.data["windows"] |= baseline_windows(draft.data["windows"]["length"], period)
    draft.model = {"name": BASELINE}
    draft.model_reason = (
        f"It is `{BASELINE}`, which learns the usual levels and spreads of each machine, and its cycle."
    )
