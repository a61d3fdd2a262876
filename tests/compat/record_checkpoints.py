"""Records what simulated fleets have on their disks in the middle of tiny jobs, for test_checkpoints.py.

    PYTHONPATH=tests python tests/compat/record_checkpoints.py [NAME ...]

It writes checkpoints/vFORMAT/NAME.xz with the code of this checkout, and never replaces a file. Run it before the format
is raised. A recording is msgpack of plain values, and includes its job file, so a later change of JOBS does not affect
it. Commit 11be9a0f7 made `fcddt-adam` and the recordings with a custom module. record_0_4_0.py makes those in v3-0.4.0.
"""

from __future__ import annotations

import contextlib
import lzma
import sys
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import Struct

from fog_common.compat.formats import CHECKPOINT_FORMAT
from fog_common.runtime.checkpoints import record as saves
from fog_common.wire.control.messages import DesiredJob
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.disk import SimDisk
from fog_sim.links import PRESETS, Fleet
from fog_sim.shape import NodeSpec, shape_for
from fog_sim.world import Simulation

CHECKPOINTS: Final = Path(__file__).with_name("checkpoints")
"""Also the working directory of the jobs, because that with a Learner names its project by a relative path."""
LIMIT_S: Final = 600.0
"""Virtual seconds in which a job must end."""

Section = dict[str, Any]
_DATA: Final[Section] = {"name": "digits", "partition": {"kind": "dirichlet", "alpha": 0.5}}
_TRAIN: Final[Section] = {"rounds": 4, "batch_size": 16, "lr": 0.1, "momentum": 0.9}
_COMMON: Final[Section] = {
    "model": {"name": "mlp", "hidden": [4]},
    "data": _DATA,
    "train": _TRAIN,
    "stragglers": {"quorum": 1.0, "deadline_s": None},
    "seed": 7,
}
_FEDAVG: Final[Section] = {"name": "fedavg", "local_steps": 2}
_FOG: Final[Section] = {"name": "fog", "local_steps": 2, "consensus": {"graph": "ring", "turns": 2}}
_GOSSIP: Final[Section] = {"name": "gossip", "local_steps": 2, "consensus": {"graph": "ring", "turns": 1}}
_CODED: Final[Section] = {"compression": {"up": {"topk": 0.2}, "down": {"quantize": 8}, "feedback": True}}
_BUFFERED: Final[Section] = {
    "method": _FEDAVG,
    "rounds": {"mode": "async", "buffer": 2},
    "train": {**_TRAIN, "rounds": 6},
}
_FEDERATED: Final[Section] = {"evaluation": {"where": "federated"}}
_EDGE: Final[Section] = {"nodes": {"select": {"tier": ["edge"]}}}
_TREE: Final[Section] = {
    "nodes": {"select": {"tier": ["edge"]}, "count": 4},
    "topology": {"layers": [{"on": "fog", "size": 2}]},
}
_VIEWS: Final[Section] = {"data": {"name": "digits", "views": {"blurred": "gaussian_blur", "cropped": "random_crop"}}}
_SHARING: Final[Section] = {"privacy": {"share_samples": True}}
_LEARNER: Final[Section] = {
    "learner": {"import": "drifting:Drifting", "project": "learner"},
    "model": None,
    "data": None,
    "train": {"rounds": 4},
}
_ADAM: Final[Section] = {"rounds": 4, "batch_size": 16, "lr": 0.01, "optimizer": "adam", "dtype": "float64"}
_CUT_MODULE: Final[Section] = {"name": "fcddt", "cut": "early", "round_steps": 2}
_MODULE: Final[Section] = {
    "model": {"import": "compat.recorded_module:Network"},
    "train": {**_TRAIN, "dtype": "float64"},
}
"""In float64 the rounding of another processor does not show. The reference release could not run this module."""
_JOINT_MODULE: Final[Section] = {**_MODULE, **_VIEWS, "model": {"import": "compat.recorded_module:WithConstants"}}

