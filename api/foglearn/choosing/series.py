"""Chooses the windows and the model for a time series."""

from __future__ import annotations

from math import ceil
from statistics import median
from typing import Any, Final

from fog_common.wire.data.name_words import names_recordings, split_words
from fog_common.wire.data.windows import is_same_rate
from fog_common.wire.text import printable
from fog_learning.models.spectral_layout import MIN_LENGTH, spectral_width
from fog_learning.models.sums import MAX_FEATURES
from foglearn.choosing.baseline import suits_baseline, use_baseline
from foglearn.choosing.choice import Draft, Survey, Task, default_model, names_text, power_of_two_below
from foglearn.choosing.examples import NO_TUNING, few_normal_examples
from foglearn.choosing.recorded import recorded_quantities
from foglearn.choosing.table_facts import TableFacts

MIN_STEADY_ROWS: Final = 2 * MIN_LENGTH
"""With shorter stretches between gaps or changes of class, each row is an example."""
WINDOW_ROWS: Final = 30
MAX_SPECTRAL_ROWS: Final = 128
MIN_STEP: Final = 5
MAX_WINDOW_VALUES: Final = 1024
"""A sensor with many quantities gets shorter windows, because the sums grow with the square of a window's values."""
MAX_WINDOWS: Final = 10_000
"""About so many windows on one node are enough, and each is a copy of its rows."""
MIN_WINDOWS: Final = 40
"""With these, `data.min_rows` remain when the latest are held out."""
MIN_LENGTHS: Final = 16
"""A node's series should be this many windows long, so that enough remain when the latest are held out."""
SEASONS: Final = ((7 * 86_400, 7), (86_400, 8))
"""The seconds of a week and of a day, each with how many forecasts it takes to cover it."""
MIN_SEASONS: Final = 8
FORECAST_ROWS: Final = 64


