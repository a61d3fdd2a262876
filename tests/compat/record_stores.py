"""Record the kinds of stored data that release 0.3.0 introduces, which no recorded fleet has.

    PYTHONPATH=tests python -m compat.record_stores

The release's own code writes the archives that are missing in stores/. They stand for users' disks, so never make one
again to get a test to pass.
"""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
from msgspec.structs import replace

import foglearn
from compat.record_fleets import write_photos, write_table
from fog_agent.daemon.recording.store import Recording, RecordingStore
from fog_agent.daemon.recording.writers import PhotoWriter, TableWriter
from fog_agent.sources.base import Photo, Reading
from fog_agent.worker.events.disk_queue import DiskQueue
from fog_agent.worker.monitor.drift_references import DriftMonitor
from fog_agent.worker.monitor.sampling import AnsweredRows
from fog_common.compat.version import VERSION
from fog_common.privacy.budget import PrivacyBudget
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.serving.monitoring import DriftAcceptance
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.inference.arrays import array_tensor
from support.releases import AFTER_0_3_0, release

RELEASE = release("0.3.0")
ARCHIVE = Path(__file__).resolve().parent / "stores" / f"{RELEASE.version}.tar.xz"
DETECTOR_ARCHIVE = ARCHIVE.with_name(f"detector-{AFTER_0_3_0.commit}.tar.xz")
EVENTS = [json.dumps({"number": number, "class": "geprüft"}, ensure_ascii=False).encode() for number in range(20)]
ACKNOWLEDGED_EVENTS = 3
READINGS = 300
"""In each recording of the sensor."""
DRIFT_WINDOWS = 30
ROOM_BYTES = 10**9
MODELS = {
    "ridge": ("table", "classes", {"model": {"name": "ridge", "random_features": 16}}),
    "kmeans": ("stored/recordings/pump/data", "anomalies", {"model": {"name": "kmeans"}, "data.windows.length": 16}),
    "frozen": ("photos", "classes", {"model": {"name": "ridge", "source": "tiny"}}),
}
"""Name -> the data, the task and the changes that `foglearn.train` gets."""


def write_events(folder):
    """Leave several segments, of which the first is partly acknowledged."""
    queue = DiskQueue(folder, max_bytes=80_000)
    queue.append(EVENTS)
    for event in queue.take(ACKNOWLEDGED_EVENTS):
        queue.remove(event)
    queue.close()


def write_recordings(folder):
    """A sensor and a camera each get a recording that has ended, and a second one that is under way."""
    store, rng = RecordingStore(folder), np.random.default_rng(7)
    store.keep_budgets({"pump": PrivacyBudget(epsilon=8)})
    photos = [Photo(0.0, file.read_bytes(), ".png", (28, 28)) for file in sorted(Path("photos/red").iterdir())]
    for number in (1, 2):
        readings = [
            Reading(time=1.7e9 + 1000 * number + second, values={"heat": round(rng.normal(20), 1), "flow": second % 7})
            for second in range(READINGS)
        ]
        for name, kind, class_name, items in (("pump", "sensor", "", readings), ("belt", "camera", "red", photos[:2])):
            recording = Recording(
                name=name, number=number, source=name, kind=kind, class_name=class_name, user="operator", duration_s=600
            )
            work = store.work_folder(recording)
            work.mkdir(parents=True)
            writer = TableWriter(work, recording) if kind == "sensor" else PhotoWriter(work, recording, spread=False)
            for item in items:
                writer.add(item, ROOM_BYTES, 1.0)
            recording = writer.sync(recording)
            writer.close()
            store.save(recording)
            if number == 1:
                store.publish(replace(recording, ended=True))


def add_drift_windows(monitor, count, mean, rng):
    x, y = TensorSpec("x", "FP64", (-1,)), TensorSpec("y", "FP64", (-1,))
    for values in rng.normal(mean, size=(count, Drift().window_rows)):
        request = SimpleNamespace(inputs=(array_tensor(x, values),), outputs=(array_tensor(y, 2 * values),))
        monitor.add(0.0, 1, AnsweredRows([request], Signature((x,), (y,))))


def write_drift_reference(file):
    monitor = DriftMonitor(Drift(every_s=0), file)
    monitor.accept(1, DriftAcceptance(1))
    add_drift_windows(monitor, DRIFT_WINDOWS, 0.0, np.random.default_rng(7))


def write_results(folder):
    """Train the models, and keep some inputs with the answers to them."""
    import torch

    from support.pretrained import checkpoint

    checkpoint(Path("tiny"), "resnet")
    for name, (data, task, changes) in MODELS.items():
        foglearn.train(f"./{data}", task=task, name=name, changes=changes).result().save(folder)
        file = folder / f"{name}.safetensors"
        model = foglearn.load(file)
        inputs = np.random.default_rng(7).integers(0, 50, (3, *model.scaling.shape), np.uint8)
        outputs = model(torch.tensor(inputs).float()).detach().numpy()
        np.savez(folder / f"{name}.npz", inputs=inputs, outputs=outputs)


def record():
    """Work in the current folder, so that the stored files name only relative paths."""
    assert RELEASE.version == VERSION
    stored = Path("stored")
    stored.mkdir()
    os.environ["XDG_CACHE_HOME"] = str(stored.resolve() / "cache")
    write_table(Path())
    write_photos(Path())
    write_events(stored / "events")
    write_recordings(stored)
    write_drift_reference(stored / "drift.json")
    write_results(stored / "results")
    ARCHIVE.parent.mkdir(exist_ok=True)
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        for name in ("events", "recordings", "drift.json", "results", "cache/foglearn/bases"):
            archive.add(stored / name, name)


def record_detector():
    """Train a detector, and keep some photos with the boxes that it finds in them."""
    from support.box_photos import draw_photos, write_box_photos
    from support.pretrained import checkpoint

    os.environ["XDG_CACHE_HOME"] = str(Path("cache").resolve())
    checkpoint(Path("tiny"), "resnet")
    write_box_photos(Path("shapes"), "coco", draw_photos(120))
    folder = Path("detector")
    foglearn.train("./shapes", changes={"model.source": "tiny", "data.image.size": [64, 96]}).result().save(folder)
    model, boxes = foglearn.load(folder / "shapes.safetensors"), {}
    for number, photo in enumerate(draw_photos(4, 1, objects=(1, 1))):
        photo.image.save(file := folder / f"{number}.png")
        (boxes[file.name],) = model([file])
    (folder / "boxes.json").write_text(json.dumps(boxes))
    with tarfile.open(DETECTOR_ARCHIVE, "w:xz") as archive:
        archive.add(folder)
        archive.add("cache/foglearn/bases")


if __name__ == "__main__":
    if not ARCHIVE.exists():
        RELEASE.run("from compat.record_stores import record; record()")
    if not DETECTOR_ARCHIVE.exists():
        AFTER_0_3_0.run("from compat.record_stores import record_detector; record_detector()")
