"""Trains a detector on BCCD from a job file alone, on four live nodes, and serves it.

    python -m bench.boxes.training [--seed 0]

The job should reach an mAP50 of 0.75 on BCCD's test list in 5 CPU minutes. The time is that of all processes from the
start of the fleet to the result: the broker, the coordinator, the agents, their workers, and the base's export.
Nothing is cached but the download. The references are `faster-coco-eval` on the boxes of the loaded result, and those
boxes for the served ones. It reads bccd in $FOGLEARN_DATA.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final
from xml.etree import ElementTree

import numpy as np
import psutil
from huggingface_hub import constants as hub

import foglearn
from bench.boxes.made_up_detections import reference_map
from bench.pretrained import POLL_S, peak_memory_mb
from fog_common.wire.api.states import ENDED_STATES
from fog_common.wire.data.boxes import DEFAULT_MIN_SCORE
from fog_learning.array_type import Array
from fog_learning.core.evaluation.box_histograms import unpack_histograms
from fog_learning.models.boxes import Detections
from fog_learning.training.box_metrics import EVALUATION_MIN_SCORE, boxes_partial_result
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import brief_status

JOB: Final = {"name": "cells", "method": {"name": "fedavg"}, "model": {"name": "detector"}, "data": {"name": "bccd"}}
NODES: Final = 4
MIN_MAP50: Final = 0.75
MAX_CPU_S: Final = 300.0
MAX_MAP_DIFFERENCE: Final = 0.01
CLASSES: Final = ("Platelets", "RBC", "WBC")
PHOTO_EDGES: Final = (640, 480, 640, 480)


class Usage:
    """Follows the CPU time of this process and of all below it, and the peak memory of a worker."""

    def __init__(self, fleet: LocalFleet) -> None:
        self._fleet = fleet
        self._cpu_s_by_pid: dict[int, float] = {}
        self.peak_mb = 0.0

    def sample(self) -> None:
        for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
            with suppress(psutil.Error):
                self._cpu_s_by_pid[process.pid] = sum(process.cpu_times()[:2])
        for pid in (pid for node in self._fleet.tiers_and_sites() for pid in self._fleet.workers_of(node)):
            with suppress(OSError):
                self.peak_mb = max(self.peak_mb, peak_memory_mb(pid))

    @property
    def cpu_s(self) -> float:
        return sum(self._cpu_s_by_pid.values())


def bccd_labels(folder: Path) -> list[Array]:
    """Return the labels of the test list, in fractions of the photos."""
    labels = []
    for name in (folder / "ImageSets/Main/test.txt").read_text().split():
        objects = ElementTree.parse(folder / "Annotations" / f"{name}.xml").findall("object")
        rows = [
            [float(each.findtext(f"bndbox/{edge}", "")) for edge in ("xmin", "ymin", "xmax", "ymax")]
            + [CLASSES.index(each.findtext("name", ""))]
            for each in objects
        ]
        labels.append((np.array(rows).reshape(-1, 5) / [*PHOTO_EDGES, 1]).astype(np.float32))
    return labels


def as_detections(boxes: list[foglearn.Box]) -> Detections:
    edges = np.reshape([(box.left, box.top, box.right, box.bottom) for box in boxes], (-1, 4)) / PHOTO_EDGES
    classes = np.array([CLASSES.index(box.name) for box in boxes], np.int64)
    return Detections(edges, np.array([box.score for box in boxes]), classes)


def are_same(served: list[foglearn.Box], loaded: list[foglearn.Box]) -> bool:
    """Whether the names are equal, and the scores and edges are within the rounding of float32."""
    if [box.name for box in served] != [box.name for box in loaded]:
        return False
    return np.allclose([box[1:] for box in served], [box[1:] for box in loaded], rtol=0, atol=0.001)


def from_score(photos: list[list[foglearn.Box]], min_score: float) -> list[list[foglearn.Box]]:
    return [[box for box in boxes if box.score >= min_score] for boxes in photos]


def f1(photos: list[list[foglearn.Box]], labels: list[Array]) -> float:
    evaluation = boxes_partial_result(map(as_detections, photos), labels, len(CLASSES))
    histograms = unpack_histograms(evaluation, len(photos)) or []
    hits = sum(entry.hits[0] for histogram in histograms for entry in histogram.bins)
    return 2 * hits / (sum(map(len, photos)) + sum(map(len, labels)))


def measure(spec: dict[str, Any], bccd: Path, folder: Path) -> dict[str, float]:
    photos = [bccd / "JPEGImages" / f"{name}.jpg" for name in (bccd / "ImageSets/Main/test.txt").read_text().split()]
    with LocalFleet(folder, NODES) as fleet, fleet.client(120.0) as client:
        fleet.wait_for_nodes(client, NODES + 1)
        api, usage = foglearn.Fleet(client, ExitStack()), Usage(fleet)
        job = api.submit(spec)
        usage.sample()
        submitting_s = usage.cpu_s
        while brief_status(client, job.name).state not in ENDED_STATES:
            usage.sample()
            client.process_next_event(client.now() + 5 * POLL_S)
        usage.sample()
        status, history, detector = job.wait().status(), job.history(), job.result().load()
        api.serve(job.name, timeout=300.0)
        served = [api.infer(job.name, [photo]).boxes[0] for photo in photos]
    min_score, detector.min_score = detector.min_score, EVALUATION_MIN_SCORE
    loaded, labels = detector(photos), bccd_labels(bccd)
    unequal_photos = len(photos) - sum(map(are_same, served, from_score(loaded, min_score)))
    reference = reference_map(list(map(as_detections, loaded)), labels, len(CLASSES))
    return {
        "map50": status.metrics["map50"],
        "map50_95": status.metrics["map50_95"],
        "reference_map50": reference["map50"],
        "reference_map50_95": reference["map50_95"],
        "min_score": min_score,
        "f1": f1(served, labels),
        "f1_at_default_score": f1(from_score(loaded, DEFAULT_MIN_SCORE), labels),
        "cpu_s": usage.cpu_s,
        "cpu_s_until_submitted": submitting_s,
        "worker_peak_mb": usage.peak_mb,
        "base_mb": status.spec["model"]["base"]["file"]["size_bytes"] / 1e6,
        "round_mb": (history[-1]["bytes"] - history[0]["bytes"]) / (len(history) - 1) / 1e6,
        "photos_served_otherwise": unequal_photos,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    bccd = Path(os.environ["FOGLEARN_DATA"], "bccd", "BCCD")
    with tempfile.TemporaryDirectory() as scratch:
        os.environ |= {"HF_HOME": hub.HF_HOME, "XDG_CACHE_HOME": str(Path(scratch, "cache"))}
        figures = measure(JOB | {"seed": options.seed}, bccd, Path(scratch, "fleet"))
    sys.stdout.writelines(f"{name:26}{value:.3f}\n" for name, value in figures.items())
    holds = (
        figures["map50"] >= MIN_MAP50
        and figures["f1"] >= figures["f1_at_default_score"]
        and figures["cpu_s"] <= MAX_CPU_S
        and abs(figures["map50"] - figures["reference_map50"]) <= MAX_MAP_DIFFERENCE
        and abs(figures["map50_95"] - figures["reference_map50_95"]) <= MAX_MAP_DIFFERENCE
        and not figures["photos_served_otherwise"]
    )
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
