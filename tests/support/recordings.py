"""Opens the recorded fleets in tests/compat/fleets, for tests that today's code can resume what older versions stored.

A recording holds the state folders of a coordinator and its nodes, which were killed in the middle of a job. The
coordinator's database is called the journal. A slot is one node's numbered part of the training data. A Learner and a
Strategy are a user's code for training and for aggregation, and are shipped to the nodes as a project.
"""

from __future__ import annotations

import json
import sqlite3
import tarfile
from contextlib import closing
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from compat.record_fleets import FLEETS, NODES, killed_job, write_photos, write_table
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.shared.policy import Policy
from fog_agent.worker.checkpoint_store import CheckpointStore
from fog_common.files.folder import FolderFileStore
from fog_common.files.project_archive import unpack
from fog_common.files.store import FileStore
from fog_common.privacy.ledger import FolderLedgerStore
from fog_common.runtime.checkpoints import record
from fog_common.runtime.machine import Blob
from fog_common.wire.files.projects import ShippedProject, job_learner_files
from fog_coordinator.restart.unreadable_rows import DECODERS
from fog_coordinator.shell.journal import Journal
from fog_coordinator.shell.restore import restore
from fog_coordinator.state.effects import JournalTables
from fog_coordinator.state.jobs.job import Job
from fog_learning.core.arrays import Arrays, to_float64
from fog_learning.job.base_weights import pinned_base_files
from fog_learning.methods.fcddt.trunk import Trunk
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.tally import RoundTally
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import model_costs, torch_backend
from fog_sim.disk import SimDisk
from fog_sim.links import fleet
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation

KILLED, ENDED = "killed", "ended"
TOLERANCE = 1e-5


