"""Measures what `--cut input` sends and loses, beside a node that runs the same default model by itself.

    python -m bench --only node-offload

Both nodes get the same photos or the same clip. The bytes are the TCP payload of all connections between the offloading
node and the fleet's broker, in both directions, so they include TLS, sealing, the answers and the heartbeats. It needs
`ss`, mediamtx, the extra `models`, and `inspection` and `cifar10-subset` in $FOGLEARN_DATA.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple

import numpy as np
from PIL import Image

from bench.bounds import Results
from bench.small_node import inputs, meters
from bench.small_node.fleet import NODE, OTHER_NODE, TIMEOUT_S, Site, running_site

HELPER: Final = "cloud-1"
RAW_FRAME_BYTES: Final = 3 * 224 * 224
ANOMALY_SETS: Final = ("commutators", "cookies", "juice", "tiles")
CIFAR_PHOTOS: Final = 500
Event = dict[str, Any]


class PhotoSet(NamedTuple):
    train: Path
    labels: dict[Path, object]
    """The class of each test photo, or whether it has a defect."""
    task: str


class Outcome(NamedTuple):
    frame_bytes: float
    answers: list[tuple[object, Event, Event]]
    """For each photo, its label, the answer of the helper and that of the node that runs the model by itself."""


def measure_offload() -> Results:
    data = Path(os.environ.get("FOGLEARN_DATA", ""))
    if not all((data / name).is_dir() for name in ("inspection", "cifar10-subset")):
        raise SystemExit("node-offload needs the folders inspection and cifar10-subset in $FOGLEARN_DATA")
    with running_site() as site:
        sets = {"steel": _steel(data / "inspection"), "cifar": _cifar(data / "cifar10-subset", site.folder)}
        sets |= {name: _defects(data / "inspection" / name) for name in ANOMALY_SETS}
        models = {name: inputs.kept_model(name, each.train, each.task) for name, each in sets.items()}
        sources: dict[str, Any] = {"road": site.add_camera(inputs.clip("busy")) | {"rate": 2, "skip_unchanged": False}}
        for name in sets:
            (site.folder / name).mkdir()
            sources[name] = {"folder": str(site.folder / name)}
        for node in (NODE, OTHER_NODE):
            site.add_node(node, sources)
        site.add_node(HELPER, {})
        outcomes = {name: _answer_photos(site, name, models[name], each) for name, each in sets.items()}
        clip_bytes, cpu, memory = _watch_clip(site)
    frame_bytes = {name: outcome.frame_bytes for name, outcome in outcomes.items()} | {"road": clip_bytes}
    shares = {name: size / RAW_FRAME_BYTES for name, size in frame_bytes.items()}
    anomalies = [answer for name in ANOMALY_SETS for answer in outcomes[name].answers]
    shifts = [abs(there["ratio"] / here["ratio"] - 1) for _, there, here in anomalies]
    return {
        "offload_bytes": {"value": max(shares.values()), **shares},
        "offload_steel": _loss(outcomes["steel"].answers, "class"),
        "offload_cifar": _loss(outcomes["cifar"].answers, "class"),
        "offload_anomaly": _loss(anomalies, "anomaly")
        | {name: _loss(outcomes[name].answers, "anomaly")["value"] for name in ANOMALY_SETS},
        "offload_score": {"value": fmean(shifts), "largest": max(shifts)},
        "offload_cpu": {"value": cpu[0] / cpu[1], "cpu_percent": cpu[0], "reference": cpu[1]},
        "offload_mb": {"value": memory[0] / memory[1], "memory_mb": memory[0], "reference": memory[1]},
    }


def _steel(folder: Path) -> PhotoSet:
    """The photos with boxes come from the same collection, and have their class in their names."""
    trained = {file.name for file in folder.glob("steel-classes/train/*/*")}
    photos = {
        file.name: file
        for pattern in ("steel-classes/test/*/*", "steel-boxes/*/images/*")
        for file in folder.glob(pattern)
    }
    labels: dict[Path, object] = {file: name.rpartition("_")[0] for name, file in photos.items() if name not in trained}
    return PhotoSet(folder / "steel-classes/train", labels, "classes")


def _cifar(folder: Path, scratch: Path) -> PhotoSet:
    for part, file in (("train", "cifar10-train-20000.npz"), ("test", "cifar10-test-5000.npz")):
        with np.load(folder / file) as arrays:
            for index, (pixels, label) in enumerate(zip(arrays["x"][:CIFAR_PHOTOS], arrays["y"], strict=False)):
                (class_folder := scratch / f"cifar-{part}" / f"class-{label}").mkdir(parents=True, exist_ok=True)
                Image.fromarray(pixels.transpose(1, 2, 0)).save(class_folder / f"{index}.png")
    return PhotoSet(
        scratch / "cifar-train", {file: file.parent.name for file in scratch.glob("cifar-test/*/*")}, "classes"
    )


def _defects(folder: Path) -> PhotoSet:
    return PhotoSet(
        folder / "train", {file: file.parent.name != "good" for file in folder.glob("test/*/*")}, "anomalies"
    )


@contextmanager
def _serving(site: Site, model: Path, source: str) -> Iterator[Callable[[str], list[Event]]]:
    """Serve on both nodes, and yield a function that returns a node's events. Without a fallback, the helper answers."""
    jobs, topics = [], {}
    for node, changes in ((NODE, {"method.cut": "input", "method.fallback": False}), (OTHER_NODE, {})):
        site.api.models.push(model, name := f"{source}-{node}")
        jobs.append(
            site.api.serve(name, nodes=[node], sources=source, events="plant", changes=changes, timeout=TIMEOUT_S)
        )
        topics[node] = f"alarms/{node}/{name}/{source}"
    site.wait_for(
        "live sources",
        lambda: all(site.latest.get(f"{each}/status", {}).get("state") == "live" for each in topics.values()),
    )
    yield lambda node: [each.fields for each in site.messages.copy() if each.topic == f"{topics[node]}/events"]
    for job in jobs:
        job.stop()


