"""Measures what a restart changes in the answers of the default anomaly model, on recorded machines.

    python -m bench.sums.restarts [SET ...]

It reads the sets of `bench.sums.machines`, and sends their rows through a sensor's own code. At many places it lets a
second sensor go on from the first one's snapshot after a gap, and compares their answers until the gap has left both
windows. docs/results/sources.md defines the figures.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import os
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd

import foglearn
from bench.sums.machines import Array, say, seconds
from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.sensor_messages import Message
from fog_agent.sources.sensor_snapshot import SensorSnapshot, longest_bridged_s
from fog_agent.sources.sensor_state import SensorState
from fog_agent.worker.events.feed import _stacked_inputs
from fog_agent.worker.events.sensitivity import SURE_RATIO
from fog_common.wire.data.baselines import MachinePlace
from fog_learning.models.baseline_outputs import MAX_LOST_SHARE
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.baseline_answers import CLEAR_RATIO
from fog_learning.serving.inference.flat_answers import flat_answers
from fogctl.prediction.local_model import LocalModel

SETS: Final = ("pump", "wells", "healthy-wells", "compressors", "temperature")
RESTARTS_PER_CASE: Final = 60


def train(normal: pd.DataFrame) -> LocalModel:
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()):
        normal.to_parquet(f"{folder}/normal.parquet", index=False)
        file = foglearn.train(f"{folder}/normal.parquet", task="anomalies").result().save(folder)
        return LocalModel("m", export_source(Path(file).read_bytes()))


def replay(
    model: LocalModel, messages: Sequence[Message], snapshots: dict[int, Any], earlier: SensorSnapshot | None = None
) -> tuple[Array, Array, Array]:
    """Return each answer's time, score and `spans_restart`. Fill in the snapshots from before the given messages."""
    state = SensorState(SensorTopics("plant", "m", time="time"), place=MachinePlace(machine="m"))
    state.set_model(model.signature)
    if earlier is not None:
        state.resume(earlier, messages[0].arrived_at, messages[0].wall_time)
    examples = []
    for number, message in enumerate(messages):
        if number in snapshots:
            snapshots[number] = state.snapshot(message.arrived_at, message.wall_time)
        state.receive(message)
        examples += state.take_examples(message.arrived_at, len(messages))
    answers = [
        answer
        for first in range(0, len(examples), 256)
        for answer in flat_answers(
            model.signature, model.infer(_stacked_inputs(examples[first : first + 256]))[1].outputs
        )
    ]
    return (
        np.array([each.time for each in examples]),
        np.array([each["ratio"] for each in answers], float),
        np.array([each.spans_restart for each in examples]),
    )


def compare(case: pd.DataFrame, figures: dict[str, list[Any]]) -> None:
    readings = case.drop(columns=["case", "trains", "fault"]).dropna(axis=1, how="all")
    model, later = train(readings[case["trains"]].assign(machine="m")), readings[~case["trains"]]
    windowing, baselines = model.signature.windows, model.signature.baselines
    assert windowing and baselines
    times, long_rows = seconds(later), baselines.machine(1).long_rows
    rows = later.assign(time=times).to_dict("records")
    messages = [Message("m", json.dumps(row).encode(), False, row["time"], row["time"]) for row in rows]
    reach, longest = max(windowing.length, long_rows), longest_bridged_s(windowing.length * windowing.period)
    gaps = {"2 rows": 2, "longest": int(0.8 * longest / windowing.period)}
    if long_rows:
        gaps |= {
            f"long {share:.0%}": int(share * long_rows) - windowing.length - 2
            for share in (MAX_LOST_SHARE / 2, MAX_LOST_SHARE)
        }
    places = range(reach, len(rows) - reach - max(gaps.values()), windowing.length + 1)
    snapshots = dict.fromkeys(places[:: 1 + len(places) // RESTARTS_PER_CASE])
    whole_times, whole, _ = replay(model, messages, snapshots)
    for place, snapshot in snapshots.items():
        for name, gap in gaps.items():
            after = messages[place + gap : place + gap + reach + windowing.step]
            new_times, new, spans = replay(model, after, {}, snapshot)
            if not len(new):
                continue
            same = np.interp(new_times, whole_times, whole)
            around = whole[(whole_times >= times[place - windowing.length]) & (whole_times <= after[-1].wall_time)]
            is_quiet, is_alarm = around.max() <= 1, same.min() > 1
            waited = np.searchsorted(times, new_times[0] - windowing.period / 2) - place - gap + 1
            figures[name].append(
                (
                    waited,
                    np.median(same),
                    np.median(new),
                    is_quiet,
                    is_quiet and new.max() > 1,
                    is_quiet and ((new > 1) & ((new >= SURE_RATIO) | ~spans)).any(),
                    is_alarm,
                    is_alarm and new.min() < CLEAR_RATIO,
                )
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sets", nargs="*", default=SETS)
    say("set            gap       rows waited  score without  with  quiet  above  false alarms  in alarm  missed")
    for name in parser.parse_args().sets:
        figures: dict[str, list[Any]] = defaultdict(list)
        for _, case in pd.read_parquet(Path(os.environ["FOGLEARN_DATA"], "faults", f"{name}.parquet")).groupby("case"):
            compare(case, figures)
        for gap, each in figures.items():
            table = np.array(each, float)
            waited, without, restarted = np.median(table[table[:, 3] > 0, :3], 0)
            quiet, above, false, alarmed, missed = table[:, 3:].sum(0)
            say(
                f"{name:15}{gap:10}{waited:11.0f}{without:15.3f}{restarted:6.3f}{quiet:7.0f}{above:7.0f}{false:14.0f}{alarmed:10.0f}{missed:8.0f}"
            )


if __name__ == "__main__":
    main()
