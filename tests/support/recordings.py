"""The recorded fleets of tests/compat/fleets: their folders, and a simulation that starts on them."""

from __future__ import annotations

import json
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from compat.record_fleets import FLEETS, NODES, write_table
from fog_agent.node.state import StateDir
from fog_agent.worker.checkpoint_store import CheckpointStore
from fog_common.files.folder import FileFolder
from fog_common.files.store import FileStore
from fog_common.runtime import checkpoints
from fog_common.runtime.machine import Blob
from fog_coordinator.shell.journal import Journal
from fog_coordinator.state.effects import Tables
from fog_coordinator.state.jobs import Job, decode_job
from fog_learning.core.arrays import Arrays, widened
from fog_learning.protocols.star.server import Server, Tally
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import torch_backend
from fog_sim.links import fleet
from fog_sim.shape import NodePlace
from fog_sim.world import Simulation

KILLED, ENDED = "killed", "ended"
TOLERANCE = 1e-5


def _live_ops(job, slots, roster_size):
    """The simulator's own backend measures consensus errors from values that it has seen, and it has seen none of a recording."""
    return TorchBackend(job, slots, roster_size, device="cpu", threads=1, evaluates=True), torch_backend(job, slots, roster_size)[1]


class Recording:
    """The state folders of one fleet, unpacked. The job `killed` was under way; `ended` is an undisturbed run of the same job file."""

    def __init__(self, version: int, name: str, folder: Path) -> None:
        self.version, self.name, self.folder = version, name, folder
        self.path = FLEETS / f"v{version}" / f"{name}.tar.xz"
        with tarfile.open(self.path) as archive:
            archive.extractall(folder, filter="data")
        write_table(folder / "data")
        self.said = json.loads((folder / "ended.json").read_text())
        """The status of `ended`, as the coordinator of that commit gave it."""
        self.checkpoints = {path: checkpoints.read(path.read_bytes(), str(path)) for path in self.checkpoint_files()}

    def checkpoint_files(self) -> list[Path]:
        return sorted(path for path in self.folder.glob(f"*/jobs/{KILLED}/saves/*/*") if path.suffix in (".save", ".replica"))

    def job(self, name: str) -> Job:
        return decode_job(dict(self.journal()["jobs"])[name,])

    def journal(self) -> Tables:
        with closing(Journal.in_folder(self.folder / "coordinator")) as journal:
            return journal.load()

    def models(self, name: str) -> dict[int | None, bytes]:
        """The result of an ended job in the coordinator's folder, as of `models_of`."""
        shared = self.folder / "coordinator" / "results" / f"{name}.safetensors"
        return models_of(self.job(name), shared.read_bytes() if shared.exists() else b"", FileFolder.under(self.folder / "coordinator"))

    def simulation(self) -> Simulation:
        """A simulated fleet whose disks hold what today's readers make of the folders, a minute after the kill."""
        world = Simulation([NodePlace(node, "edge", "home") for node in NODES[1:]], fleet("wifi"), _live_ops)
        world.kernel.run(1.0)
        world.coordinator.kill()
        for node in world.nodes.values():
            node.power_loss(silent=False)
        with closing(Journal.in_folder(self.folder / "coordinator")) as journal:
            world.coordinator.rows = {table: dict(rows) for table, rows in journal.load().items()}
            world.kernel.run(journal.clock + 60)
        files = FileFolder.under(self.folder / "coordinator")
        for name in files.names():
            world.coordinator.files.put(files.path(name).read_bytes())
        for name, node in world.nodes.items():
            with closing(StateDir(self.folder / name)) as state:
                node.disk.incarnations, node.disk.submitted = state.incarnations(), state.submitted
            store = CheckpointStore(self.folder / name, KILLED)
            shelf = store.load()
            for task in sorted({*shelf.own(), *dict(shelf.replicas())}):
                for label in shelf.labels(task):
                    node.disk.view(KILLED).write(shelf.newest(task, label), task not in shelf.own(), store.read)
            for task in (path.name for path in store.folder.glob("logs/*")):
                for number in store.log(task).numbers():
                    node.disk.log(KILLED, task).append(number, store.log(task).read(number))
            node.boot()
        world.coordinator.boot()
        return world


def models_of(job: Job, shared: bytes, files: FileStore) -> dict[int | None, bytes]:
    """Slot -> the model of its node, and None -> the shared model, as far as the result has them."""
    own = {slot: files.read(model.digest, 0, model.size) for slot, model in job.own.items() if isinstance(model, Blob)}
    return {**own, None: shared} if shared else own


def distance(one: bytes, other: bytes) -> float:
    """The largest difference between the weights of two results, which must have the same tensors."""
    first, second = Arrays.decode(one), Arrays.decode(other)
    assert {name: (each.dtype, each.shape) for name, each in first.items()} == {name: (each.dtype, each.shape) for name, each in second.items()}
    return float(np.max([np.abs(widened(first[name]) - widened(second[name])).max() for name in first]))


def difference(models: dict[int | None, bytes], wanted: dict[int | None, bytes]) -> str:
    """Say how two results of `models_of` differ by more than rounding; '' if they do not."""
    largest = np.max([distance(models[slot], wanted[slot]) for slot in wanted])
    return "" if largest <= TOLERANCE else f"a weight differs by {largest:.3g}"


def lost(stored, opened, where=""):
    """The places at which `opened` lacks something of `stored`, or has another value. Both are builtins; `opened` may have more keys."""
    if isinstance(stored, dict) and isinstance(opened, dict):
        return [place for key, value in stored.items() for place in lost(value, opened.get(key, msgspec.UNSET), f"{where}.{key}")]
    if isinstance(stored, list | tuple) and isinstance(opened, list | tuple) and len(stored) == len(opened):
        return [place for at, pair in enumerate(zip(stored, opened, strict=True)) for place in lost(*pair, f"{where}[{at}]")]
    return [] if stored == opened else [f"{where}: {stored!r:.60} became {opened!r:.60}"]


def still_used(stored: Any, read: object) -> Any:
    """Leave out the fields that a star's machines may drop: `eras` and `stock` of jobs whose rows stay, and those that became the server's Tally.

    A checkpoint lies between two rounds, so a stored tally is never used.
    """
    if not isinstance(read, Server | Trainer):
        return stored
    return {name: value for name, value in stored.items() if name not in Tally.__struct_fields__ and (name not in ("eras", "stock") or value)}
