"""Measures whether copies and streams mislead the gate on labels.

Each input belongs to a scene, and two versions are equally good: each alone is right on a tenth of the scenes. A node's
real store decides what is held out, and a one-sided sign test at 1 % is applied to its examples. `passes` is the share
of trials in which the new version wins, and `leaks` the share of the held-out inputs that have a copy or a direct
neighbour in training. `by_rows` gives both for a split by the hash of each row, in which every row counts.

The videos and the HAR windows need $FOGLEARN_DATA. For them a scene is two seconds of video, or one unbroken recording.
"""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Iterator
from math import comb
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec import Struct

from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.capture_store import CaptureStore
from fog_agent.shared.captured_rows import CapturedRow
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.serving.monitoring import MAX_COMPARED_ROWS
from fog_learning.core.arrays import Array
from fog_learning.serving.inference.arrays import array_tensor

TRIALS: Final = 2000
SIGNIFICANCE: Final = 0.01
ROWS_PER_CALL: Final = 100


class Traffic(Struct):
    """Inputs in the order of their arrival, each with its scene. Neighbours are `lag` rows apart, or 0 for none."""

    inputs: Array
    scenes: Array
    lag: int = 1


def scenes_of(rng: np.random.Generator, lengths: list[int], noise: float, values: int = 32) -> Traffic:
    scenes = np.repeat(np.arange(len(lengths)), lengths)
    inputs = rng.normal(size=(len(lengths), values))[scenes] + noise * rng.normal(size=(len(scenes), values))
    return Traffic(inputs, scenes)


def copies_of(rng: np.random.Generator, inputs: int, copies: int) -> Traffic:
    scenes = rng.permutation(np.repeat(np.arange(inputs), copies))
    return Traffic(rng.normal(size=(inputs, 32))[scenes], scenes, lag=0)