def draft_for_series(survey: Survey, facts: TableFacts, label: str, task: Task, columns: list[str]) -> Draft:
    """Return the job that learns from windows. `columns` are the features of a wide table, without the label."""
    data: dict[str, Any] = {} if task == "anomalies" else {"label": label}
    details = []
    quantities = max((series.quantities for series in facts.series), default=0)
    channels = quantities or len(columns) + (task == "forecast")
    signals = f"{quantities} quantities" if quantities else names_text([*columns, *[label] * (task == "forecast")])
    is_baseline = task == "anomalies" and suits_baseline(survey, facts)
    if is_baseline and (machines := max((series.machines for series in facts.series), default=0)):
        channels = quantities // machines
        signals = f"{quantities} tags of {machines} machines"
    if survey.is_recorded:
        data["features"] = recorded_quantities(survey, may_lack=is_baseline)
        channels, signals = len(data["features"]), names_text(data["features"])
    rows = [count // max(1, quantities) for count in facts.rows_by_node.values()]
    if is_baseline:  # each machine learns alone
        share = min(series.machine_share for series in facts.series)
        recorded = max((each.recorded.machines for each in survey.holdings if each.recorded), default=0)
        rows = [round(count * share / max(1, recorded)) for count in rows]
    subject = f"{survey.place} is a time series of {signals}"

    if task == "forecast":
        draft, windows = _forecast(facts, subject, printable(label, 40), channels, min(rows))
        windows["step"] = ceil(max(rows) / MAX_WINDOWS)
    else:
        draft, length = _window_model(facts, subject, label, task, channels, min(rows))
        windows = {"length": length, "step": min(length, max(MIN_STEP, length // 8, ceil(max(rows) / MAX_WINDOWS)))}
        if max(rows) < MIN_WINDOWS * MIN_STEP:
            windows["step"] = max(1, min(windows["step"], max(rows) // MIN_WINDOWS))
            draft.warnings.append(
                f"with {max(rows)} rows the recording is short, and so are the windows; record for longer"
            )
        if task == "anomalies" and not is_baseline:
            draft.warnings += few_normal_examples(sum(rows) // windows["step"], "windows")
    data["windows"] = windows | _ordering_keys(facts)
    layouts = {series.layout for series in facts.series}
    if quantities and len(layouts) == 1 and "time" in data["windows"] and not survey.is_recorded:
        data["windows"] |= zip(("quantity", "value"), layouts.pop(), strict=True)
    if any(series.on_change for series in facts.series):
        details.append("An empty cell stands for the reading before it.")
    elif not quantities and facts.has_missing([*columns, label]):
        data["missing"] = "drop"
        details.append("A row that lacks a value leaves a gap.")
    draft.data = data
    if task == "classes" and spectral_width(channels, MAX_SPECTRAL_ROWS) <= MAX_WINDOW_VALUES:
        groups = [each.group for each in facts.series if each.group and not names_recordings(split_words(each.group))]
        recorded_machines = sum(each.recorded.machines for each in survey.holdings if each.recorded)
        has_groups = any(facts.roles.get(group) != "constant" for group in groups)
        draft.has_machines = len(survey.holdings) > 1 or recorded_machines > 1 or has_groups
    if is_baseline:
        use_baseline(draft, median(series.period for series in facts.series))
    if task != "forecast":
        draft.details.append(
            f"A window has {data['windows']['length']} readings; --set data.windows.length=… changes that."
        )
    draft.details += details
    return draft


def _ordering_keys(facts: TableFacts) -> dict[str, Any]:
    """Return the keys of `data.windows` that say how the rows follow each other."""
    if not facts.series:
        times = [name for name, role in facts.roles.items() if role == "time"]
        return {"time": times[0]} if times else {}
    keys: dict[str, Any] = {}
    for key, names in (
        ("time", [each.time for each in facts.series]),
        ("group", [each.group for each in facts.series]),
    ):
        if name := next((name for name in names if facts.roles.get(name, "empty") != "empty"), None):
            keys[key] = name
    periods = [series.period for series in facts.series if series.period]
    is_even = all(series.is_even for series in facts.series)
    has_one_rate = not periods or is_same_rate(min(periods), max(periods))
    # A long table is resampled anyway, but each node would choose its own period.
    needs_period = len(set(periods)) > 1 if facts.is_long else not (is_even and has_one_rate)
    if periods and needs_period and "time" in keys:
        keys["period"] = float(f"{median(periods):.2g}")
    return keys


def _window_model(
    facts: TableFacts, subject: str, label: str, task: Task, channels: int, rows: int
) -> tuple[Draft, int]:
    """Return the draft for classes, numbers or anomalies, and the length of its windows."""
    vibrates = 2 * sum(series.vibrates for series in facts.series) > len(facts.series)
    steady_rows = min((series.steady_rows for series in facts.series), default=MAX_SPECTRAL_ROWS)
    spectral_rows = max(MIN_LENGTH, power_of_two_below(min(MAX_SPECTRAL_ROWS, steady_rows // 4, rows / MIN_LENGTHS)))
    # Among normal windows alone, the spectrum of slow readings varies so much that it hides a shifted level.
    is_spectral = task == "classes" or (task == "anomalies" and vibrates and rows >= MIN_WINDOWS * MIN_STEP)
    is_spectral = (
        is_spectral and steady_rows >= MIN_STEADY_ROWS and spectral_width(channels, spectral_rows) <= MAX_FEATURES
    )
    if is_spectral:
        length, features = spectral_rows, "spectral"
        reason = "the level and the spectrum"
    else:
        length = max(1, min(WINDOW_ROWS, MAX_WINDOW_VALUES // channels, rows // MIN_LENGTHS, steady_rows // 2))
        features, reason = "values", "the values"
    name = default_model(task)
    if task == "anomalies":
        finding = f"{subject}. All of it except marked faults is taken as normal, and the model learns to report what is different."
    else:
        words = f" ({names_text(facts.words(label))})" if facts.words(label) else ""
        finding = f"{subject}, and the model learns to predict {printable(label, 40)}{words}; --label changes that."
    draft = Draft(
        task, {"name": name, "features": features}, finding, f"It is `{name}` on {reason} of each window, {NO_TUNING}."
    )
    if task == "anomalies" and vibrates == is_spectral:
        kind, other = ("vibrate or come quickly", "values") if vibrates else ("change slowly", "spectral")
        draft.model_reason += (
            f" That suits readings that {kind}, as these do; the other way is --set model.features={other}."
        )
    return draft, length


def _forecast(facts: TableFacts, subject: str, label: str, channels: int, rows: int) -> tuple[Draft, dict[str, Any]]:
    """Return the draft of a forecast and its windows, which reach back a week or a day if the series allows."""
    max_length = max(1, MAX_WINDOW_VALUES // channels)
    length = max(1, min(FORECAST_ROWS, max_length, rows // MIN_LENGTHS))
    horizon = max(1, length // 8)
    summary = next(iter(facts.summaries.values()))
    first = facts.series[0] if facts.series else None
    if first and first.period and first.time in summary.columns and summary.columns[first.time].kind == "time":
        for season_s, parts in SEASONS:
            season_rows = round(season_s / first.period)
            if 2 <= season_rows <= min(max_length, rows / MIN_SEASONS):
                length, horizon = season_rows, max(1, season_rows // parts)
                break
    draft = Draft(
        "forecast",
        {"name": "ridge"},
        f"{subject}, and the model learns to forecast {label}.",
        f"It is `ridge`, {NO_TUNING}.",
        details=[
            f"It gives the next {horizon} values; --set data.windows.forecast=… changes that.",
            f"It looks at the last {length} values; --set data.windows.length=… changes that.",
        ],
    )
    return draft, {"length": length, "forecast": horizon}
