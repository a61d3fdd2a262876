"""Record what a fleet of an earlier commit has on its disks when it is killed in the middle of a job.

    python tests/compat/record_fleets.py VERSION COMMIT [NAME ...]

Each job of the table runs twice on real processes of that commit. The first run ends, so the coordinator's folder holds
the result of an undisturbed run. The second is killed. The state folders go to fleets/vVERSION/NAME.tar.xz, with what
the coordinator said about the first run. Version 3 is release 0.2.0 (4b06a47d). Its fleet `postgresql` needs
CLUSTER_ENGINES, a folder whose `bin` has PostgreSQL's programs. A recording stands for users' disks: add new ones for a
new format version, and never make an old one again to get a test to pass.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import random
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import tomllib
from pathlib import Path
from typing import Any

import psutil

HERE = Path(__file__).resolve().parent
FLEETS = HERE / "fleets"
V3_OF_0_3_0 = "3-0.3.0"
"""Version 3 with the fields that release 0.3.0 added to it, recorded from 11be9a0f7."""
EXTRAS = dict.fromkeys((3, V3_OF_0_3_0), ("bench", "examples", "tests"))
"""Format version -> the further folders of its commit that the recorder uses."""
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
    "distill": {
        "method": {"name": "distill", "variant": "dsfl", "local_steps": 2, "distill_steps": 2},
        "data": {**DATA, "public": {"rows": 20}},
    },
    "ditto": {"method": {"name": "ditto", "local_steps": 2}, **FEDERATED},
    "fedper": {"method": {"name": "fedper", "local_steps": 2}, **FEDERATED},
    "fmtl": {
        "method": {"name": "fmtl", "relate_every": 3},
        "model": {"name": "mlp", "hidden": []},
        "train": {"rounds": ROUNDS},
        **FEDERATED,
    },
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
        "method": {
            "name": "marl",
            "agents": 2,
            "environment": {"name": "blocks"},
            "episodes": 1,
            "rated_episodes": 1,
            "updates": 2,
            "replay": 200,
        },
        "data": None,
        "train": {**PLAIN, "optimizer": "adam", "lr": 0.001},
    },
}
LINEAR = {"method": FEDAVG, "model": {"name": "mlp", "hidden": []}}
OWN_CODE = {"method": {"name": "fedavg"}, "model": None, "data": None, "train": {"rounds": ROUNDS}, **FEDERATED}
THIRD = {
    "learner": {
        **OWN_CODE,
        "learner": {"import": "drifting:Drifting", "project": "../tests/compat/checkpoints/learner"},
    },
    "strategy": {
        **OWN_CODE,
        "learner": {
            "import": "scaffold:ScaffoldLearner",
            "project": "../examples/strategies",
            "metrics": {"accuracy": "max"},
        },
        "strategy": {"import": "scaffold:Scaffold", "project": "../examples/strategies"},
    },
    "pretrained": {"method": FEDAVG, "model": {"name": "pretrained", "source": "tiny"}, "data": {"name": "photos"}},
    "fog-compressed": {
        "method": {**FOG, "mode": "vertical"},
        **TREE,
        "compression": {"up": {"topk": 0.25}, "down": {"quantize": 8}},
    },
    "secure": {**LINEAR, "privacy": {"secure_aggregation": True}},
    "dp": {
        "method": FEDAVG,
        "model": {**LINEAR["model"], "input_shape": [3], "classes": 3},
        "data": {"name": "table", "local": True, "scale": "none"},
        "train": PLAIN,
        "privacy": {"dp": {"epsilon": 3, "classes": ["broken", "ok", "worn"]}},
    },
    "fog-auto": {
        **LINEAR,
        "method": FOG,
        "topology": "auto",
        "placement": {"objective": "bytes", "roles": {"server": {"tier": ["cloud"]}}},
    },
    "loop": {
        **LINEAR,
        "data": {"name": "table"},
        "train": {**PLAIN, "lr": 0.2},
        "nodes": {"select": {"names": ["agent-1", "agent-2"]}},
    },
    "backup": LINEAR,
    "postgresql": LINEAR,
}
WITH_FIELDS_OF_0_3_0 = {
    **{name: SECOND[name] for name in ("compressed", "async-buffered", "network-aware")},
    **{name: THIRD[name] for name in ("fog-compressed", "secure", "dp", "loop")},
    "kmeans": {
        "method": {"name": "fedavg"},
        "model": {"name": "kmeans"},
        "data": {"name": "table", "ignore": ["label"]},
        "train": {"rounds": 6},
        **FEDERATED,
    },
}
JOBS = {1: FIRST, 2: SECOND, 3: THIRD, V3_OF_0_3_0: WITH_FIELDS_OF_0_3_0}
"""Format version -> name -> the sections of the job that differ from COMMON. Projects are relative to the folder
`common` of the commit.