JOBS: Final[dict[str, Section]] = {
    "fedavg": {"method": _FEDAVG},
    "fedavg-momentum": {"method": {**_FEDAVG, "server_optimizer": "momentum"}},
    "fedavg-adam": {"method": {**_FEDAVG, "server_optimizer": "adam", "server_lr": 0.01}},
    "fedavg-median": {"method": _FEDAVG, "aggregation": {"rule": "median"}},
    "fedavg-clipped": {"method": _FEDAVG, "aggregation": {"rule": "clipped", "clip": 0.1}},
    "fedavg-topk": {"method": _FEDAVG, **_CODED},
    "fedavg-topk-adam": {"method": {**_FEDAVG, "server_optimizer": "adam", "server_lr": 0.01}, **_CODED},
    "fedavg-auto": {"method": _FEDAVG, "compression": {"up": "auto"}},
    "fedavg-random": {"method": _FEDAVG, "participation": {"count": 2, "by": "random"}},
    "fedavg-importance": {"method": _FEDAVG, "participation": {"count": 2, "by": "importance"}},
    "fedavg-federated": {"method": _FEDAVG, **_FEDERATED},
    "fedavg-data-node": {"method": _FEDAVG, "evaluation": {"by": "data_node"}},
    "fedavg-learner": {"method": {"name": "fedavg"}, **_LEARNER},
    "buffered": _BUFFERED,
    "buffered-topk": {**_BUFFERED, **_CODED},
    "fog": {"method": {**_FOG, "mode": "vertical"}, **_TREE},
    "fog-periods": {"method": {**_FOG, "mode": "vertical", "period": 2}, **_TREE},
    "fog-topk": {"method": {**_FOG, "mode": "vertical"}, **_TREE, **_CODED},
    "fog-d2d": {"method": {**_FOG, "mode": "d2d"}, **_TREE},
    "gossip": {"method": _GOSSIP, **_EDGE},
    "gossip-topk": {"method": _GOSSIP, "compression": {"up": {"topk": 0.2}}, **_EDGE},
    "network-aware": {
        "method": {"name": "network_aware", "local_steps": 1},
        "data": {"name": "digits", "arrive": {"intervals": 4}},
        **_SHARING,
    },
    "distill-fd": {"method": {"name": "distill", "local_steps": 2, "variant": "fd"}},
    "distill-fedmd": {
        "method": {"name": "distill", "local_steps": 2, "variant": "fedmd", "distill_steps": 2},
        "data": {**_DATA, "public": {"rows": 32}},
    },
    "fmtl": {
        "method": {"name": "fmtl", "relate_every": 2},
        "model": {"name": "mlp", "hidden": []},
        "train": {"rounds": 4},
        **_FEDERATED,
    },
    "ditto": {"method": {**_FEDAVG, "name": "ditto"}, **_FEDERATED},
    "fedper": {"method": {**_FEDAVG, "name": "fedper"}, **_FEDERATED},
    "per-fedavg": {"method": {**_FEDAVG, "name": "per_fedavg"}, **_FEDERATED},
    "fcddt": {
        "method": {"name": "fcddt", "cut": 1, "round_steps": 2, "sync_every": 1},
        "model": {"name": "mlp", "hidden": [4, 4]},
    },
    "fcddt-u-shaped": {
        "method": {"name": "fcddt", "cut": 1, "round_steps": 4, "sync_every": 2, "u_shaped": True},
        "model": {"name": "mlp", "hidden": [4, 4]},
    },
    "fcddt-adam": {
        "method": {"name": "fcddt", "cut": 2, "round_steps": 2},
        "model": {"name": "mlp", "hidden": [4, 4, 4]},
        "train": _ADAM,
    },
    "fcddt-module": {"method": _CUT_MODULE, **_MODULE},
    "fcddt-module-frozen": {"method": {**_CUT_MODULE, "backward": "frozen_front"}, **_MODULE},
    "fcddt-module-u-shaped": {"method": {**_CUT_MODULE, "sync_every": 2, "u_shaped": True}, **_MODULE, "train": _ADAM},
    "fpl": {"method": {"name": "fpl", "round_steps": 2}, **_VIEWS},
    "split": {"method": {"name": "split", "round_steps": 2}, **_VIEWS},
    "fpl-module": {"method": {"name": "fpl", "junction": {"before": "late"}, "round_steps": 2}, **_JOINT_MODULE},
    "split-module": {"method": {"name": "split", "before": "head", "round_steps": 2}, **_JOINT_MODULE},
}
"""Name -> the sections that replace those of _COMMON; None removes one."""
_FAST_LINKS: Final[Section] = {
    "link": {"up_bytes_s": 1e12, "down_bytes_s": 1e12, "latency_s": 0.001},
    "node": {"flops": 1e6, "disk_bytes_s": 1e12},
    "spread": 0.5,
}
_LINKS: Final[dict[str, Section]] = {
    **dict.fromkeys(("buffered", "buffered-topk", "gossip-topk", "network-aware"), _FAST_LINKS),
    "fedavg-auto": {"link": {"up_bytes_s": 5e3, "down_bytes_s": 5e3, "latency_s": 0.001}},
}
"""Of jobs whose weights depend on times. On fast links the length of a message does not change the order of events;
`auto` needs slow ones.
"""


