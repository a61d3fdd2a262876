"""Stored files between coordinator, agents and fogctl of a simulated fleet."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from fog_common.errors import FogError, TimedOut
from fog_common.files.sealed_chunks import spool_name
from fog_common.files.store import load_file, partial_name, stored_file
from fog_common.wire import topics
from fog_common.wire.files import chunks
from fog_common.wire.files.chunks import ChunkQuery
from fog_common.wire.serving.deployment import FileState
from fog_sim.costs import nominal_costs
from fog_sim.faults import Fault, FaultKind, Schedule
from fog_sim.links import Fleet, LinkModel
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.base import StarOracle
from foglearn.files import download, upload
from foglearn.result import fetch_result
from support.terminal import SimClient

CONTENT = random.Random(1).randbytes(3_000_000)
FILE = stored_file(CONTENT)
RATE = 200_000


class Fetching:
    """A fleet whose coordinator has FILE."""

    def __init__(self, loss: float = 0.0, sealed: bool = False) -> None:
        fleet = Fleet(link=LinkModel(up_bytes_s=RATE, down_bytes_s=RATE, latency_s=0.02, loss=loss))
        self.world = Simulation(
            4, fleet, lambda file, slots, size: (StarOracle(file, slots, size), nominal_costs(file, 256)), sealed=sealed
        )
        self.store, self.disk = self.world.coordinator.files, self.world.nodes["node-1"].disk.files
        self.store.put(CONTENT)
        self.bytes_to: dict[str, int] = {}
        self.world.broker.on_message = self._count
        self.client = SimClient(self.world)
        self.client.wait(3.0)

    def _count(self, topic: str, payload: bytes) -> None:
        if (route := topics.parse(topic)).kind.startswith(topics.FILES):
            self.bytes_to[route.target] = self.bytes_to.get(route.target, 0) + len(payload)

    def submit(self) -> str:
        """A job whose workers need FILE."""
        core = self.world.coordinator.core
        add = type(core).add_job
        core.add_job = lambda now, job: (setattr(job, "files", (FILE,)), add(core, now, job))
        return self.world.submit({**chaos.JOB, "train": {"rounds": 1}, "compression": "none"}, after_s=0.0)

    def lacks(self, job: str) -> tuple[FileState, ...]:
        return self.world.coordinator.core.node_table.get("node-1").workers[job].fetching


def test_sealed_chunks_arrive_over_a_link_that_loses_frames():
    fleet = Fetching(loss=0.05, sealed=True)
    fleet.submit()
    spooled: set[str] = set()
    fleet.world.kernel.run(600.0, lambda: spooled.update(fleet.disk.names()) or fleet.disk.names() == [FILE.digest])
    assert load_file(fleet.disk, FILE) == CONTENT and spool_name(FILE.digest) in spooled


def test_a_worker_starts_once_its_file_is_there_and_no_later_job_fetches_it_again():
    fleet = Fetching()
    job = fleet.submit()
    fleet.client.wait(10.0)
    assert 0 < fleet.lacks(job)[0].received_bytes < FILE.size_bytes
    assert not fleet.world.nodes["node-1"].workers and fleet.disk.size(FILE.digest) is None
    assert f"fetching file {FILE.digest[:12]}" in str(fleet.world.status(job))
    assert fleet.world.run(job, 15.0)["state"] == "finished"
    fleet.world.nodes["node-1"].restart()
    assert fleet.world.run(fleet.submit(), 30.0)["state"] == "finished"
    assert load_file(fleet.disk, FILE) == CONTENT
    assert fleet.bytes_to["node-1"] < 1.01 * FILE.size_bytes


@pytest.mark.parametrize(
    "kind",
    ["kill_agent", "power_loss", "kill_coordinator", "restart_broker", "black_hole", "half_open", "slow", "freeze"],
)
def test_an_interrupted_fetch_resumes_from_its_offset(kind: FaultKind):
    fleet = Fetching()
    job = fleet.submit()
    fleet.world.inject(Schedule([Fault(10.0, kind, "node-1", 15.0)]))
    assert fleet.world.run(job, 60.0)["state"] == "finished"
    assert FILE.size_bytes < fleet.bytes_to["node-1"] < FILE.size_bytes + 2 * RATE


def test_a_fetch_outlasts_lost_messages():
    fleet = Fetching(loss=0.2)
    assert fleet.world.run(fleet.submit(), 300.0)["state"] == "finished"
    assert fleet.bytes_to["node-1"] < 1.1 * FILE.size_bytes


@pytest.mark.parametrize("name", [FILE.digest, partial_name(FILE.digest)], ids=["whole", "partial"])
def test_a_file_that_is_damaged_on_the_node_is_fetched_again(name: str):
    fleet = Fetching()
    fleet.disk.append(name, CONTENT[:-1] + b"?")
    assert fleet.world.run(fleet.submit(), 60.0)["state"] == "finished"
    assert fleet.disk.contents == {FILE.digest: CONTENT}


@pytest.mark.parametrize(
    "reason", ["damaged on the disk of the coordinator", "missing on the disk of the coordinator", "the disk is full"]
)
def test_a_job_whose_file_cannot_be_fetched_fails_with_the_reason(reason: str):
    fleet = Fetching()
    if "damaged" in reason:
        fleet.store.contents[FILE.digest] = CONTENT[:-1] + b"?"
    elif "missing" in reason:
        fleet.store.delete(FILE.digest)
    else:
        fleet.disk.capacity_bytes = 1_000_000
    status = fleet.world.run(fleet.submit(), 30.0)
    assert status["state"] == "failed" and reason in status["line"]
    assert fleet.bytes_to.get("node-1", 0) < 100_000
    assert ("is damaged" in str(fleet.world.coordinator.request("ping").body)) == ("damaged" in reason)


def test_a_node_reads_only_the_files_of_its_jobs_and_only_while_they_run():
    fleet = Fetching()
    other = fleet.store.put(b"another model")
    fleet.disk.put(CONTENT)
    fleet.world.coordinator.request("file.open", digest=other.digest, session="s1")

    def gets(digest: str, session: str = "") -> bool:
        query = chunks.encode(ChunkQuery(fleet.world.kernel.events, digest, 0, 20_000))
        fleet.world.nodes["node-1"].connection.publish(
            topics.to_coordinator("sim", "node-1", topics.files_kind(session)), query
        )
        fleet.client.wait(1.0)
        return fleet.bytes_to.pop("node-1", 0) > 0

    assert not gets(FILE.digest)
    job = fleet.submit()
    assert gets(FILE.digest)
    assert not gets(other.digest) and not gets(other.digest, "s1")
    fleet.world.run(job, 60.0)
    assert not gets(FILE.digest)


@pytest.mark.parametrize("size", [0, 1, 5_000_000])
def test_an_upload_comes_back_as_it_was_and_does_not_travel_twice(size: int, tmp_path: Path):
    fleet, content = Fetching(), random.Random(2).randbytes(size)
    file = upload(fleet.client, content)
    download(fleet.client, file, tmp_path / "model.onnx")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [content]
    assert upload(fleet.client, tmp_path / "model.onnx") == file == stored_file(content)
    assert fleet.bytes_to.get("coordinator", 0) < size + 5000


def test_upload_and_download_outlast_a_restart_of_the_coordinator(tmp_path: Path):
    fleet, content = Fetching(), random.Random(2).randbytes(2_000_000)
    coordinator, publish, boots = fleet.world.coordinator, fleet.client.publish, []

    def restarting(topic: str, payload: bytes) -> None:
        publish(topic, payload)
        if sum(size > 1_300_000 for size in fleet.bytes_to.values()) > len(boots):
            coordinator.kill()
            boots.append(coordinator.boot())

    fleet.client.publish = restarting
    download(fleet.client, upload(fleet.client, content), tmp_path / "model")
    assert len(boots) == 2 and (tmp_path / "model").read_bytes() == content
    assert max(fleet.bytes_to.values()) < 1.4 * len(content)


def test_a_damaged_file_is_not_handed_out_and_an_upload_mends_it(tmp_path: Path):
    fleet = Fetching()
    fleet.store.contents[FILE.digest] = CONTENT[:-1] + b"?"
    with pytest.raises(FogError, match="damaged on the disk of the coordinator"):
        download(fleet.client, FILE, tmp_path / "model")
    assert not fleet.world.coordinator.core.files.has(FILE) and not (tmp_path / "model").exists()
    download(fleet.client, upload(fleet.client, CONTENT), tmp_path / "model")
    assert (tmp_path / "model").read_bytes() == CONTENT


def test_fogctl_names_a_full_disk_and_a_transfer_that_stalls(tmp_path: Path):
    fleet = Fetching()
    fleet.client.publish = lambda topic, payload: None
    with pytest.raises(TimedOut, match="at 0 of 3000000 B"):
        download(fleet.client, FILE, tmp_path / "model")
    with pytest.raises(TimedOut, match="at 0 of 3 B"):
        upload(fleet.client, b"new")
    fleet.store.capacity_bytes = 0
    with pytest.raises(FogError, match="the coordinator cannot store the file: the disk is full"):
        upload(fleet.client, b"newer")


def test_the_result_of_an_earlier_round_is_a_stored_file_until_its_job_is_removed(tmp_path: Path):
    fleet = Fetching()
    coordinator, job = (
        fleet.world.coordinator,
        fleet.world.submit({**chaos.JOB, "train": {"rounds": 2}, "evaluation": {"keep_every": 1}}),
    )
    fleet.world.run(job, 60.0)
    first, last = (fetch_result(fleet.client, job, tmp_path, number) for number in ("1", ""))
    assert Path(first["weights"]).read_bytes() == coordinator.kept_models[job][1] != Path(last["weights"]).read_bytes()
    coordinator.request("job.rm", job=job, discard=last["digest"])
    assert fleet.store.names() == [FILE.digest, last["digest"]]  # that one is a version, too
