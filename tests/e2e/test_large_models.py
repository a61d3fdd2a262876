"""A model that travels through files ends with the bits of one that stays in memory, whatever happens in the middle of
its transfer.
"""

from __future__ import annotations

import os
import re
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock
from urllib.request import urlopen

import pytest
from bench.chaos import fleet as chaos

import foglearn
from fog_common import buffers
from fog_sim.faults import Fault
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.result import download_result, fetch_result
from support.broker import require_program

SERVER, HOLDER, OTHER = "cloud-1", "agent-1", "agent-2"
SIZE = 4 * 1600 * 1600
FAST_POLL_S = 0.01
"""Polling interval for states that pass quickly."""
JOB = {
    "name": "large",
    "method": {"name": "fedavg", "local_steps": 2},
    "model": {"name": "mlp", "hidden": [1600, 1600]},
    "data": {"name": "digits"},
    "train": {"rounds": 6, "batch_size": 2, "lr": 0.001},
    "nodes": {"count": 2},
    "evaluation": {"where": "none"},
}


class TrueClockFleet(chaos.ChaosFleet):
    """No test here shifts a clock, so its programs can start warm."""

    def spawn(self, name, command, **options):
        LocalFleet.spawn(self, name, command, **options)


@pytest.fixture(scope="module")
def digest():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(buffers, "LARGE_BYTES", 1 << 40)
        return foglearn.simulate(JOB, nodes=2).result().digest


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    require_program("mosquitto", find_mosquitto())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chaos, "DISK_BYTES", 45 * SIZE)  # each job of this module leaves its checkpoints
        with (
            TrueClockFleet(tmp_path_factory.mktemp("large"), 2, backend="torch") as fleet,
            fleet.client(30.0) as client,
        ):
            yield fleet, client


class Job:
    def __init__(self, running, **sections):
        self.fleet, self.client = running
        self.fleet.heal_all(self.client)
        for link in self.fleet.links.values():
            link.shape(0.0, 5.0 * SIZE)
        self.name = self.client.request("job.submit", spec=JOB | sections)["job"]

    def status(self):
        return self.client.request("job.status", job=self.name)

    def until(self, condition, every_s=0.2):
        limit = time.monotonic() + 180
        while not condition():
            assert time.monotonic() < limit, self.status()["line"]
            time.sleep(every_s)

    def labels(self, node, task="server"):
        return sorted(
            int(path.stem)
            for path in self.fleet.checkpoint_folders(self.name, task)[node].glob("*")
            if path.suffix in (".save", ".replica")
        )

    def written(self, node):
        with urlopen(self.fleet.metrics_url) as page:
            return sum(
                map(
                    float,
                    re.findall(rf'fog_node_disk_written_bytes_total{{node="{node}".*}} (\S+)', page.read().decode()),
                )
            )

    def digest(self, folder):
        self.until(lambda: self.status()["state"] in ("finished", "failed"))
        assert [each["updates"] for each in self.status()["history"]] == [2] * JOB["train"]["rounds"]
        with self.fleet.client(30.0) as client:  # one session gets the same file only a few times
            return fetch_result(client, self.name, folder)["digest"]


def is_receiving_model(pid):
    with suppress(OSError):
        return any(
            os.readlink(fd).endswith("(deleted)") and 0 < fd.stat().st_size < SIZE * 0.7
            for fd in Path(f"/proc/{pid}/fd").iterdir()
        )


FAULTS = [
    ("kill_worker", SERVER),
    ("disk_full", HOLDER),
    *(
        pytest.param(kind, node, marks=pytest.mark.slow)
        for kind in ("reset", "kill_agent")
        for node in (SERVER, HOLDER, OTHER)
    ),
    *(
        pytest.param(*each, marks=pytest.mark.slow)
        for each in (("disk_full", SERVER), ("kill_worker", HOLDER), ("restart_broker", ""))
    ),
]


@pytest.mark.parametrize(("kind", "node"), FAULTS)
def test_a_fault_during_a_model_transfer_changes_no_bit_of_the_result(running, digest, tmp_path, kind, node):
    job, fault = Job(running), Fault(0.0, kind, node)
    job.until(lambda: any(job.labels(HOLDER)), FAST_POLL_S)
    (receiver,) = job.fleet.workers_of(HOLDER if node == HOLDER else SERVER)
    job.until(lambda: is_receiving_model(receiver), FAST_POLL_S)
    assert not job.labels(OTHER, "trainer-1")
    job.fleet.inject(fault, job.client)
    if kind == "disk_full":
        job.until(lambda: "free some space" in str(job.status()))
    job.fleet.heal(fault, job.client)
    assert job.digest(tmp_path) == digest
    job.until(lambda: job.written(SERVER) > 3 * SIZE)
    assert sorted(path.suffix for path in tmp_path.iterdir()) == [".json", ".safetensors"]


@pytest.mark.slow
def test_a_coordinator_killed_while_receiving_the_result_receives_it_again(running, digest, tmp_path):
    job = Job(running)
    job.until(lambda: is_receiving_model(job.fleet.processes["coordinator"].pid), FAST_POLL_S)
    job.fleet.kill("coordinator")
    job.fleet.start_coordinator()
    assert job.digest(tmp_path) == digest


def test_a_program_gets_the_result_with_and_without_a_temporary_folder(running, tmp_path, monkeypatch):
    job = Job(running, train=JOB["train"] | {"rounds": 1})
    job.until(lambda: job.status()["state"] == "finished")
    with job.fleet.client(30.0) as client:
        mapped = download_result(client, job.name)
    assert mapped.digest in Path("/proc/self/maps").read_text()
    with job.fleet.client(30.0) as client, monkeypatch.context() as patch:
        patch.setattr(tempfile, "gettempdir", Mock(side_effect=FileNotFoundError))
        in_memory = download_result(client, job.name)
    assert in_memory.save(tmp_path / "held").read_bytes() == mapped.save(tmp_path / "mapped").read_bytes()


def test_a_pause_writes_the_deferred_checkpoint(running, digest, tmp_path):
    job = Job(running, checkpoint={"every_s": 3600})
    for link in job.fleet.links.values():
        link.shape(0.0, 2.0 * SIZE)
    job.until(lambda: any(task["round"] > 1 for task in job.status()["tasks"]), 0.05)
    assert job.labels(SERVER) == [0]
    job.client.request("job.pause", job=job.name)
    job.until(lambda: not job.fleet.workers_of(SERVER))
    assert job.labels(SERVER)[-1] >= 1
    job.fleet.heal_all(job.client)
    job.client.request("job.resume", job=job.name)
    assert job.digest(tmp_path) == digest
