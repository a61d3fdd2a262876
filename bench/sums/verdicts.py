"""Measures what verdicts and learning periods do on recorded faults, with a node's own refits and their gate.

    python -m bench.sums.verdicts [SET ...] [--only watch]

It reads the sets of `bench.sums.machines`, and replays each case alone. docs/results/anomalies.md defines the rules.
"""

from __future__ import annotations

import argparse
import random
import tempfile
from collections import Counter
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from bench.sums.machines import (
    CONDITIONS,
    HEADER,
    Figures,
    Judged,
    healthy_rows,
    judged,
    line_of,
    read_set,
    say,
    seconds,
    set_figures,
)
from bench.sums.replay import Replay
from fog_agent.shared.alarm_policy import AlarmPolicy

RULES: Final = ("none", "true", "wrong", "watch")
SHIFT_S: Final = 8 * 3600
WRONG_SHARE: Final = 0.1
FIRST_ROWS: Final = 40


def window_rows(normal: pd.DataFrame) -> int:
    return min(10, len(normal) // 16)


def watched(folder: Path, normal: pd.DataFrame, conditions: Sequence[str]) -> Replay:
    """Learn as `fogctl watch` does, with a refit whenever the rows have doubled."""
    replay, (machine,) = (
        Replay(folder, normal[:FIRST_ROWS], window_rows(normal), conditions, alarms=AlarmPolicy(3650)),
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


def replay_case(
    folder: Path, case: pd.DataFrame, conditions: Sequence[str], rule: str, rng: random.Random
) -> tuple[Judged, Counter[str]]:
    """Return the alarms, and what has come of the verdicts and of the learning period."""
    readings = case.drop(columns=["trains", "fault"]).dropna(axis=1, how="all")
    normal, later = readings[case["trains"]], case[~case["trains"]]
    if rule == "watch":
        replay = watched(folder, normal, conditions)
    else:
        varying = normal.loc[:, (normal.nunique() > 1) | (normal.columns == "machine")]
        replay = Replay(folder, varying, window_rows(normal), conditions)
    teaching = replay.baselines.machines[0].teaching
    open_alarms = Counter(in_review=len(teaching.review), lasting=int(bool(teaching.lasting)))
    times, is_healthy = seconds(later), healthy_rows(later["fault"].to_numpy())
    answers, closed, has_operator = [], 0, rule in ("true", "wrong")
    rows = zip(later["machine"], times.tolist(), later[[*replay.model.signature.features]].to_numpy(float), strict=True)
    for _, shift in groupby(rows, lambda row: (row[1] - times[0]) // (SHIFT_S if has_operator else 100 * SHIFT_S)):
        answers += replay.feed_rows(shift)
        if not has_operator:
            continue
        is_well, alarms = is_healthy[np.searchsorted(times, replay.now)], replay.alarms
        for number, alarm in enumerate(alarms[closed:], closed + 1):
            is_wrong = rule == "wrong" and rng.random() < WRONG_SHARE
            is_normal = is_healthy[np.searchsorted(times, alarm.started_at)] != is_wrong
            replay.close(number, "normal" if is_normal else "fault")
        if alarms[closed:]:
            replay.refit()
        closed = len(alarms)
        for number, alarm in enumerate(alarms, 1):
            if is_well and alarm.change and alarm.ended_at is None:
                replay.release(number)
    table = pd.DataFrame(answers, columns=["machine", "time", "anomaly"])
    starts = np.array([alarm.started_at for alarm in replay.alarms if alarm.started_at >= times[0]])
    result = judged(later, table.assign(time=pd.to_datetime(table["time"], unit="s")), starts)
    return result, open_alarms + Counter(outcome.effect for outcome in replay.outcomes.values())


def measure(name: str, rule: str, seed: int = 0, cases: Sequence[str] = ()) -> tuple[list[Figures], Counter[str]]:
    """Return the figures of `bench.sums.machines`, and the verdicts' effects."""
    table, conditions = read_set(name)
    table = table[table["machine"].isin(cases)] if cases else table
    results, effects, rng = [], Counter[str](), random.Random(seed)
    for _, case in table.groupby("machine", sort=False):
        with tempfile.TemporaryDirectory() as folder:
            result, its_effects = replay_case(Path(folder), case, conditions, rule, rng)
        results.append(result)
        effects += its_effects
    return set_figures(results), effects


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sets", nargs="*", default=CONDITIONS)
    parser.add_argument("--only", choices=RULES, action="append", help="by default, none and true")
    parser.add_argument("--seed", type=int, default=0, help="chooses the wrong verdicts")
    options = parser.parse_args()
    say(f"{HEADER}  effects")
    for name in options.sets:
        for rule in options.only or RULES[:2]:
            figures, effects = measure(name, rule, options.seed)
            say(f"{name:15}{rule:10}{line_of(figures)}  {dict(effects)}")


if __name__ == "__main__":
    main()