The fleet of `sealed` also serves the result of its first run. That of `loop` serves a model, which its first run
retrains by hand and its second as a cycle of a loop. In place of the coordinator's folder, `backup` has backup.tgz.
`postgresql` has its journal in journal.sql, and a shared store.
"""
SERVED = "parts"
"""The model of the fleet `loop`."""
CAPTURED_ROWS = 100
"""On each of its serving nodes, which is also one window of drift."""


def killed_job(name: str) -> str:
    """Return the id of a fleet's second run. A loop names its jobs itself."""
    return f"{SERVED}-2" if name == "loop" else "killed"


def agent_options(name: str, node: str, folder: Path) -> dict[str, Any]:
    """Return what the configuration of one agent in a fleet needs besides the defaults."""
    if name == "loop":
        return {"policy": {"capture": {"models": [SERVED], "rows_per_minute": 100_000, "max_days": 36_500}}}
    if name == "dp" and node != NODES[0]:
        return {
            "datasets": {"table": str(folder / "data" / "table")},
            "policy": {"privacy_budgets": {"table": {"epsilon": 8}}},
        }
    if name == "fog-auto" and node == "agent-1":
        return {"links": {other: {"latency_s": 0.001, "bytes_per_s": 1e8} for other in NODES[2:]}}
    return {}


def write_table(folder: Path) -> None:
    """Write the data set `table`, whose columns are not in the order of their names."""
    rng, lines = random.Random(7), ["temperature,label,humidity,current"]
    for row in range(150):
        lines.append(
            f"{rng.gauss(20 + 5 * (row % 3), 2):.2f},{('ok', 'worn', 'broken')[row % 3]},{rng.gauss(50, 9):.1f},{rng.gauss(row % 2, 1):.2f}"
        )
    (folder / "table").mkdir(parents=True)
    (folder / "table" / "rows.csv").write_text("\n".join(lines) + "\n")


def write_photos(folder: Path) -> None:
    """Write the data set `photos`, in a format without loss, so that every version of Pillow gives the same pixels."""
    from PIL import Image

    rng = random.Random(7)
    for channel, colour in enumerate(("red", "green", "blue")):
        (folder / "photos" / colour).mkdir(parents=True)
        for number in range(10):
            pixels = bytes(rng.randrange(100) + 150 * (at % 3 == channel) for at in range(28 * 28 * 3))
            Image.frombytes("RGB", (28, 28), pixels).save(folder / "photos" / colour / f"{number}.png")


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


def kill_midway(folder: Path, job: str, rounds: int, needed: str = "*") -> bool:
    """Kill all processes at one moment, once half of the rounds are done. Returns False if the job was too quick for
    it.

    Gossip peers that are behind skip to the round of the foremost, so the moment is one at which they all stand in the
    same round. needed: a pattern of files in the folder, of which one must exist at that moment.
    """
    end, processes = time.monotonic() + PATIENCE_S, []
    while time.monotonic() < end:
        newest = max(labels(folder, job).values(), default=0)
        if newest >= 1 and not processes:
            processes = psutil.Process().children(recursive=True)
        if newest >= rounds // 2:
            send(processes, psutil.Process.suspend)
            saved = labels(folder, job)
            if len({label for task, label in saved.items() if task.startswith("peer")}) <= 1 and any(
                folder.glob(needed)
            ):
                send(processes, psutil.Process.kill)
                return min(saved.values()) < rounds - 2
            send(processes, psutil.Process.resume)
        time.sleep(0.001)
    raise TimeoutError(f"{job} does not reach round {rounds // 2}")


def submit(version: int | str, client, spec: dict[str, Any]) -> None:
    if version in (1, 2):
        client.request("job.submit", spec=spec)
        return
    from foglearn import jobfile, submission

    submission.submit(client, jobfile.checked_spec(spec))


