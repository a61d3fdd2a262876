"""Record what a fleet of an earlier commit has on its disks when it is killed in the middle of a job.

    python tests/compat/record_fleets.py VERSION COMMIT [NAME ...]

Each job of the table runs twice on real processes of that commit. The first run ends, so the coordinator's folder holds the result of an
undisturbed run. The second is killed. The state folders go to fleets/vVERSION/NAME.tar.xz, with what the coordinator said about the first run.
A recording stands for users' disks: add new ones for a new format version, and never make an old one again to get a test to pass.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import psutil

HERE = Path(__file__).resolve().parent
FLEETS = HERE / "fleets"
SOURCES = ("common", "learning", "agent", "coordinator", "sim", "api", "fogctl")
NODES = ("cloud-1", "agent-1", "agent-2", "agent-3")
PATIENCE_S = 300.0

ROUNDS = 14
PLAIN = {"rounds": ROUNDS, "batch_size": 8, "lr": 0.05}
DATA = {"name": "digits", "train_limit": 150, "test_limit": 40}
COMMON = {"model": {"name": "mlp", "hidden": [4, 4]}, "data": DATA, "train": {**PLAIN, "momentum": 0.5}, "seed": 7}
FEDAVG = {"name": "fedavg", "local_steps": 2}
FOG = {"name": "fog", "local_steps": 2}
GOSSIP = {"name": "gossip", "local_steps": 2}
TREE = {"topology": {"layers": [{"on": "member", "size": 2}]}}
FEDERATED = {"evaluation": {"where": "federated"}}
VIEWS = {"data": {**DATA, "views": {"a": "horizontal_flip", "b": "vertical_flip", "c": "gaussian_blur"}}}
CODED = {"compression": {"up": {"topk": 0.25}, "down": {"topk": 0.5}}}

FIRST = {
    "fedavg": {"method": {**FEDAVG, "server_optimizer": "adam", "server_lr": 0.01}},
    "fedavg-layers": {"method": {**FEDAVG, "layers": ["fc1", "fc2"]}, **FEDERATED},
    "fedavg-table": {"method": FEDAVG, "data": {"name": "table"}},
    "fedavg-local": {
        "method": FEDAVG,
        "data": {"name": "table", "local": True},
        "model": {**COMMON["model"], "input_shape": [3], "classes": 3},
        **FEDERATED,
    },
    "centralized": {
        "method": {"name": "centralized", "round_steps": 2},
        "privacy": {"share_samples": True},
        "train": {**COMMON["train"], "rounds": 160},
    },
    "fcddt": {"method": {"name": "fcddt", "cut": 1, "round_steps": 2}},
    "fog": {"method": {**FOG, "mode": "vertical", "period": [2], "deep": ["fc1"], "deep_every": 4}, **TREE},
    "fog-d2d": {"method": {**FOG, "mode": "d2d", "consensus": {"graph": "ring", "turns": 2}}, **TREE},
    "gossip": {"method": GOSSIP},
}
SECOND = FIRST | {
    "async": {"method": FEDAVG, "rounds": {"mode": "async", "buffer": 1, "server_lr": 0.5}, "nodes": {"count": 1}},
    "async-buffered": {"method": FEDAVG, "rounds": {"mode": "async", "buffer": 2}, **CODED},
    "compressed": {"method": FEDAVG, **CODED},
    "fog-compressed": {"method": {**FOG, "mode": "vertical"}, **TREE, **CODED},
    "sampled": {"method": FEDAVG, "participation": {"fraction": 0.5}, "evaluation": {"keep_best": True}},
    "sealed": {"method": FEDAVG},
    "distill": {"method": {"name": "distill", "variant": "dsfl", "local_steps": 2, "distill_steps": 2}, "data": {**DATA, "public": {"rows": 20}}},
    "ditto": {"method": {"name": "ditto", "local_steps": 2}, **FEDERATED},
    "fedper": {"method": {"name": "fedper", "local_steps": 2}, **FEDERATED},
    "fmtl": {"method": {"name": "fmtl", "relate_every": 3}, "model": {"name": "mlp", "hidden": []}, "train": {"rounds": ROUNDS}, **FEDERATED},
    "per-fedavg": {"method": {"name": "per_fedavg", "local_steps": 2}, "train": PLAIN, **FEDERATED},
    "fpl": {"method": {"name": "fpl", "round_steps": 2}, **VIEWS},
    "split": {"method": {"name": "split", "round_steps": 2}, **VIEWS},
    "network-aware": {
        "method": {"name": "network_aware", "local_steps": 1},
        "data": {**DATA, "arrive": {"intervals": ROUNDS, "rate": "steady"}},
        "train": PLAIN,
        "privacy": {"share_samples": True},
    },
    "network-aware-unmoved": {
        "method": {"name": "network_aware", "local_steps": 1, "movement": "none"},
        "data": {**DATA, "arrive": {"intervals": ROUNDS, "rate": "steady"}},
        "train": PLAIN,
    },
    "marl": {
        "method": {"name": "marl", "agents": 2, "environment": {"name": "blocks"}, "episodes": 1, "rated_episodes": 1, "updates": 2, "replay": 200},
        "data": None,
        "train": {**PLAIN, "optimizer": "adam", "lr": 0.001},
    },
}
JOBS = {1: FIRST, 2: SECOND}
"""Format version -> name -> the sections of the job that differ from COMMON. The fleet of `sealed` also serves the result of its first run."""


def write_table(folder: Path) -> None:
    """Write the data set `table`, whose columns are not in the order of their names."""
    dice, lines = random.Random(7), ["temperature,label,humidity,current"]
    for row in range(150):
        lines.append(
            f"{dice.gauss(20 + 5 * (row % 3), 2):.2f},{('ok', 'worn', 'broken')[row % 3]},{dice.gauss(50, 9):.1f},{dice.gauss(row % 2, 1):.2f}"
        )
    (folder / "table").mkdir(parents=True)
    (folder / "table" / "rows.csv").write_text("\n".join(lines) + "\n")


def labels(folder: Path, job: str) -> dict[str, int]:
    """Task -> the label of its newest checkpoint."""
    newest: dict[str, int] = {}
    for path in folder.glob(f"*/jobs/{job}/saves/*/*.save"):
        newest[path.parent.name] = max(newest.get(path.parent.name, 0), int(path.stem))
    return newest


def wait_for(client, job, good):
    end = time.monotonic() + PATIENCE_S
    while not good(status := client.request("job.status", job=job)):
        assert time.monotonic() < end and status["state"] != "failed", status
        time.sleep(0.1)
    return status


def send(processes, action):
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            action(process)


def kill_midway(folder: Path, job: str, rounds: int) -> bool:
    """Kill all processes at one moment, once half of the rounds are done. Returns False if the job was too quick for it.

    Gossip peers that are behind skip to the round of the foremost, so the moment is one at which they all stand in the same round.
    """
    end, processes = time.monotonic() + PATIENCE_S, []
    while time.monotonic() < end:
        newest = max(labels(folder, job).values(), default=0)
        if newest >= 1 and not processes:
            processes = psutil.Process().children(recursive=True)
        if newest >= rounds // 2:
            send(processes, psutil.Process.suspend)
            saved = labels(folder, job)
            if len({label for task, label in saved.items() if task.startswith("peer")}) <= 1:
                send(processes, psutil.Process.kill)
                return min(saved.values()) < rounds - 2
            send(processes, psutil.Process.resume)
        time.sleep(0.001)
    raise TimeoutError(f"{job} does not reach round {rounds // 2}")


def record(version: int, name: str, folder: Path) -> bool:
    if version == 1:
        from fogctl.local_fleet import LocalFleet
    else:
        from fogctl.fleet.local_fleet import LocalFleet

    spec = {key: value for key, value in {**COMMON, **JOBS[version][name]}.items() if value is not None}
    write_table(folder / "data")
    os.environ["FOGLEARN_DATA"] = str(folder / "data")
    with LocalFleet(folder, 3, broker="mosquitto", **({"sealed": True} if name == "sealed" else {})) as fleet, fleet.client(60.0) as client:
        fleet.wait_for_nodes(client, len(NODES), PATIENCE_S)
        client.request("job.submit", spec={**spec, "name": "ended"})
        wait_for(client, "ended", lambda status: status["state"] == "finished")
        if name == "sealed":
            serving = {"name": "serving", "method": {"name": "serve"}, "model": {"registry": "ended"}, "nodes": {"select": {"names": ["agent-1"]}}}
            client.request("job.submit", spec=serving)
            wait_for(client, "serving", lambda status: any(node["version"] for node in (status["serving"] or {}).get("nodes", ())))
        client.request("job.submit", spec={**spec, "name": "killed"})
        wait_for(client, "killed", lambda status: status["state"] != "queued")
        if not kill_midway(folder, "killed", spec["train"]["rounds"]):
            return False
    # the same coordinator once more, alone and on a copy, says what the recorded journal holds
    subprocess.run(["cp", "-a", folder, folder.with_name("copy")], check=True)
    options = {"sealed": True} if name == "sealed" else {}
    with (
        LocalFleet(folder.with_name("copy"), 0, broker="mosquitto", backend="standin", start_agents=False, **options) as fleet,
        fleet.client(60.0) as client,
    ):
        (folder / "ended.json").write_text(json.dumps(client.request("job.status", job="ended")))
    pack(folder, FLEETS / f"v{version}" / f"{name}.tar.xz")
    return True


def pack(folder: Path, archive: Path) -> None:
    def kept(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", 0
        parts = Path(member.name).parts
        return None if parts[1:2] == ("logs",) or parts[1:3] == ("jobs", "ended") or member.name.endswith((".spare", "lock", "-shm")) else member

    archive.parent.mkdir(exist_ok=True)
    with tarfile.open(archive, "w:xz") as tar:
        for name in ("ended.json", "coordinator", *NODES):
            tar.add(folder / name, name, filter=kept)


def main(version: str, commit: str, *names: str) -> None:
    if os.environ.get("RECORDED_COMMIT") != commit:
        with tempfile.TemporaryDirectory() as tree:
            subprocess.run(
                ["tar", "-x", "-C", tree], input=subprocess.check_output(["git", "-C", HERE.parents[1], "archive", commit, *SOURCES]), check=True
            )
            env = {**os.environ, "RECORDED_COMMIT": commit, "PYTHONPATH": ":".join(f"{tree}/{source}" for source in SOURCES)}
            sys.exit(subprocess.run([sys.executable, __file__, version, commit, *names], env=env, cwd=tree + "/common", check=False).returncode)
    for name in names or JOBS[int(version)]:
        for _ in range(5):
            with tempfile.TemporaryDirectory() as folder:
                if record(int(version), name, Path(folder) / "fleet"):
                    break
        else:
            sys.exit(f"{name} ends before it can be killed; give it more rounds")
        sys.stderr.write(f"recorded {name}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
