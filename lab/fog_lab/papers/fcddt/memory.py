"""Measures the peak memory of each role while the model of `vgg16` trains on real processes of this machine.

Qian and Barzegaran 2021 propose decomposed training for nodes that are too weak for the whole model, but they give no
figure for memory. The peaks are read from /proc, so this experiment needs Linux.
"""

from __future__ import annotations

import math
import re
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.api.requests import SubmitJob
from fog_common.wire.api.states import ENDED_STATES
from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, TableRow, find_cifar, format_verdict
from fog_lab.papers.fcddt.table2 import COLUMNS
from fog_lab.papers.fcddt.training import Column, TrainingSetup
from fog_lab.papers.fcddt.vgg16 import vgg_setup
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.job_polling import brief_status, require_finished

ROUNDS: Final = 2
ROUND_STEPS: Final = 2
TEST_IMAGES: Final = 256
"""One full batch of VGG-16's evaluation. More images would take no more memory."""
POLL_S: Final = 0.2
DATA_NODE: Final = "node with data"
CLOUD: Final = "cloud"


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    if sys.platform != "linux":
        raise ConfigError("fcddt-memory reads the peak memory of processes from /proc, which only Linux has")
    setup = vgg_setup(find_cifar(settings))
    peaks: dict[Column, dict[str, float]] = {}
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-live-") as folder,
        # A worker that is forked from a spawner would not count all the pages of the libraries that it has inherited.
        LocalFleet(Path(folder), setup.nodes, agent_options={"spawner": ""}) as fleet,
        fleet.client_without_timeout(settings.log) as client,
    ):
        fleet.wait_for_nodes(client, setup.nodes + 1, math.inf, settings.log)
        for column in COLUMNS:
            settings.log(f"{column}: {ROUNDS} rounds on real processes")
            peaks[column] = _peaks_mb(fleet, client, short_job(setup, column))
    front, trainer = peaks["FCDDT"][DATA_NODE], peaks["FL"][DATA_NODE]
    return ExperimentOutcome(
        rows=[
            TableRow(place, column, round(peaks[column][place]), "MB")
            for place in (DATA_NODE, CLOUD)
            for column in COLUMNS
        ],
        setting={
            "data": setup.data,
            "model": setup.model["name"],
            "nodes": setup.nodes,
            "batch of one node": setup.batch,
            "cut": setup.cut,
            "rounds": ROUNDS,
        },
        findings=[
            format_verdict(
                "a node needs less memory in FCDDT than in FL", front < trainer, f"{front:.0f} against {trainer:.0f} MB"
            )
        ],
        simulated=["Nothing is simulated. The broker, the coordinator and the nodes are processes of this machine."],
        assumptions=[
            "A figure is the peak resident memory of a node's worker, with torch and the data, but without its agent.",
            "Of the nodes with data, the one with the highest peak is shown.",
            f"The cloud also evaluates the model, on {TEST_IMAGES} test examples.",
        ],
    )


def short_job(setup: TrainingSetup, column: Column) -> dict[str, Any]:
    """Return a job of a few rounds, which is enough for optimiser states, checkpoints and their replicas to exist."""
    job = replace(setup, steps=ROUND_STEPS, test_limit=TEST_IMAGES).spec(column, seed=0)
    return {**job, "train": {**job["train"], "rounds": ROUNDS}, "evaluation": {"every": ROUNDS}}


def _peaks_mb(fleet: LocalFleet, client: Client, job: dict[str, Any]) -> dict[str, float]:
    """Run a job, and return the highest peak among the workers in the cloud, and among those of the other nodes."""
    earlier_workers = {pid for node in fleet.tiers_and_sites() for pid in fleet.workers_of(node)}
    peaks = {DATA_NODE: 0.0, CLOUD: 0.0}
    name = client.ask(SubmitJob(job)).job
    while True:
        status = brief_status(client, name)
        for node in fleet.tiers_and_sites():
            place = CLOUD if node == CLOUD_NODE else DATA_NODE
            for pid in set(fleet.workers_of(node)) - earlier_workers:
                peaks[place] = max(peaks[place], _peak_mb(pid))
        if status.state in ENDED_STATES:
            require_finished(status)
            return peaks
        client.process_next_event(client.now() + POLL_S)


def _peak_mb(pid: int) -> float:
    """Return the peak resident memory of a process, or 0 if it has ended."""
    try:
        peak = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    except OSError:
        return 0.0
    return int(peak[1]) * 1024 / 1e6 if peak else 0.0
