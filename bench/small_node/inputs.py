"""The readings, clips and models of a small node. They are real where $FOGLEARN_DATA has them, and otherwise made up."""

# ruff: noqa: T201
from __future__ import annotations

import contextlib
import csv
import io
import os
import random
import shutil
import tempfile
import warnings
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray
from PIL import Image

import foglearn
from bench.alarms.hall import reading

Rows: TypeAlias = list[dict[str, float]]
"""A machine's readings, one for each second."""
KEPT_FOLDER: Final = Path(__file__).parents[2] / "build" / "small-node"
"""Keeps the clips and the photo models, which take minutes to make. Delete it to make them anew."""
CLIP_S: Final = 30
CLIP_FPS: Final = 12.5
BUSY_CLIP, OTHER_CLIP = "videos/car-detection.mp4", "videos/bottle-detection.mp4"


@cache
def _real(name: str) -> Path | None:
    path = Path(os.environ.get("FOGLEARN_DATA", ""), name)
    if not path.exists():
        print(f"$FOGLEARN_DATA/{name} is missing, so made-up data stands in for it", flush=True)
        return None
    return path


def normal_runs(count: int) -> list[Rows]:
    """Return the healthy beginnings of SKAB's runs of a pump. They repeat if there are too few."""
    if (path := _real("faults/pump.parquet")) is None:
        return [made_up_run(seed) for seed in range(count)]
    import pandas as pd

    cases = pd.read_parquet(path).query("trains").drop(columns=["trains", "fault", "time"]).groupby("case")
    runs = [rows.drop(columns="case").astype(float).round(5).to_dict("records") for _, rows in cases]
    return [runs[number % len(runs)] for number in range(count)]


def whole_runs(count: int) -> list[tuple[Rows, list[bool]]]:
    """Return SKAB's runs of a pump, and which of their rows are faulty. At least the first 400 are healthy."""
    if (path := _real("faults/pump.parquet")) is None:
        runs = [made_up_run(seed) for seed in range(count)]
        faults = [[{name: 1.5 * value for name, value in row.items()} for row in rows] for rows in runs]
        return [
            (rows + fault, [False] * len(rows) + [True] * len(fault)) for rows, fault in zip(runs, faults, strict=True)
        ]
    import pandas as pd

    cases = [rows for _, rows in pd.read_parquet(path).groupby("case")][:count]
    return [
        (
            rows.drop(columns=["case", "trains", "fault", "time"]).astype(float).round(5).to_dict("records"),
            list(rows.fault == 1),
        )
        for rows in cases
    ]


def made_up_run(seed: int) -> Rows:
    rng = random.Random(seed)
    return [reading(rng) for _ in range(400)]


def write_log(path: Path, machines: Mapping[str, Rows]) -> Path:
    """Write a long table, as a recording is. A model of it resamples the readings."""
    with path.open("w") as file:
        writer = csv.writer(file)
        writer.writerow(("time", "machine", "quantity", "value"))
        for machine, rows in machines.items():
            for number, row in enumerate(rows):
                writer.writerows((1.7e9 + number, machine, *item) for item in row.items())
    return path


def sensor_model(folder: Path, name: str, machines: Mapping[str, Rows]) -> Path:
    """Train the default anomaly model, and return its result file."""
    log = write_log(folder / f"{name}.csv", machines)
    return _train(log, folder, task="anomalies")


def clip(scene: str) -> Path:
    """Return the clip `busy`, or `still`, which is one frame of it with a sensor's noise."""
    from bench.sources.camera_stand_in import write_clip

    if scene == "busy" and (real := _real(BUSY_CLIP)):
        return real
    path = _kept_folder() / f"{scene}.mp4"
    if not path.exists():
        frames = frames_of(BUSY_CLIP)
        if scene == "still":
            picture, rng = next(frames), np.random.default_rng(0)
            noises = (rng.normal(0, 3, (*picture.shape[:2], 1)) for _ in range(48))
            frames = ((picture + noise).clip(0, 255).astype(np.uint8) for noise in noises)
        # This gives the noise the 750 kbit/s of the real busy clip, as one camera would. Decoding costs by the bit.
        write_clip(path.with_stem("new"), frames, fps=CLIP_FPS, quality=27).replace(path)
    return path


def photo_model(number: int) -> Path:
    """Return the result file of a default classifier of photos. Each number is trained on other frames."""
    path = _kept_folder() / f"scenes-{number}.safetensors"
    if not path.exists():
        with tempfile.TemporaryDirectory() as folder:
            for name in (BUSY_CLIP, OTHER_CLIP):
                (class_folder := Path(folder, path.stem, Path(name).stem)).mkdir(parents=True)
                for index, frame in enumerate(islice(frames_of(name), 7 * number, 360, 24)):
                    Image.fromarray(frame).save(class_folder / f"{index}.jpg")
            _train(Path(folder, path.stem), path.parent)
    return path


def kept_model(name: str, data: Path, task: str) -> Path:
    """Return the result file of the default model for a folder of photos."""
    path = _kept_folder() / f"{name}.safetensors"
    if not path.exists():
        with tempfile.TemporaryDirectory() as folder:
            shutil.move(_train(data, Path(folder), task), path)
    return path


def _train(data: Path, folder: Path, task: str = "") -> Path:
    with contextlib.redirect_stderr(io.StringIO()), warnings.catch_warnings(action="ignore"):
        return Path(foglearn.train(data, task=task).result().save(folder))


def _kept_folder() -> Path:
    folder = KEPT_FOLDER / ("real" if _real(BUSY_CLIP) else "made-up")
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def frames_of(name: str) -> Iterator[NDArray[Any]]:
    import av

    if (path := _real(name)) is None:
        spots = np.random.default_rng(list(name.encode())).integers(0, 256, (18, 32, 3), np.uint8)
        texture = np.asarray(Image.fromarray(spots).resize((768, 432)))
        yield from (np.roll(texture, 8 * number, axis=1) for number in range(round(CLIP_S * CLIP_FPS)))
        return
    with av.open(path) as file:
        reformatter = av.video.reformatter.VideoReformatter()  # a later fork would hang on the threads of PyAV's own
        for frame in file.decode(video=0):
            yield reformatter.reformat(frame, format="rgb24", threads=1).to_ndarray()