class Recording:
    """The unpacked state folders of one fleet.

    `killed` names the job that was interrupted. The job `ended` is an undisturbed run of the same job file. A backup is
    restored, and a PostgreSQL dump is loaded into SQLite, so every recording has a coordinator's folder with a journal.
    """

    def __init__(self, version: int | str, name: str, folder: Path) -> None:
        self.version = version
        self.name = name
        self.folder = folder
        self.killed = killed_job(name)
        self.path = FLEETS / f"v{version}" / f"{name}.tar.xz"
        with tarfile.open(self.path) as archive:
            # Debian 12's Python 3.11.2 has no filters. The archives are our own, so they are safe without one.
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall(folder)
        write_table(folder / "data")
        if name == "pretrained":
            write_photos(folder / "data")
        if name == "backup":
            restore(folder / "backup.tgz", folder / "coordinator", None)
        if name == "postgresql":
            load_dump((folder / "journal.sql").read_text(), folder / "coordinator" / "journal.sqlite")
        self.ended_status = json.loads((folder / "ended.json").read_text())
        """The status of the job `ended`, as the recorded version's coordinator reported it."""
        self.checkpoints = {path: record.read(path.read_bytes(), str(path)) for path in self.checkpoint_files()}

    def checkpoint_files(self) -> list[Path]:
        return sorted(
            path for path in self.folder.glob(f"*/jobs/{self.killed}/saves/*/*") if path.suffix in (".save", ".replica")
        )

    def nodes(self) -> list[str]:
        """Return the nodes that ran a part of the killed job, or hold a replica of one of its checkpoints."""
        nodes = [node for node in NODES if (self.folder / node / "jobs" / self.killed).exists()]
        assert nodes
        return nodes

    @cached_property
    def journal(self) -> tuple[JournalTables, float]:
        """The journal's tables and its clock. The first access converts the file to today's format."""
        with closing(Journal.in_folder(self.folder / "coordinator")) as journal:
            return journal.load(), journal.clock

    def change_stored_job(self, **fields: Any) -> None:
        """Set fields of the killed job's row, by their stored names, before the journal is converted."""
        with closing(sqlite3.connect(self.folder / "coordinator" / "journal.sqlite")) as database, database:
            for *key, body in database.execute("SELECT * FROM jobs").fetchall():
                if key == [self.killed]:
                    changed = msgspec.msgpack.encode(msgspec.msgpack.decode(body) | fields)
                    database.execute("UPDATE jobs SET body = ? WHERE body = ?", (changed, body))

    def job(self, name: str) -> Job:
        tables, _ = self.journal
        return DECODERS["jobs"](dict(tables["jobs"])[name,])

    def models(self, job: Job) -> dict[int | None, bytes]:
        """Return the models of a finished job from the coordinator's folder, in the form of `models_of`."""
        files = FolderFileStore.in_state_dir(self.folder / "coordinator")
        paths = (self.folder / "coordinator" / "results" / f"{job.id}.safetensors", files.folder / job.digest)
        return models_of(job, next((path.read_bytes() for path in paths if path.is_file()), b""), files)

    def simulation(self) -> Simulation:
        """Return a simulated fleet that boots a minute after the kill, on what today's code reads from the folders."""
        world = Simulation([NodeSpec(node, "edge", "home") for node in NODES[1:]], fleet("wifi"), self._open_backend)
        world.kernel.run(1.0)
        world.coordinator.kill()
        for node in world.nodes.values():
            node.power_loss(silent=False)
        tables, clock = self.journal
        world.coordinator.rows = {table: dict(rows) for table, rows in tables.items()}
        world.kernel.run(clock + 60)
        _copy_files(self.folder / "coordinator", world.coordinator.files)
        for name, node in world.nodes.items():
            node.profile = replace(node.profile, links=DECODERS["nodes"](dict(tables["nodes"])[name,]).profile.links)
            if self.project():
                node._limits = replace(node._limits, policy=msgspec.convert(self.trusting_policy(), Policy))
            self._fill_disk(node.disk, self.folder / name)
            node.boot()
        world.coordinator.boot()
        return world

    def _fill_disk(self, disk: SimDisk, folder: Path) -> None:
        with closing(StateDir(folder)) as state:
            disk.incarnations = state.read_incarnations()
            disk.submitted_at = state.submission_times
        _copy_files(folder, disk.files)
        for entry in FolderLedgerStore(folder).read("table") or ():
            disk.ledgers.append("table", entry)
        store = CheckpointStore(folder, self.killed)
        index = store.load()
        for task in sorted({*index.local_tasks(), *dict(index.replicas())}):
            for label in index.labels(task):
                disk.for_job(self.killed).write(index.newest(task, label), task not in index.local_tasks(), store.read)
        for task in (path.name for path in store.folder.glob("logs/*")):
            for number in store.log(task).entry_numbers():
                disk.log(self.killed, task).append(number, store.log(task).read(number))

    def _open_backend(self, job, slots, roster_size):
        """Open a real worker's compute backend, with the project or pretrained weights that the coordinator stored.

        The simulator's own backend would not do. It measures consensus errors from values that it has seen being
        computed, and it has seen none of a recording's.
        """
        files = FolderFileStore.in_state_dir(self.folder / "coordinator")
        if job.learner:
            shipped = self.project()
            project = self.folder / "project"
            unpack(shipped, files.path(shipped.file.digest), project)
            sections = {
                name: replace(section, project=str(project))
                for name in ("learner", "strategy")
                if (section := getattr(job, name))
            }
            return torch_backend(replace(job, **sections), slots, roster_size)
        if job.fits_from_sums:
            return torch_backend(job, slots, roster_size)
        bases = {reference: str(files.path(file.digest)) for reference, file in pinned_base_files(job.model).items()}
        backend = TorchBackend(job, slots, roster_size, weights=bases, device="cpu", threads=1, evaluates=True)
        return backend, model_costs(job, backend.models.spec, 0, roster_size)

    def project(self) -> ShippedProject | None:
        """Return the code of the killed job's Learner and Strategy, or None if it has none."""
        return job_learner_files(self.job(self.killed).worker_spec).shipped

    def trusting_policy(self) -> dict[str, Any]:
        """Return the `policy` section of an agent that trusts the key with which the project was signed."""
        return {"modules": {"keys": [self.project().key]}}