def capture_rows(client, spec: dict[str, Any]) -> None:
    """Train and serve a model, and send each serving node two windows of rows. The second has new labels, from which a
    retraining can learn.
    """
    from foglearn.fleet.loop_demo import post_json

    from foglearn import jobfile, submission

    submit(3, client, {**spec, "name": SERVED})
    wait_for(client, SERVED, lambda status: status["state"] == "finished")
    drift = {"every_s": 0, "window_rows": CAPTURED_ROWS, "reference_windows": 1}
    serving = {
        "name": "serving",
        "method": {"name": "serve", "drift": drift},
        "model": {"registry": SERVED},
        "nodes": spec["nodes"],
    }
    submission.start_serving(client, jobfile.checked_spec(serving))

    def servers(windows: int) -> list[dict[str, Any]]:
        def ready(status: dict[str, Any]) -> bool:
            nodes = (status["serving"] or {}).get("nodes", ())
            return len(nodes) == 2 and all(
                node["capture"] and node["drift"] and node["drift"]["windows"] >= windows for node in nodes
            )

        return wait_for(client, "serving", ready)["serving"]["nodes"]

    rng = random.Random(7)
    for window, (temperature, humidity) in enumerate([(25, 50), (30, 90)]):
        for server in servers(window):
            url = f"{server['url']}/v2/models/{SERVED}"
            rows = [
                [rng.gauss(temperature, 2), rng.gauss(humidity, 3), rng.gauss(0.5, 1)] for _ in range(CAPTURED_ROWS)
            ]
            post_json(
                f"{url}/infer",
                {
                    "id": f"batch-{window}",
                    "inputs": [{"name": "input", "datatype": "FP32", "shape": [len(rows), 3], "data": rows}],
                },
            )
            if window:
                post_json(
                    f"{url}/feedback",
                    [{"id": f"batch-{window}", "row": row, "label": "worn"} for row in range(len(rows))],
                )
    servers(2)


def start_loop(client, spec: dict[str, Any]) -> None:
    from fog_common.config import Document
    from foglearn import loops

    file = {
        "model": SERVED,
        "job": spec,
        "trigger": {"labels": 2 * CAPTURED_ROWS},
        "gate": {"promote": "auto", "min_labels": 10},
    }
    file["timeout_s"] = 1e9  # the cycle is still under way whenever a test opens the recording
    loops.submit_loop(client, loops.read_loop(Document(file, "")))


def prepare(name: str, folder: Path) -> None:
    """Write what a fleet needs before it starts."""
    write_table(folder / "data")
    os.environ["FOGLEARN_DATA"] = str(folder / "data")
    if name == "pretrained":
        from support.pretrained import checkpoint

        write_photos(folder / "data")
        checkpoint(Path("tiny"), "resnet")
    if name == "dp":
        from fog_common.privacy.ledger import LedgerFolder

        for node in NODES[1:]:
            (folder / node / "ledgers").mkdir(parents=True)
            LedgerFolder(folder / node).create("table")


def run_twice(version: int | str, name: str, folder: Path, **options: Any) -> bool:
    """Run the job to its end, and then kill a second run. Returns as `kill_midway`. options: of the fleet."""
    spec = {key: value for key, value in {**COMMON, **JOBS[version][name]}.items() if value is not None}
    with local_fleet(version, folder, 3, **options) as fleet, fleet.client(60.0) as client:
        for node in NODES:
            fleet.start_agent(node, **agent_options(name, node, folder))
        fleet.wait_for_nodes(client, len(NODES), PATIENCE_S)
        if name == "loop":
            capture_rows(client, spec)
        submit(
            version,
            client,
            {**spec, "name": "ended", **({"retrain": {"model": f"{SERVED}:1"}} if name == "loop" else {})},
        )
        wait_for(client, "ended", lambda status: status["state"] == "finished")
        if name == "sealed":
            serving = {
                "name": "serving",
                "method": {"name": "serve"},
                "model": {"registry": "ended"},
                "nodes": {"select": {"names": ["agent-1"]}},
            }
            client.request("job.submit", spec=serving)
            wait_for(
                client,
                "serving",
                lambda status: any(node["version"] for node in (status["serving"] or {}).get("nodes", ())),
            )
        if name == "loop":
            start_loop(client, spec)
        else:
            submit(version, client, {**spec, "name": "killed"})
            wait_for(client, "killed", lambda status: status["state"] != "queued")
        masked_update = "*/jobs/killed/logs/*/*[13579].entry"
        return kill_midway(
            folder, killed_job(name), spec["train"]["rounds"], masked_update if name == "secure" else "*"
        )


def local_fleet(version: int | str, folder: Path, agents: int, **options: Any):
    """Return a fleet of the recorded commit that starts no agent itself."""
    module = {1: "fogctl.local_fleet", 2: "fogctl.fleet.local_fleet"}.get(version, "foglearn.fleet.local_fleet")
    return importlib.import_module(module).LocalFleet(folder, agents, broker="mosquitto", start_agents=False, **options)


