"""Measures what `fogctl train` makes of real inspection photos, beside a rule on the pixels.

    python -m bench.sums.defects [sets] [turned] [cases] [light] [unknown] [cost]

It reads inspection/SET/{train,test}/CLASS in $FOGLEARN_DATA, and downloads DINOv2. docs/results/anomalies.md has the
sources of the photos. All parts take about 30 minutes.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable
from itertools import compress
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import msgspec
import numpy as np
from PIL import Image
from sklearn.metrics import roc_auc_score

import foglearn
from fog_common.wire.serving.verdicts import LearningPeriod
from fog_learning.data.images.pixels import fit_image
from fog_learning.job.pretrained import frozen_base_of
from fog_learning.models.pretrained.base_file import base_cache
from fog_learning.sums.baseline.photos.fitter import PhotoFitter
from fog_learning.sums.baseline.photos.outputs import patches_of
from fog_learning.sums.baseline.teaching.samples import AlarmSample, KeptInput, PeriodRecording
from fog_learning.training.backends.base_features import BaseFeatures, BaseHost
from foglearn.answers.local_model import LocalModel
from foglearn.answers.opening import open_model
from foglearn.choosing.examples import PHOTO_BASE
from foglearn.prediction import Asker, Prediction
from foglearn.pretrained import with_pretrained_base
from foglearn.training import choose_local_job

Array = np.ndarray[Any, Any]
SETS: Final = ("commutators", "tiles", "juice", "cookies")

MISFILED: Final = ("005", "012", "018", "028")
MAX_SHIFT: Final = 0.08
LIGHTS: Final = {
    "same": lambda pixels: pixels,
    "dim": lambda pixels: pixels / 4 + np.random.default_rng(0).normal(0, 3, pixels.shape[1:]),
    "from one side": lambda pixels: pixels * np.linspace(0.2, 2, pixels.shape[2]),
    "glaring": lambda pixels: 1.8 * pixels + 60,
}


def train(folder: Path, changes: dict[str, Any] | None = None, nodes: int = 0, show: bool = False) -> LocalModel:
    with contextlib.redirect_stderr(io.StringIO()), patch.dict(os.environ, FOGLEARN_DATA=str(folder.parent)):
        run = (
            foglearn.simulate(choose_local_job(str(folder)).job, nodes)
            if nodes
            else foglearn.train(folder, changes=changes)
        )
    if show:
        _show(f"{run.result().report}")
    with tempfile.TemporaryDirectory() as scratch:
        return open_model(run.result().save(scratch))


def ask(model: LocalModel, files: Iterable[Path]) -> Prediction:
    return Asker(model).predict([np.array([file.read_bytes() for file in files], object)])


def judge(title: str, model: LocalModel | None, folder: Path) -> Array:
    """Print the figures on the test part, and return the scores. Without a model, the pixels are judged."""
    files = sorted(folder.glob("test/*/*"))
    outputs = ask(model, files).outputs if model else _pixel_rule(sorted(folder.glob("train/*/*")), files)
    is_defect, alarms = np.array([file.parent.name != "good" for file in files]), outputs["anomaly"]
    _show(
        f"{folder.name}, {title}: AUROC {roc_auc_score(is_defect, outputs['score']):.3f}, "
        f"flagged {alarms[~is_defect].sum()} of {(~is_defect).sum()}, caught {alarms[is_defect].sum()} of {is_defect.sum()}"
    )
    return outputs["score"]


def _pixel_rule(good: list[Path], asked: list[Path]) -> dict[str, Array]:
    """Score the ten pixels of a thumbnail that lie the most deviations from their mean, and allow 5 % of false alarms."""
    pixels = np.array([np.ravel(Image.open(file).convert("L").resize((64, 64))) for file in good + asked], float)
    known = pixels[: len(good)]
    scores = np.sort(abs(pixels - known.mean(0)) / (known.std(0) + 2), 1)[:, -10:].mean(1)
    return {"score": scores[len(good) :], "anomaly": scores[len(good) :] > np.quantile(scores[: len(good)], 0.95)}


def sets(data: Path, scratch: Path) -> None:
    for folder in (data / name for name in SETS):
        judge("baseline", train(folder), folder)
        judge("pixels", None, folder)


def turned(data: Path, scratch: Path) -> None:
    rng = np.random.default_rng(1)
    for degrees in (15, 180):
        for name in SETS:
            folder = scratch / str(degrees) / name
            for part in data.glob(f"{name}/t*/*"):
                _copy(part.iterdir(), folder / part.relative_to(data / name))
            for file in sorted(folder.glob("t*/*/*")):
                photo = Image.open(file).convert("RGB")
                shift = tuple(rng.uniform(-MAX_SHIFT, MAX_SHIFT, 2) * photo.size)
                rim = tuple(map(int, np.median(np.asarray(photo)[[0, -1]], (0, 1))))
                angle = rng.uniform(-degrees, degrees)
                photo.rotate(angle, Image.Resampling.BICUBIC, translate=shift, fillcolor=rim).save(file, quality=95)
            judge(f"baseline, up to {degrees} degrees", train(folder), folder)


def cases(data: Path, scratch: Path) -> None:
    for file in data.glob("commutators/t*/*/*"):
        is_misfiled = file.parent.name == "crack" and file.stem.endswith(MISFILED)
        _copy(
            [file], scratch / "misfiled" / ("train/good" if is_misfiled else file.parent.relative_to(file.parents[2]))
        )
    judge("four cracks among the good", train(scratch / "misfiled", show=True), scratch / "misfiled")

    names = ("juice", "commutators")
    both = train(_copy((file for name in names for file in data.glob(f"{name}/train/good/*")), scratch / "both"))
    for name in names:
        judge("one model for two sets", both, data / name)

    one, twelve = (judge(f"{nodes} nodes", train(data / "tiles", nodes=nodes), data / "tiles") for nodes in (1, 12))
    _show(f"their scores differ by at most {abs(one - twelve).max():.1e}")


def light(data: Path, scratch: Path) -> None:
    """Change the light, and call an alarm with some of the training photos in it normal. The test photos then follow."""
    job = {"name": "m", "method": {"name": "fedavg"}, "model": {"name": "baseline", "source": PHOTO_BASE}}
    base = frozen_base_of(with_pretrained_base(job)["model"])
    assert base and base.pinned.image
    features = BaseFeatures(base, {base.source: str(base_cache().path(base.pinned.file.digest))}, 1, None, BaseHost())
    fitter, totals = PhotoFitter(lambda content: patches_of(features.of_example(photos[content])), lambda: None), {}
    photos: dict[bytes, Array] = {}

    def sample(files: Iterable[Path], change: str) -> AlarmSample:
        inputs = []
        for file in files:
            pixels = LIGHTS[change](fit_image(Image.open(file).convert("RGB"), base.pinned.image).astype(float))
            photos[key := f"{file} {change}".encode()] = pixels.clip(0, 255).astype(np.uint8)
            inputs.append(KeptInput(0, 0, key))
        return AlarmSample(0, 0, inputs=inputs)

    for folder in (data / name for name in SETS):
        trained, good = (sorted(folder.glob(f"{part}/good/*")) for part in ("train", "test"))
        asked = good, sorted({*folder.glob("test/*/*")} - {*good})
        parts = [msgspec.msgpack.encode(each) for each in sample(trained, "same").inputs]
        scenes = fitter.learn(PeriodRecording(LearningPeriod("p", 0, 0), True, len(parts), parts.copy), ())
        assert scenes
        for change in LIGHTS.keys() - {"same"}:
            changed = sample(trained[:24], change)
            alarming = [*compress(changed.inputs, fitter.scores(scenes, (), changed) > 1)]
            samples = [sample(files, each) for each in (change, "same") for files in asked]
            for count in (0, 1, 4, 24):
                taught = fitter.teach(scenes, (), "1", AlarmSample(0, 0, inputs=alarming[:count]))
                alarms = [((fitter.scores(scenes, taught, each) > 1).sum(), len(each.inputs)) for each in samples]
                totals[count] = totals.get(count, 0) + np.array(alarms)
    for count, total in totals.items():
        _show(
            f"up to {count} photos taught; good and defective flagged in the new light and in the old: {total.tolist()}"
        )


def unknown(data: Path, scratch: Path) -> None:
    cracks, odd = sorted(data.glob("commutators/test/crack/*")), sorted(data.glob("odd/*"))
    _copy(data.glob("commutators/train/good/*"), scratch / "commutators/good")
    _copy(cracks[::2], scratch / "commutators/crack")
    asked = {
        scratch / "commutators": [*data.glob("commutators/test/good/*"), *cracks[1::2]],
        data / "steel-classes": [*data.glob("steel-classes/test/*/*")],
    }
    for folder, files in asked.items():
        model = train(folder)
        labels = [*ask(model, files).labels]
        right = sum(label == file.parent.name for label, file in zip(labels, files, strict=True))
        _show(f"{folder.name}: {right} of {len(files)} right, {labels.count('unknown')} unknown")
        _show(f"  {dict(zip((file.stem for file in odd), ask(model, odd).labels, strict=True))}")


def cost(data: Path, scratch: Path) -> None:
    """The CPU time from a JPEG file to its answer, on one thread. The models take turns."""
    models = [train(data / "steel-classes", {"model.answers_unknown": answers}) for answers in (True, False)]
    seconds = []
    for file in sorted(data.glob("commutators/test/*/*")):
        for model in models:
            start = time.process_time()
            ask(model, [file])
            seconds.append(time.process_time() - start)
    with_unknown, without = np.median(np.reshape(seconds, (-1, 2)), 0)
    _show(f"{1000 * with_unknown:.0f} ms, and {1000 * without:.0f} ms without the class `unknown`")


def _copy(files: Iterable[Path], folder: Path) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    for file in files:
        shutil.copyfile(file, folder / f"{file.parents[2].name}-{file.parent.name}-{file.name}")
    return folder


def _show(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def main() -> None:
    parts = {part.__name__: part for part in (sets, turned, cases, light, unknown, cost)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART")
    names = parser.parse_args().parts or parts
    if not parts.keys() >= set(names):
        parser.error(f"the parts are {', '.join(parts)}")
    if "FOGLEARN_DATA" not in os.environ:
        parser.error("set FOGLEARN_DATA to the folder that holds inspection")
    for name in names:
        with tempfile.TemporaryDirectory() as scratch:
            parts[name](Path(os.environ["FOGLEARN_DATA"], "inspection").resolve(), Path(scratch))


if __name__ == "__main__":
    main()