def load_dump(dump: str, file: Path) -> None:
    """Create the tables and rows of a PostgreSQL dump in a SQLite file, keeping their names and types."""
    with closing(sqlite3.connect(":memory:")) as database, database:
        database.execute("ATTACH ? AS public", (str(file),))
        for statement in dump.split(";\n"):
            if statement.startswith(("CREATE TABLE", "INSERT INTO")):
                database.execute(statement.replace("'\\x", "X'"))


def _copy_files(state_dir: Path, target: FileStore) -> None:
    files = FolderFileStore.in_state_dir(state_dir)
    for name in files.names():
        target.put(files.path(name).read_bytes())


def models_of(job: Job, shared: bytes, files: FileStore) -> dict[int | None, bytes]:
    """Return a job's personalised models by slot, and its global model `shared`, if there is one, under None."""
    personalised = {
        slot: files.read(model.digest, 0, model.size)
        for slot, model in job.personalised_models.items()
        if isinstance(model, Blob)
    }
    return {**personalised, None: shared} if shared else personalised


def max_weight_difference(one: bytes, other: bytes) -> float:
    """Return the largest difference between the weights of two safetensors files, which must have the same tensors."""
    first, second = Arrays.decode(one), Arrays.decode(other)
    first_layout = {name: (array.dtype, array.shape) for name, array in first.items()}
    second_layout = {name: (array.dtype, array.shape) for name, array in second.items()}
    assert first_layout == second_layout
    return float(np.max([np.abs(to_float64(first[name]) - to_float64(second[name])).max() for name in first]))


def describe_difference(models: dict[int | None, bytes], expected: dict[int | None, bytes]) -> str:
    """Say by how much two results of `models_of` differ, or return an empty string if it is only rounding."""
    largest = np.max([max_weight_difference(models[slot], expected[slot]) for slot in expected])
    return "" if largest <= TOLERANCE else f"a weight differs by {largest:.3g}"


def lost_fields(stored, opened, where=""):
    """List the places at which `opened` lacks a value of `stored` or has a different one.

    Both are nested dicts and lists. `opened` may have additional keys, and a list may end in additional Nones.
    """
    if isinstance(stored, dict) and isinstance(opened, dict):
        return [
            problem
            for key, value in stored.items()
            for problem in lost_fields(value, opened.get(key, msgspec.UNSET), f"{where}.{key}")
        ]
    if (
        isinstance(stored, list | tuple)
        and isinstance(opened, list | tuple)
        and len(stored) <= len(opened)
        and all(value is None for value in opened[len(stored) :])
    ):
        return [
            problem
            for index, pair in enumerate(zip(stored, opened, strict=False))
            for problem in lost_fields(*pair, f"{where}[{index}]")
        ]
    return [] if stored == opened else [f"{where}: {stored!r:.60} became {opened!r:.60}"]


def without_unused_fields(stored: Any, machine: object) -> Any:
    """Remove from a stored state of FedAvg's server or trainer the fields that today's `machine` may drop.

    These are `eras` and `stock` if they are empty, which they are unless the job moves training rows between nodes, and
    the fields that are now in `RoundTally`. That is the server's count of an open round, which a checkpoint does not
    need because it lies between two rounds. For the same reason, the trunk of `fcddt` may drop what it knew of a step.
    """
    if isinstance(machine, Trunk):
        assert not any((*stored.get("rows", {}).values(), *map(stored.get, ("heads", "locals", "graph"))))
        of_a_step = "rows heads locals graph backwards examples loss micro_batches needs_whole_batch"
        return {name: value for name, value in stored.items() if name not in of_a_step.split()}
    if not isinstance(machine, Server | Trainer):
        return stored
    return {
        name: value
        for name, value in stored.items()
        if name not in RoundTally.__struct_encode_fields__ and (name not in ("eras", "stock") or value)
    }
