"""Measures what verdicts and learning periods do on recorded faults, with a node's own refits and their gate.

    python -m bench.sums.verdicts [SET ...] [--only true]

It reads the sets of `bench.sums.machines`, and replays each case alone. docs/results/anomalies.md defines the rules.
"""

from __future__ import annotations

import argparse
import os
import random
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from bench.sums.machines import LATE_ROWS, Array, case_figures, in_alarm, say, seconds
from bench.sums.replay import Replay
from fog_agent.shared.alarm_policy import AlarmPolicy

RULES: Final = ("none", "true", "wrong", "watch")
SHIFT_S, DAY_S, WEEK_S = 8 * 3600, 86_400, 7 * 86_400
WRONG_SHARE: Final = 0.1
FIRST_ROWS: Final = 40


def window_rows(normal: pd.DataFrame) -> int:
    return min(10, len(normal) // 16)


def watched(folder: Path, normal: pd.DataFrame) -> Replay:
    """Learn as `fogctl watch` does, with a refit whenever the rows have doubled."""
    replay, (machine,) = (
        Replay(folder, normal[:FIRST_ROWS], window_rows(normal), alarms=AlarmPolicy(3650)),
        normal["machine"].unique(),
    )
    replay.learn(machine, float(seconds(normal)[-1]) + 0.1)
    rows = FIRST_ROWS
    while rows < len(normal):
        replay.feed(normal[rows : 2 * rows])
        rows *= 2
        replay.service.step(replay.now + 0.2)
        replay.refit(follows_recordings=True)
    replay.learn(machine, None)
    return replay


def replay_case(folder: Path, case: pd.DataFrame, rule: str, rng: random.Random) -> tuple[Array, Counter[str]]:
    """Return whether an alarm stands at each later row, and what has come of the verdicts and of the learning period."""
    readings = case.drop(columns=["trains", "fault"]).dropna(axis=1, how="all")
    normal, later = readings[case["trains"]], readings[~case["trains"]]
    if rule == "watch":
        replay = watched(folder, normal)
    else:
        replay = Replay(
            folder, normal.loc[:, (normal.nunique() > 1) | (normal.columns == "machine")], window_rows(normal)
        )
    teaching = replay.baselines.machines[0].teaching
    open_alarms = Counter(in_review=len(teaching.review), lasting=int(bool(teaching.lasting)))
    times, is_fault = seconds(later), case["fault"][~case["trains"]].to_numpy() > 0
    answers, closed = [], 0
    for _, shift in later.groupby((times - times[0]) // SHIFT_S):
        answers += replay.feed(shift)
        if rule in ("true", "wrong") and (alarms := replay.alarms[closed:]):
            for alarm in alarms:
                first, last = np.searchsorted(times, [alarm.started_at, alarm.ended_at or replay.now])
                is_wrong = rule == "wrong" and rng.random() < WRONG_SHARE
                closed += 1
                replay.close(
                    closed, "fault" if is_fault[max(0, first - LATE_ROWS) : last + 1].any() != is_wrong else "normal"
                )
            replay.refit()
    table = pd.DataFrame(answers, columns=["machine", "time", "anomaly"])
    is_alarm = in_alarm(table.assign(time=pd.to_datetime(table["time"], unit="s")), times)
    return is_alarm, open_alarms + Counter(outcome.effect for outcome in replay.outcomes.values())


def measure(
    name: str, rule: str, seed: int = 0, cases: Sequence[str] = ()
) -> tuple[tuple[float, ...], list[int], Counter[str]]:
    """Return the figures of `bench.sums.machines`, the false alarms of the first weeks, and the verdicts' effects."""
    table = pd.read_parquet(Path(os.environ["FOGLEARN_DATA"], "faults", f"{name}.parquet"))
    table = table[table["case"].isin(cases)] if cases else table
    figures, by_week, effects, rng = [], [], Counter[str](), random.Random(seed)
    for _, case in table.rename(columns={"case": "machine"}).groupby("machine"):
        with tempfile.TemporaryDirectory() as folder:
            is_alarm, its_effects = replay_case(Path(folder), case, rule, rng)
        later = case[~case["trains"]]
        marks, weeks = later["fault"].to_numpy(), (seconds(later) - seconds(later)[0]) // WEEK_S
        figures.append(case_figures(is_alarm, marks))
        by_week.append(np.diff([case_figures(is_alarm & (weeks < week), marks)[1] for week in range(4)]))
        effects += its_effects
    return (*np.sum(figures, 0)[:2], *np.mean(figures, 0)[2:]), np.sum(by_week, 0).tolist(), effects


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "sets", nargs="*", default=("servers", "healthy-wells", "engines", "compressors", "temperature")
    )
    parser.add_argument("--only", choices=RULES, action="append")
    parser.add_argument("--seed", type=int, default=0, help="chooses the wrong verdicts")
    options = parser.parse_args()
    say("set            rule   caught  false  healthy %  faulty %  false by week, and effects")
    for name in options.sets:
        for rule in options.only or RULES:
            (caught, false, healthy, faulty), by_week, effects = measure(name, rule, options.seed)
            say(
                f"{name:15}{rule:7}{caught:6.0f}{false:7.0f}{100 * healthy:11.2f}{100 * faulty:10.0f}  {by_week} {dict(effects)}"
            )


if __name__ == "__main__":
    main()
