"""Measures the alarms of `fogctl train --task anomalies` on recorded faults, beside five simpler rules.

    python -m bench.sums.machines [SET ...] [--only baseline] [--conditions none]

It reads months/SET.parquet or faults/SET.parquet in $FOGLEARN_DATA, with the columns `case`, `trains`, `fault` (0, 1,
or -1 for unknown), `time` and the readings. `SET+` trains one model on all cases of a set. The halves of a set are every
second machine, or the halves of a lone machine's time. docs/results/anomalies.md defines the figures.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import re
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd
from sklearn.ensemble import IsolationForest

import foglearn
from fog_agent.worker.events.changes import ChangeFilter
from fog_agent.worker.events.messages import Answer
from fog_common.errors import FogError
from foglearn.answers.opening import open_model
from foglearn.answers.stream import Answers
from foglearn.log_replay.series_replay import runs_of

Array = np.ndarray[Any, Any]
Rule = Callable[[pd.DataFrame, pd.DataFrame, Sequence[str]], tuple[pd.DataFrame, pd.DataFrame | None]]
"""Takes the normal rows, the later ones and the conditions. Returns answers with the columns `machine`, `time` and
`anomaly`, and the `machine` and `time` of each alarm's start if it lists alarms.
"""

CONDITIONS: Final = {
    "water": ("temperature", "flow", "flow_2"),
    "gas-turbine": ("air_temperature", "air_pressure", "air_humidity", "power"),
    "buses": (),
}
"""Those of each set in months/."""
SETS: Final = (
    *CONDITIONS,
    *("pump", "wells", "wells+", "healthy-wells", "compressors", "plant", "engines", "temperature"),
    *("servers", "servers+"),
)
HOLD_S: Final = 2
LATE_ROWS, RECOVERY_ROWS, MAX_AGE_ROWS, LISTED_ROWS = 10, 60, 30, 3
HEADER: Final = f"{'set':15}{'rule':10}" + "".join(
    f"{part:>10}  false  healthy %  faulty %" for part in ("caught", "1st half", "2nd half")
)


class Figures(NamedTuple):
    caught: float
    false: float
    healthy_share: float
    faulty_share: float


class Judged(NamedTuple):
    """Each has a value for each of a machine's later rows. An alarm is counted where a run of `is_listed` begins."""

    marks: Array
    is_anomaly: Array
    is_listed: Array


def product(
    model_name: str, normal: pd.DataFrame, later: pd.DataFrame, conditions: Sequence[str]
) -> tuple[pd.DataFrame, pd.DataFrame | None]:
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()):
        normal.to_parquet(f"{folder}/normal.parquet", index=False)
        later.to_parquet(f"{folder}/later.parquet", index=False)
        changes: dict[str, Any] = {"data.conditions": [*conditions]} if conditions else {}
        changes = {"model.name": model_name} if model_name else changes
        file = foglearn.train(f"{folder}/normal.parquet", task="anomalies", changes=changes).result().save(folder)
        card = (model := open_model(file)).card
        assert card and card.threshold
        stream = Answers(model, [f"{folder}/later.parquet"])
        rows = [(*each["row"].split(), each["anomaly"], each["score"]) for each in stream]
    answers = pd.DataFrame(rows, columns=["machine", "time", "anomaly", "score"])
    answers["time"] = answers["time"].str.removesuffix("Z")
    if model_name:
        return answers.assign(anomaly=answers["score"] > 2 * card.threshold.score), None
    starts = [(each["machine"], re.sub(r"Z|[+-]..:..$", "", each["start"])) for each in stream.report()["alarms"]]
    return answers, pd.DataFrame(starts, columns=["machine", "time"])