class Disk(Struct):
    """What one node has stored of the job. checkpoints: (content of the file, whether it is a replica), oldest first."""

    incarnations: dict[str, int]
    submitted: dict[str, float]
    tables: dict[str, bytes]
    checkpoints: list[tuple[bytes, bool]]
    blobs: dict[str, bytes]


class Moment(Struct):
    """All that survives a power loss of the whole fleet. journal: (table, key, body)."""

    now: float
    journal: list[tuple[str, tuple[str | int, ...], bytes]]
    disks: dict[str, Disk]


class Outcome(Struct):
    """The end of a job. weights: flat, by name; empty if the method gives no model."""

    history: list[dict[str, Any]]
    weights: dict[str, list[float]]


class Case(Struct):
    """One way to resume a job. lost: the node whose disk is empty, or ''. kept: the number of rounds that must not be
    run again.

    deviating: its end, if the recording release itself does not reach that of the uninterrupted job. A lean replica
    lacks the residual of error feedback, and an interruption changes the order of asynchronous updates.
    """

    moment: str
    lost: str = ""
    kept: int = 0
    deviating: Outcome | None = None


class Recording(Struct):
    """One job. nodes: (name, tier, site). links: None for the preset `lan`. checkpoints: every file that the job wrote,
    replicas included.

    In the case `closed`, all machines lose power when the root has saved a round. In `open` they do so late in the next
    round, when the other tasks have saved their work. In `ROLE-replica`, the disk of a task with that role is lost as
    well.
    """

    spec: Section
    job: str
    nodes: list[tuple[str, str, str]]
    links: Section | None
    checkpoints: list[bytes]
    moments: dict[str, Moment]
    uninterrupted: Outcome
    cases: dict[str, Case]


def load(path: Path) -> Recording:
    return msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Recording)


def resume(recording: Recording, case: Case) -> Outcome:
    """Start a fleet on the recorded disks, and run the job to its end."""
    moment, world = recording.moments[case.moment], _fleet(recording.nodes, recording.links)
    world.kernel.run(moment.now)
    world.coordinator.kill()
    world.coordinator.rows = {}
    for table, key, body in moment.journal:
        world.coordinator.rows.setdefault(table, {})[key] = body
    for name, node in world.nodes.items():
        node.power_loss(silent=False)
        node.disk = SimDisk() if name == case.lost else _restored(moment.disks[name], recording.job)
    world.kernel.run(moment.now + 1.0)
    world.coordinator.boot()
    for node in world.nodes.values():
        node.boot()
    return _finish(world, recording.job)


def kept_rounds(found: Outcome, wanted: Outcome) -> int:
    """Count the first rounds that two runs have in common. A round that is run again closes at another time."""
    keys = ("round", "wall_s", "updates", "examples")
    same = [
        all(one.get(key) == other.get(key) for key in keys)
        for one, other in zip(found.history, wanted.history, strict=False)
    ]
    return [*same, False].index(False)


def difference(found: Outcome, wanted: Outcome) -> str:
    """Say how the weights, or the losses of the rounds, differ by more than another processor's rounding; '' if they do
    not.
    """
    constants = (".unused", ".lifted_tensor_0")  # of `WithConstants`
    if any(not name.endswith(constants) for name in found.weights.keys() ^ wanted.weights.keys()):
        return f"the result has the weights {sorted(found.weights)} instead of {sorted(wanted.weights)}"
    names = [name for name in wanted.weights if name in found.weights]
    pairs = {f"weight {name}": (found.weights[name], wanted.weights[name]) for name in names}
    rounds = zip(found.history, wanted.history, strict=True)
    pairs |= {
        f"the loss of round {other['round']}": (one.get("loss", np.nan), other["loss"])
        for one, other in rounds
        if "loss" in other
    }
    assert pairs, "the job gives nothing to compare"
    for what, (one, other) in pairs.items():
        if not np.allclose(one, other, rtol=0.0, atol=1e-5):
            return f"{what} differs by {np.abs(np.subtract(one, other)).max():.3g}"
    return ""