def _answer_photos(site: Site, name: str, model: Path, photos: PhotoSet) -> Outcome:
    labels = {f"{index}{file.suffix}": label for index, (file, label) in enumerate(photos.labels.items())}
    with _serving(site, model, name) as events:
        before = _broker_bytes(site)
        for file, copy in zip(photos.labels, labels, strict=True):
            shutil.copyfile(file, site.folder / name / copy)
        site.wait_for("the helper's answers", lambda: len(events(NODE)) >= len(labels))
        sent = _broker_bytes(site) - before
        site.wait_for("the node's own answers", lambda: len(events(OTHER_NODE)) >= len(labels))
        there, here = ({event["file"]: event for event in events(node)} for node in (NODE, OTHER_NODE))
    return Outcome(sent / len(labels), [(label, there[file], here[file]) for file, label in labels.items()])


def _watch_clip(site: Site) -> tuple[float, list[float], list[float]]:
    """Return the bytes of a frame, and the percent of a core and the MB that each of the two nodes takes."""
    with _serving(site, inputs.photo_model(0), "road") as events:

        def counters() -> np.ndarray:
            cpu_s = (meters.cpu_s(site.tree(node)) for node in (NODE, OTHER_NODE))
            return np.array([_broker_bytes(site), len(events(NODE)), *cpu_s])

        site.wait_for("answers", lambda: events(NODE) and events(OTHER_NODE))
        before = counters()
        time.sleep(inputs.CLIP_S)
        sent, frames, *cpu_s = (counters() - before).tolist()
        memory = [meters.memory_mb(site.tree(node)) for node in (NODE, OTHER_NODE)]
    return sent / frames, [100 * seconds / inputs.CLIP_S for seconds in cpu_s], memory


def _broker_bytes(site: Site) -> int:
    pids = {str(process.pid) for process in site.tree(NODE)}
    command = ["ss", "-HOtinp", "state", "established", "dport", "=", f":{site.broker_config.port}"]
    lines = subprocess.run(command, text=True, capture_output=True, check=True).stdout.splitlines()
    ours = (line for line in lines if pids.intersection(re.findall(r"pid=(\d+)", line)))
    return sum(int(count) for line in ours for count in re.findall(r"bytes_(?:acked|received):(\d+)", line))


def _loss(answers: list[tuple[object, Event, Event]], field: str) -> dict[str, Any]:
    offloaded = 100 * fmean(there[field] == label for label, there, _ in answers)
    reference = 100 * fmean(here[field] == label for label, _, here in answers)
    changed = sum(there[field] != here[field] for _, there, here in answers)
    return {
        "value": reference - offloaded,
        "accuracy": offloaded,
        "reference": reference,
        "changed": changed,
        "photos": len(answers),
    }
