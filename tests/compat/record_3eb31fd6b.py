"""Record a sealed fleet of commit 3eb31fd6b, which counts as released. It needs mosquitto and a few minutes.

    PYTHONPATH=tests python -m compat.record_3eb31fd6b

The fleet watches two pumps, has learned from verdicts, serves a file that takes photos, and has a paused job of each
method that cuts a model. Each of these also ran to its end once, as `NAME-whole`. The archive has the fleet's keys,
without which its tables cannot be verified. It stands for users' disks, so the script never replaces it.
The commit can store the same fields as 0.4.0, so it has no list of its own.
"""

import contextlib
import json
import os
import signal
import tarfile
import time
from pathlib import Path

import msgspec
from onnx import TensorProto, helper, save

from compat import record_fields
from compat.record_0_4_0 import PATIENCE_S, eventually
from fog_common.bus.base import BrokerConfig
from foglearn import connection
from foglearn.demo.plant import ALARM_TOPIC, Plant
from foglearn.fleet.broker import Broker
from foglearn.fleet.local_fleet import LocalFleet
from support.releases import PastRelease

COMMIT = "3eb31fd6b"
ARCHIVE = record_fields.STORES / f"{COMMIT}.tar.xz"
NODES = ("cloud-1", "agent-1", "agent-2")
ROUNDS = 40
_COMMON = {
    "model": {"name": "mlp", "hidden": [4, 4]},
    "data": {"name": "digits", "train_limit": 150, "test_limit": 40},
    "train": {"rounds": ROUNDS, "batch_size": 8, "lr": 0.05, "dtype": "float64"},
    "seed": 7,
}
_VIEWS = {"data": {**_COMMON["data"], "views": {"a": "horizontal_flip", "b": "vertical_flip"}}}
PAUSED_JOBS = {
    "fcddt": {**_COMMON, "method": {"name": "fcddt", "cut": 1, "round_steps": 4}},
    "fcddt-list": {
        **_COMMON,
        "method": {"name": "fcddt", "cut": 1, "round_steps": 4},
        "model": {"import": "compat.recorded_module:WithList"},
    },
    "fpl": {**_COMMON, **_VIEWS, "method": {"name": "fpl", "round_steps": 4}},
    "split": {**_COMMON, **_VIEWS, "method": {"name": "split", "round_steps": 4}},
}


def agent_options(node, plant_broker):
    options = {"allow_models": ["compat.recorded_module"], "drain_s": 1.0}
    if node != "agent-1":
        return options
    return options | {
        "sources": {"pump": {"mqtt": {"broker": "plant", "topic": "hall/{machine}", "time": "ts"}}},
        "brokers": {"plant": {"host": plant_broker.host, "port": plant_broker.port, "publish_under": ALARM_TOPIC}},
        "policy": {"record": {"sources": ["pump"]}, "alarms": {}, "capture": {"labellers": ["operator"]}},
    }


def pause_jobs(api):
    for name, spec in PAUSED_JOBS.items():
        api.submit(spec, name=f"{name}-whole").wait(timeout=PATIENCE_S)
        job = api.submit(spec, name=name)
        while job.status().round < 2:
            time.sleep(0.01)
        job.pause()
        eventually(lambda job=job: job.status().state == "paused")
        assert job.status().round < ROUNDS - 2, f"{name} was too quick; give it more rounds"


def serve_photos(api):
    """The model answers with the mean of each colour, so its answers show how a photo was scaled."""
    graph = helper.make_graph(
        [helper.make_node("ReduceMean", ["photo"], ["colours"], axes=[2, 3], keepdims=0)],
        "colours",
        [helper.make_tensor_value_info("photo", TensorProto.FLOAT, ["rows", 3, 8, 8])],
        [helper.make_tensor_value_info("colours", TensorProto.FLOAT, ["rows", 3])],
    )
    save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 13)], ir_version=8), "colours.onnx")
    api.models.push("colours.onnx", image={"scale": (0, 1), "fit": "stretch"}, classes=["red", "green", "blue"])
    api.serve("colours", nodes=["agent-2"], timeout=PATIENCE_S)


def teach(api, plant):
    api.watch("pump", learn=15, hold=1, events="plant", timeout=PATIENCE_S)
    eventually(lambda: api.watches()["pump"].state == "watching")

    def lasting_alarms():
        ongoing = (each for each in api.alarms.list() if each.ended_at is None and not each.provisional)
        return [each for each in ongoing if "pump-1" in each.machine and time.time() > each.started_at + 3]

    for mode, verdict, effect in (("fault", "fault", "test"), ("fast", "normal", "learned")):
        plant.set_mode("pump-1", mode)
        number = eventually(lasting_alarms)[0].number
        plant.set_mode("pump-1", "normal")
        eventually(lambda number=number: api.alarms.show(number).ended_at)
        assert api.alarms.close(number, verdict, wait=PATIENCE_S).effect == effect


def record():
    """Work in the current folder, so that the stored files name only relative paths."""
    os.environ["XDG_CACHE_HOME"] = str(Path("cache").resolve())
    folder = Path("fleet").resolve()
    with (
        Broker.start("mosquitto", log=Path("plant.log")) as broker,
        Plant(BrokerConfig(broker.host, broker.port), ["pump-1", "pump-2"], seed=7) as plant,
        LocalFleet(folder, 2, broker="mosquitto", sealed=True, start_agents=False) as fleet,
        fleet.client(PATIENCE_S) as client,
    ):
        api = connection.Fleet(client, contextlib.ExitStack())
        for node in NODES:
            fleet.start_agent(node, **agent_options(node, broker))
        fleet.wait_for_nodes(client, len(NODES))
        pause_jobs(api)
        serve_photos(api)
        teach(api, plant)
        said = {
            "alarms": api.alarms.list("all"),
            "rounds": {name: api.job(name).status().round for name in PAUSED_JOBS},
        }
        (folder / "said.json").write_text(json.dumps(msgspec.to_builtins(said)))
        fleet.kill("coordinator")
        for node in NODES:
            fleet.kill(node, signal.SIGTERM, PATIENCE_S)

    def kept(member):
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        is_log = Path(member.name).parts[1:2] == ("logs",) or member.name.endswith(".log")
        is_ended = member.name.endswith("-whole") and Path(member.name).parts[1] == "jobs"
        return None if is_log or is_ended or member.name.endswith((".spare", "lock", "-shm")) else member

    with tarfile.open(ARCHIVE, "x:xz") as archive:
        for name in ("said.json", "keys", "coordinator", *NODES):
            archive.add(folder / name, name, filter=kept)


if __name__ == "__main__":
    PastRelease("0.5.0.dev0", COMMIT).run(f"from compat.record_{COMMIT} import record; record()")