def windows_of(rng: np.random.Generator, count: int, stride: int, length: int = 64) -> Traffic:
    signal = rng.normal(size=(3, count * stride + length))
    starts = np.arange(count) * stride
    return Traffic(np.stack([signal[:, start : start + length] for start in starts]), starts // (4 * length))


def wandering(rng: np.random.Generator, count: int, memory_rows: int, values: int) -> Traffic:
    inputs = rng.normal(size=(count, values))
    kept = np.exp(-1 / memory_rows)
    for row in range(1, count):
        inputs[row] = kept * inputs[row - 1] + np.sqrt(1 - kept**2) * inputs[row]
    return Traffic(inputs, np.arange(count) // (2 * memory_rows))


def in_turns(*streams: Traffic) -> Traffic:
    inputs = np.stack([stream.inputs for stream in streams], 1)
    scenes = np.stack([stream.scenes * len(streams) + index for index, stream in enumerate(streams)], 1)
    return Traffic(inputs.reshape(-1, *inputs.shape[2:]), scenes.ravel(), lag=len(streams))


def synthetic_traffic(rng: np.random.Generator) -> Iterator[tuple[str, Traffic]]:
    yield "independent", copies_of(rng, 2000, 1)
    drift = np.repeat([0, 4], 1000)[:, None]
    yield "independent, two columns that drift", Traffic(rng.normal(size=(2000, 2)) + drift, np.arange(2000), lag=0)
    kinds = rng.normal(size=(3, 32))[rng.integers(3, size=2000)]
    yield "independent, three kinds of parts", Traffic(kinds + rng.normal(0, 0.05, kinds.shape), np.arange(2000), lag=0)
    yield "fives", copies_of(rng, 600, 5)
    yield "twenties", copies_of(rng, 300, 20)
    yield "scenes of 3 frames", scenes_of(rng, [3] * 600, 0.1)
    yield "scenes of 20 frames", scenes_of(rng, [20] * 300, 0.3)
    yield "scenes of 20 readings in 4 columns", scenes_of(rng, [20] * 300, 0.05, values=4)
    yield "parts that are parked at times", scenes_of(rng, ([1] * 100 + [600]) * 8, 0.05)
    yield "idle at first", scenes_of(rng, [3000] + [5] * 300, 0.05)
    yield "four cameras in turns", in_turns(*(scenes_of(rng, [20] * 75, 0.1) for _ in range(4)))
    yield "wandering readings", wandering(rng, 6000, 10, 6)
    yield "windows that overlap by half", windows_of(rng, 3000, 32)
    yield "windows that overlap by 94 %", windows_of(rng, 6000, 4)


def real_traffic(data: Path) -> Iterator[tuple[str, Traffic]]:
    for file in data.glob("uci-har/*.npz"):
        har = np.load(file)
        windows = har["x"] / 1024
        continues = (windows[1:, :, :64] == windows[:-1, :, 64:]).all((1, 2))
        recordings = np.cumsum([True, *~continues])
        activities = np.cumsum(np.diff(har["y"], prepend=0) != 0)
        yield "HAR, an hour", Traffic(windows[:2812], recordings[:2812])
        yield "HAR, an hour at 10 rows a minute", Traffic(windows[:2812:5], recordings[:2812:5], lag=0)
        yield "HAR, all", Traffic(windows, recordings)
        yield "HAR, all, a scene is all recordings of a person's activity", Traffic(windows, activities)
    for file in sorted(data.glob("videos/*.mp4")):
        import av

        with av.open(str(file)) as video:
            frames = [
                (frame.to_ndarray(width=32, height=32, format="rgb24").transpose(2, 0, 1), frame.time // 2)
                for frame in video.decode(video=0)
            ]
        pictures, scenes = map(np.array, zip(*frames, strict=True))
        yield file.stem, Traffic(pictures, scenes.astype(int))


def capture(folder: Path, inputs: Array, rows_per_call: int = ROWS_PER_CALL) -> CaptureStore:
    """Store the inputs with labels, under their indices as keys, and count after each call as a node does."""
    spec = TensorSpec("input", "FP32", (-1, *inputs.shape[1:]))
    signature = Signature((spec,), (TensorSpec("scores", "FP32", (-1, 2)),), ("ok", "bad"))
    folder.mkdir(exist_ok=True)
    store = CaptureStore(folder, "m")
    for start in range(0, len(inputs), rows_per_call):
        rows = [
            (
                CapturedRow(str(index), time.time(), "", None, None, 1, "ok", 0.9, "random", "ok"),
                (array_tensor(spec, inputs[index : index + 1].astype(np.float32)),),
            )
            for index in range(start, min(start + rows_per_call, len(inputs)))
        ]
        store.add(rows, signature, CapturePolicy(max_mb=1000))
        store.state(1)
    return store


def pass_rate(scenes: Array, rng: np.random.Generator) -> float:
    """Return how often an equal version passes if each entry of `scenes` is one vote."""
    _, votes = np.unique(scenes, return_counts=True)
    passes = 0
    for luck in rng.random((TRIALS, len(votes))):
        wins, losses = int(votes[luck < 0.1].sum()), int(votes[luck > 0.9].sum())
        passes += sum(comb(wins + losses, count) for count in range(losses + 1)) / 2 ** (wins + losses) <= SIGNIFICANCE
    return passes / TRIALS


def leak_share(traffic: Traffic, held_out: list[int], training: list[int]) -> float:
    trained_inputs = {traffic.inputs[row].tobytes() for row in training}
    trained_scenes = {row: traffic.scenes[row] for row in training}
    leaks = sum(
        traffic.inputs[row].tobytes() in trained_inputs
        or traffic.scenes[row] in (trained_scenes.get(row - traffic.lag), trained_scenes.get(row + traffic.lag))
        for row in held_out
    )
    return round(leaks / max(1, len(held_out)), 3)


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    rng = np.random.default_rng(1000)  # the constants were chosen on another seed
    data = os.environ.get("FOGLEARN_DATA")
    for name, traffic in (*synthetic_traffic(rng), *(real_traffic(Path(data)) if data else ())):
        started_at = time.process_time()
        store = capture(folder, traffic.inputs)
        cpu_s = time.process_time() - started_at
        held_out, training = ([int(row.key) for row in store.rows(side)] for side in ("held_out", "training"))
        votes = [int(key) for key in store.held_out_labels()]
        is_drawn = np.array([zlib.crc32(row.tobytes()) % 5 == 0 for row in traffic.inputs])
        drawn, others = np.flatnonzero(is_drawn).tolist(), np.flatnonzero(~is_drawn).tolist()
        yield {
            "traffic": name,
            "rows": len(traffic.inputs),
            "training": len(training),
            "held_out": len(held_out),
            "examples": store.state(1).held_out,
            "passes": pass_rate(traffic.scenes[votes], rng),
            "leaks": leak_share(traffic, held_out, training),
            "by_rows": {
                "passes": pass_rate(traffic.scenes[drawn[-MAX_COMPARED_ROWS:]], rng),
                "leaks": leak_share(traffic, drawn, others),
            },
            "us_per_row": round(1e6 * cpu_s / len(traffic.inputs)),
        }
        store.erase_all()