def by_row(
    judge: Callable[[Array, Array], Array], normal: pd.DataFrame, later: pd.DataFrame, _: Sequence[str]
) -> tuple[pd.DataFrame, None]:
    """Apply a rule to standardised rows, in the order of their times. A missing reading counts as the mean."""
    readings = normal.sort_values("time", kind="stable").drop(columns=["time", "machine"]).astype(float)
    readings = readings.loc[:, readings.max() > readings.min()]
    arrays = (
        ((table[readings.columns] - readings.mean()) / readings.std()).fillna(0).to_numpy()
        for table in (readings, later)
    )
    return later[["machine", "time"]].assign(anomaly=judge(*arrays)), None


def column_limits(normal: Array, later: Array) -> Array:
    margin = np.ptp(normal, axis=0) / 4
    return np.asarray(((later < normal.min(0) - margin) | (later > normal.max(0) + margin)).any(1))


def moving_limits(normal: Array, later: Array) -> Array:
    """The limits come from the latest rows, as many as were learned, and are renewed after each seventh of those."""
    rows, step = np.vstack([normal, later]), max(1, len(normal) // 7)
    firsts = range(0, len(later), step)
    return np.concatenate([column_limits(rows[at : at + len(normal)], later[at : at + step]) for at in firsts])


def pca(normal: Array, later: Array) -> Array:
    fit, test = np.split(normal, [len(normal) * 4 // 5])
    variances, axes = np.linalg.eigh(np.atleast_2d(np.cov(fit.T)))
    is_main = variances.cumsum() > variances.sum() / 10
    weights = np.column_stack([is_main / variances.clip(1e-12), ~is_main])  # Hotelling's T² and the residual
    held_out, asked = (((rows - fit.mean(0)) @ axes) ** 2 @ weights for rows in (test, later))
    return np.asarray((asked > np.quantile(held_out, 0.995, axis=0)).any(1))


def isolation_forest(normal: Array, later: Array) -> Array:
    fit, test = np.split(normal, [len(normal) * 4 // 5])
    forest = IsolationForest(random_state=0).fit(fit)
    return np.asarray(forest.score_samples(later) < np.quantile(forest.score_samples(test), 0.01))


RULES: Final[dict[str, Rule]] = {
    "baseline": partial(product, ""),
    "kmeans": partial(product, "kmeans"),
    "limits": partial(by_row, column_limits),
    "moving": partial(by_row, moving_limits),
    "pca": partial(by_row, pca),
    "forest": partial(by_row, isolation_forest),
}


def seconds(table: pd.DataFrame) -> Array:
    return np.asarray(np.array(table["time"], "datetime64[ms]").astype(float) / 1000)


def in_alarm(answers: pd.DataFrame, times: Array) -> Array:
    """Return for each time whether an alarm stands, by the rule of `--hold`."""
    # An answer within a gap counts for the next row, or else a standing alarm would seem to begin anew there.
    answer_times = times[np.searchsorted(times, seconds(answers)).clip(max=len(times) - 1)]
    changes, states = ChangeFilter(HOLD_S), [False]
    for time, flag in zip(answer_times.tolist(), answers["anomaly"].tolist(), strict=True):
        states.append(flag if changes.event(Answer("", time, time, 1, {"anomaly": flag})) else states[-1])
    del states[0]
    newest = (np.searchsorted(answer_times, times, "right") - 1).clip(0)
    return np.asarray(
        np.array(states)[newest] & (times - answer_times[newest] <= MAX_AGE_ROWS * np.median(np.diff(times)))
    )


def judged(later: pd.DataFrame, answers: pd.DataFrame, starts: Array | None) -> Judged:
    """A listed alarm counts like `LISTED_ROWS` anomalies from its start, however long it lasts."""
    times = seconds(later)
    is_listed = is_anomaly = in_alarm(answers, times) if len(answers) else np.zeros(len(times), bool)
    if starts is not None:
        rows = np.searchsorted(times, starts).clip(max=len(times) - 1)[:, None] + np.arange(LISTED_ROWS)
        is_listed = in_alarm(later[["time"]].assign(anomaly=np.isin(np.arange(len(times)), rows)), times)
    return Judged(later["fault"].to_numpy(), is_anomaly, is_listed)


def healthy_rows(marks: Array) -> Array:
    is_healthy = np.asarray(marks == 0)
    for _, last in runs_of(marks > 0):
        is_healthy[last + 1 : last + 1 + RECOVERY_ROWS] = False
    return is_healthy


def case_figures(case: Judged, since: float = 0, until: float = 1) -> Figures:
    """Count what begins between these shares of the rows."""
    place = np.arange(len(case.marks)) / len(case.marks)
    counts, is_healthy, alarms = (since <= place) & (place < until), healthy_rows(case.marks), runs_of(case.is_listed)
    caught = 0
    for first, last in runs_of(case.marks > 0):
        last_healthy = np.flatnonzero(is_healthy[:first]).max(initial=-1)
        caught += counts[first] and any(last_healthy < at <= last + LATE_ROWS and end >= first for at, end in alarms)
    shares = (pd.Series(case.is_anomaly[rows & counts]).mean() for rows in (is_healthy, case.marks > 0))
    return Figures(caught, sum(is_healthy[at] and counts[at] for at, _ in alarms), *shares)


def set_figures(cases: Sequence[Judged]) -> list[Figures]:
    """Return those of the whole and of its halves: the counts as sums, and the shares as means over the machines."""
    whole = [*map(case_figures, cases)]
    halves = [whole[::2], whole[1::2]] if cases[1:] else [[case_figures(cases[0], at, at + 0.5)] for at in (0, 0.5)]
    tables = map(pd.DataFrame, (whole, *halves))
    return [Figures(*each.iloc[:, :2].sum(), *each.iloc[:, 2:].mean()) for each in tables]


def read_set(name: str, conditions: str = "named") -> tuple[pd.DataFrame, Sequence[str]]:
    """Return the rows and the conditions. The `wrong` ones are as many of the machine's own quantities."""
    folder = Path(os.environ["FOGLEARN_DATA"], "months" if name in CONDITIONS else "faults")
    table, named = pd.read_parquet(folder / f"{name}.parquet"), CONDITIONS.get(name, ())
    wrong = [*table.columns.drop(["case", "trains", "fault", "time", *named])[: len(named)]]
    return table.rename(columns={"case": "machine"}), {"named": [*named], "none": [], "wrong": wrong}[conditions]


def measure(name: str, rule: str = "baseline", conditions: str = "named") -> list[Figures]:
    (table, chosen), cases = read_set(name.rstrip("+"), conditions), []
    is_fleet = name.endswith("+") and rule != "moving"
    for rows in [table] if is_fleet else (case for _, case in table.groupby("machine", sort=False)):
        readings = rows.drop(columns=["trains", "fault"]).dropna(axis=1, how="all")
        answers, starts = RULES[rule](readings[rows["trains"]], readings[~rows["trains"]], chosen)
        for machine, later in rows[~rows["trains"]].groupby("machine", sort=False):
            own_starts = None if starts is None else seconds(starts[starts["machine"] == machine])
            cases.append(judged(later, answers[answers["machine"] == machine], own_starts))
    return set_figures(cases)


def line_of(figures: Sequence[Figures]) -> str:
    return "".join("{:10.0f}{:7.0f}{:11.2%}{:10.0%}".format(*each) for each in figures).replace("%", " ")


def say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sets", nargs="*", default=SETS)
    parser.add_argument("--only", choices=RULES, action="append")
    parser.add_argument("--conditions", choices=("named", "none", "wrong"), default="named")
    options = parser.parse_args()
    say(HEADER)
    for name in options.sets:
        for rule in options.only or RULES:
            try:
                say(f"{name:15}{rule:10}{line_of(measure(name, rule, options.conditions))}")
            except FogError as error:
                say(f"{name:15}{rule:10}refused: {error}")


if __name__ == "__main__":
    main()