def write_status(version: int | str, folder: Path, **options: Any) -> None:
    """Let the same coordinator once more, alone and on a copy, say what the recorded journal holds."""
    subprocess.run(["cp", "-a", folder, folder.with_name("copy")], check=True)
    with (
        local_fleet(version, folder.with_name("copy"), 0, backend="standin", **options) as fleet,
        fleet.client(60.0) as client,
    ):
        (folder / "ended.json").write_text(json.dumps(client.request("job.status", job="ended")))


def replace_with_backup(folder: Path) -> None:
    (folder / "coordinator.yaml").write_text("fleet: main\nkeep_jobs: 50\n")
    command = ["backup", "backup.tgz", "--config", "coordinator.yaml", "--state-dir", "coordinator"]
    subprocess.run([sys.executable, "-m", "fog_coordinator.shell.app", *command], cwd=folder, check=True)
    shutil.rmtree(folder / "coordinator")


def record_on_postgresql(version: int | str, name: str, folder: Path) -> bool:
    """The database is killed with the fleet, and dumped once it has recovered."""
    from bench.cluster import engines

    with engines.scratch() as scratch:
        database, url = engines.postgresql(scratch / "db")
        (folder / "store").mkdir()
        options = {"coordinator_options": {"journal": url, "store": {"url": str(folder / "store")}}}
        with engines.running(database):
            midway = run_twice(version, name, folder, **options)
        with engines.running(database):
            dump = subprocess.check_output(
                [engines.PREFIX / "bin/pg_dump", "--column-inserts", "--no-owner", url], text=True
            )
            statements = [
                line for line in dump.splitlines() if line and not line.startswith(("--", "\\", "SET ", "SELECT "))
            ]
            (folder / "journal.sql").write_text("\n".join(statements) + "\n")
            write_status(version, folder, **options)
    return midway


def record(version: int | str, name: str, folder: Path) -> bool:
    """Returns False, and writes no recording, if the job was too quick to be killed."""
    prepare(name, folder)
    options = {"sealed": True} if name == "sealed" else {}
    if name == "postgresql":
        if not record_on_postgresql(version, name, folder):
            return False
    elif run_twice(version, name, folder, **options):
        write_status(version, folder, **options)
    else:
        return False
    if name == "backup":
        replace_with_backup(folder)
    pack(folder, FLEETS / f"v{version}" / f"{name}.tar.xz")
    return True


def pack(folder: Path, archive: Path) -> None:
    def kept(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        member.mtime = (
            int(member.mtime) if member.name.endswith(".npz") else 0
        )  # a job's copy of captured rows expires by its time
        parts = Path(member.name).parts
        return (
            None
            if parts[1:2] == ("logs",)
            or parts[1:3] == ("jobs", "ended")
            or member.name.endswith((".spare", "lock", "-shm", "__pycache__"))
            else member
        )

    archive.parent.mkdir(exist_ok=True)
    with tarfile.open(archive, "w:xz") as tar:
        for name in ("ended.json", "coordinator", "backup.tgz", "journal.sql", "store", *NODES):
            if (folder / name).exists():
                tar.add(folder / name, name, filter=kept)


def main(version: str, commit: str, *names: str) -> None:
    key = int(version) if version.isdigit() else version
    if os.environ.get("RECORDED_COMMIT") != commit:
        with tempfile.TemporaryDirectory() as tree:
            project = tomllib.loads(
                subprocess.check_output(["git", "-C", HERE.parents[1], "show", f"{commit}:pyproject.toml"], text=True)
            )
            sources = project["tool"]["hatch"]["build"]["dev-mode-dirs"]
            archive = subprocess.check_output(
                ["git", "-C", HERE.parents[1], "archive", commit, *sources, *EXTRAS.get(key, ())]
            )
            subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
            env = {
                **os.environ,
                "RECORDED_COMMIT": commit,
                "PYTHONPATH": ":".join(f"{tree}/{source}" for source in (*sources, ".", "tests")),
            }
            env |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "XDG_CACHE_HOME": f"{tree}/cache"}
            sys.exit(
                subprocess.run(
                    [sys.executable, __file__, version, commit, *names], env=env, cwd=tree + "/common", check=False
                ).returncode
            )
    for name in names or JOBS[key]:
        for _ in range(5):
            with tempfile.TemporaryDirectory() as folder:
                if record(key, name, Path(folder) / "fleet"):
                    break
        else:
            sys.exit(f"{name} ends before it can be killed; give it more rounds")
        sys.stderr.write(f"recorded {name}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