def record(name: str) -> Recording:
    """Run a job of JOBS without interruption, and then resume it in every way."""
    spec = {key: section for key, section in {"name": name, **_COMMON, **JOBS[name]}.items() if section is not None}
    job_file = job_from(spec)
    nodes = [(place.name, place.tier, place.site) for place in shape_for(job_file, job_file.nodes.count or 3)]
    world = _fleet(nodes, _LINKS.get(name))
    job = world.submit(spec)
    written: list[tuple[str, saves.CheckpointRecord, bool, Moment]] = []
    world.on_checkpoint = lambda node, record, replica: written.append((node, record, replica, _moment(world, job)))
    outcome = _finish(world, job)
    root = world.coordinator.core.job_table[job].job.root
    of_root = {
        record.label: at
        for at, (_, record, replica, _) in reversed(list(enumerate(written)))
        if record.task == root and not replica
    }
    labels = sorted(label for label in of_root if label > 0)
    closed, following = (of_root[label] for label in labels[(len(labels) - 1) // 2 :][:2])
    moments = {"closed": written[closed][3], "open": written[following - 1][3]}
    checkpoints = list(dict.fromkeys(saves.encode(record) for _, record, _, _ in written))
    cases = {"closed": Case("closed"), "open": Case("open")}
    replicated = {record.task for _, record, replica, _ in written[:following] if replica}
    for node, record, replica, _ in written[:following]:
        if not replica and record.task in replicated and (record.task == root or record.replica_machine):
            cases.setdefault(f"{record.role}-replica", Case("open", node))
    recording = Recording(spec, job, nodes, _LINKS.get(name), checkpoints, moments, outcome, cases)
    for case in cases.values():
        resumed = resume(recording, case)
        case.kept, case.deviating = kept_rounds(resumed, outcome), resumed if difference(resumed, outcome) else None
        assert case.kept, f"{name} begins anew in {case}"
    return recording


def _fleet(nodes: list[tuple[str, str, str]], links: Section | None) -> Simulation:
    return Simulation(
        [NodeSpec(*node) for node in nodes],
        PRESETS["lan"] if links is None else msgspec.convert(links, Fleet),
        _live_backend,
    )


def _live_backend(job: Any, slots: dict[str, int], roster_size: int) -> Any:
    """The ops of a live worker. Those of the simulator keep the values behind sketches in memory, where no recording
    has them.
    """
    allowed = ("compat.recorded_module",)
    backend, costs = torch_backend(job, slots, roster_size, allowed)
    if isinstance(backend, TorchBackend):
        backend = TorchBackend(job, slots, roster_size, device="cpu", threads=1, evaluates=True, allow_models=allowed)
    return backend, costs


def _finish(world: Simulation, job: str) -> Outcome:
    status = world.run(job, LIMIT_S)
    assert status["state"] == "finished", f"the job does not finish: {status['line']}"
    result = world.coordinator.results[job]
    weights = world.shared_backend(job).backend.decode(result) if result else {}
    return Outcome(
        status["history"], {name: np.asarray(value, np.float64).ravel().tolist() for name, value in weights.items()}
    )


def _moment(world: Simulation, job: str) -> Moment:
    journal = [(table, key, body) for table, rows in world.coordinator.rows.items() for key, body in rows.items()]
    disks = {name: _stored(node.disk, job) for name, node in world.nodes.items()}
    return Moment(world.kernel.now, journal, disks)


def _stored(disk: SimDisk, job: str) -> Disk:
    assert not disk.files.contents and not disk.logs, "a recording has no place for files and task logs"
    return Disk(
        dict(disk.incarnations),
        dict(disk.submitted_at),
        {name: msgspec.msgpack.encode(table) for name, table in disk.tables.items()},
        [(saves.encode(record), replica) for record, replica in disk.records.get(job, [])],
        {digest: bytes(content) for digest, content in disk.blobs.get(job, {}).items()},
    )


def _restored(stored: Disk, job: str) -> SimDisk:
    disk = SimDisk()
    disk.incarnations, disk.submitted_at = dict(stored.incarnations), dict(stored.submitted)
    disk.tables = {name: msgspec.msgpack.decode(table, type=DesiredJob) for name, table in stored.tables.items()}
    disk.records[job] = [
        (saves.read(content, "a recorded checkpoint"), replica) for content, replica in stored.checkpoints
    ]
    disk.blobs[job] = {digest: memoryview(content) for digest, content in stored.blobs.items()}
    return disk


def main(names: list[str], folder: Path = CHECKPOINTS.resolve() / f"v{CHECKPOINT_FORMAT}") -> None:
    folder.mkdir(exist_ok=True)
    for name in names or JOBS:
        if not (path := folder / f"{name}.xz").exists():
            with contextlib.chdir(CHECKPOINTS):
                recording = record(name)
            path.write_bytes(lzma.compress(msgspec.msgpack.encode(recording)))
            cases = [
                f"{key} keeps {case.kept}{' and deviates' if case.deviating else ''}"
                for key, case in recording.cases.items()
            ]
            sys.stdout.write(f"{name}: {path.stat().st_size} bytes; {', '.join(cases)}\n")


if __name__ == "__main__":
    main(sys.argv[1:])
