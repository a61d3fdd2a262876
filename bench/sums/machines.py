"""Measures the alarms of `fogctl train --task anomalies` on recorded faults, beside four simpler rules.

    python -m bench.sums.machines [SET ...] [--only baseline]

It reads faults/SET.parquet in $FOGLEARN_DATA, with the columns `case`, `trains`, `fault` (0, 1, or -1 for unknown),
`time` and the readings. `SET+` trains one model on all cases of a set. docs/results/anomalies.md defines the figures.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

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
Rule = Callable[[pd.DataFrame, pd.DataFrame], pd.DataFrame]
"""Takes the normal and the later rows, and returns answers with the columns `machine`, `time` and `anomaly`."""

SETS: Final = (
    "pump",
    "wells",
    "wells+",
    "healthy-wells",
    "compressors",
    "plant",
    "engines",
    "temperature",
    "servers",
    "servers+",
)
HOLD_S: Final = 2
LATE_ROWS, RECOVERY_ROWS, MAX_AGE_ROWS = 10, 60, 30


def product(model_name: str, normal: pd.DataFrame, later: pd.DataFrame) -> pd.DataFrame:
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()):
        normal.to_parquet(f"{folder}/normal.parquet", index=False)
        later.to_parquet(f"{folder}/later.parquet", index=False)
        changes = {"model.name": model_name} if model_name else {}
        file = foglearn.train(f"{folder}/normal.parquet", task="anomalies", changes=changes).result().save(folder)
        card = (model := open_model(file)).card
        assert card and card.threshold
        answers = [*Answers(model, [f"{folder}/later.parquet"])]
    for answer in answers:
        answer["machine"], answer["time"] = answer["row"].removesuffix("Z").split()
        if model_name:  # with twice its threshold
            ratio = answer["score"] / card.threshold.score / 2
            answer |= {"ratio": ratio, "anomaly": ratio > 1}
    return pd.DataFrame(answers)[["machine", "time", "anomaly"]]


def by_row(judge: Callable[[Array, Array], Array], normal: pd.DataFrame, later: pd.DataFrame) -> pd.DataFrame:
    """Apply a rule to standardised rows, in the order of their times. A missing reading counts as the mean."""
    readings = normal.sort_values("time", kind="stable").drop(columns=["time", "machine"]).astype(float)
    readings = readings.loc[:, readings.max() > readings.min()]
    arrays = (
        ((table[readings.columns] - readings.mean()) / readings.std()).fillna(0).to_numpy()
        for table in (readings, later)
    )
    return later[["machine", "time"]].assign(anomaly=judge(*arrays))


def column_limits(normal: Array, later: Array) -> Array:
    margin = np.ptp(normal, axis=0) / 4
    return np.asarray(((later < normal.min(0) - margin) | (later > normal.max(0) + margin)).any(1))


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


def case_figures(is_alarm: Array, marks: Array) -> tuple[float, ...]:
    """Return the faults caught, the false alarms, and the shares of the healthy and of the faulty time in alarm."""
    is_healthy, faults, alarms = marks == 0, runs_of(marks > 0), runs_of(is_alarm)
    for _, last in faults:
        is_healthy[last + 1 : last + 1 + RECOVERY_ROWS] = False
    caught = 0
    for first, last in faults:
        last_healthy = np.flatnonzero(is_healthy[:first]).max(initial=-1)
        caught += any(last_healthy < begin <= last + LATE_ROWS and end >= first for begin, end in alarms)
    false = sum(is_healthy[begin] for begin, _ in alarms)
    return caught, false, is_alarm[is_healthy].mean(), is_alarm[marks > 0].mean() if faults else 0.0


def measure(name: str, rule: Rule) -> tuple[float, ...]:
    """Return `case_figures` for a set: the counts as sums, and the shares as means over its cases."""
    table = pd.read_parquet(Path(os.environ["FOGLEARN_DATA"], "faults", f"{name.rstrip('+')}.parquet"))
    table = table.rename(columns={"case": "machine"})
    figures = []
    for rows in [table] if name.endswith("+") else (case for _, case in table.groupby("machine")):
        readings = rows.drop(columns=["trains", "fault"]).dropna(axis=1, how="all")
        answers = dict(iter(rule(readings[rows["trains"]], readings[~rows["trains"]]).groupby("machine")))
        for machine, later in rows[~rows["trains"]].groupby("machine"):
            is_alarm = in_alarm(answers[machine], seconds(later)) if machine in answers else np.zeros(len(later), bool)
            figures.append(case_figures(is_alarm, later["fault"].to_numpy()))
    return (*np.sum(figures, 0)[:2], *np.mean(figures, 0)[2:])


def say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sets", nargs="*", default=SETS)
    parser.add_argument("--only", choices=RULES, action="append")
    options = parser.parse_args()
    say("set            rule      caught  false  healthy %  faulty %")
    for name in options.sets:
        for rule in options.only or RULES:
            try:
                caught, false, healthy, faulty = measure(name, RULES[rule])
                say(f"{name:15}{rule:10}{caught:6.0f}{false:7.0f}{100 * healthy:11.2f}{100 * faulty:10.0f}")
            except FogError as error:
                say(f"{name:15}{rule:10}refused: {error}")


if __name__ == "__main__":
    main()
