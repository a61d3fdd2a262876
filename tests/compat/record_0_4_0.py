"""Record all that release 0.4.0 newly stores, with the code of a commit. It needs mosquitto and a few minutes.

    PYTHONPATH=tests python -m compat.record_0_4_0 COMMIT

It replaces stores/0.4.0.tar.xz, stores/fields-0.4.0.txt.xz and checkpoints/v3-0.4.0/. They stand for users' disks, so
once the changelog names the release's commit, it refuses any other.

A real fleet watches two pumps and a camera, and its state folders are kept. What such a fleet does not reach is written
by direct calls.
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import threading
import time
from itertools import count
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace
from PIL import Image

import foglearn
from compat import record_checkpoints, record_fields
from compat.record_fleets import write_photos
from compat.record_stores import EVENTS, READINGS, ROOM_BYTES
from fog_agent.daemon.recording.store import Recording, RecordingStore
from fog_agent.daemon.recording.writers import TableWriter
from fog_agent.sources.base import Reading
from fog_agent.worker.events.disk_queue import DiskQueue
from fog_common.bus.base import BrokerConfig
from fog_common.files.folder import FolderFileStore
from fog_common.files.store import load_file
from fog_common.wire.api.requests import ChangeRecording, ReadNode, RemoveNode
from fog_coordinator.registry.version_records import load_records
from fog_coordinator.shell.journal import Journal
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.messages import InferTensor, pack_bytes, pack_texts
from fog_learning.training.backends.onnx_front import OnnxFrontBackend
from fog_learning.validation.job_reader import job_from
from foglearn import connection
from foglearn.answers.local_model import LocalModel
from foglearn.demo.plant import ALARM_TOPIC, Plant, Pump
from foglearn.fleet.broker import Broker
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.pretrained import with_pretrained_base
from support.releases import ROOT, PastRelease, release

VERSION = "0.4.0"
ARCHIVE = record_fields.STORES / f"{VERSION}.tar.xz"
CHECKPOINTS = record_checkpoints.CHECKPOINTS.resolve() / f"v3-{VERSION}"
CUT_JOBS = ("fcddt-adam", "fcddt-module", "fcddt-module-frozen", "fcddt-module-u-shaped", "fpl-module", "split-module")
DAY, EVENING, STAIN = (200, 60, 60), (60, 40, 140), (60, 200, 60)
UNSAVED_EVENTS = 4
PATIENCE_S = 300.0


def write_plate(file, light, is_stained=False, seed=0):
    """Its noise is coarse, so that the stored photos stay small."""
    noise = np.random.default_rng(seed).integers(-15, 15, (8, 8, 3)).repeat(4, 0).repeat(4, 1)
    pixels = (light + noise).astype(np.uint8)
    pixels[: 8 * is_stained, 24:] = STAIN
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(file)


class Camera(threading.Thread):
    def __init__(self, folder):
        super().__init__()
        self.folder, self.light, self.is_stained, self._closed = folder, DAY, False, threading.Event()
        folder.mkdir()

    def run(self):
        for number in count():
            write_plate(self.folder / f"{number}.png", self.light, self.is_stained, number)
            if self._closed.wait(0.2):
                return

    def close(self):
        self._closed.set()
        self.join()


def eventually(find):
    deadline = time.monotonic() + PATIENCE_S
    while not (found := find()):
        assert time.monotonic() < deadline
        time.sleep(0.3)
    return found


def node_config(broker):
    return {
        "sources": {
            "pump": {"mqtt": {"broker": "plant", "topic": "hall/{machine}", "time": "ts"}},
            "gate": {"folder": str(Path("gate").resolve())},
        },
        "brokers": {"plant": {"host": broker.host, "port": broker.port, "publish_under": ALARM_TOPIC}},
        "policy": {"record": {"sources": ["pump", "gate"]}, "alarms": {}, "capture": {"labellers": ["operator"]}},
    }


def watch(fleet, client, plant, camera, config):
    """Lose a node, give verdicts and settings, and return what the fleet says in the end."""
    api = connection.Fleet(client, contextlib.ExitStack())
    fleet.start_agent("agent-1", drain_s=1.0, **config)
    fleet.start_agent(
        "agent-2", sources={"spare": config["sources"]["gate"]}, policy={"record": {"sources": ["spare"]}}
    )
    fleet.wait_for_nodes(client, 2)
    eventually(lambda: not client.ask(ChangeRecording("t1", "start", "summer", "spare", duration_s=3)).pending)
    eventually(lambda: "summer" in client.ask(ReadNode("agent-2")).datasets)
    fleet.kill("agent-2")
    eventually(lambda: client.ask(ReadNode("agent-2")).state == "offline")
    client.ask(RemoveNode("agent-2"))
    api.watch("pump", learn=15, hold=1, events="plant", timeout=PATIENCE_S)
    api.models.tag("pump:1", "first")  # or a watch may remove it after some refits
    api.watch("gate", learn=8, hold=1, changes={"model.source": "vit"}, timeout=PATIENCE_S)
    api.models.tag("gate:1", "first")
    eventually(lambda: {each.state for each in api.watches().values()} == {"watching"})

    def lasting_alarm(machine):
        def find():
            ongoing = (each for each in api.alarms.list() if each.ended_at is None and not each.provisional)
            return [each for each in ongoing if machine in each.machine and time.time() > each.started_at + 3]

        return eventually(find)[0].number

    def judge(machine, end, verdict, effect, **keys):
        number = lasting_alarm(machine)
        end()
        eventually(lambda: api.alarms.show(number).ended_at)
        closed = api.alarms.close(number, verdict, wait=PATIENCE_S, **keys)
        assert closed.effect == effect, closed

    plant.set_mode("pump-1", "fault")
    judge("pump-1", lambda: plant.set_mode("pump-1", "normal"), "fault", "test", fault="clog", note="geprüft")
    plant.set_mode("pump-1", "fast")
    judge("pump-1", lambda: plant.set_mode("pump-1", "normal"), "normal", "learned")
    camera.is_stained = True
    judge("gate", lambda: setattr(camera, "is_stained", False), "fault", "test", fault="stain")
    camera.light = EVENING
    judge("gate", lambda: setattr(camera, "light", DAY), "normal", "learned")

    api.alarms.set("pump-1", threshold=1.5, hold=2)
    api.alarms.silence("pump-2", seconds=3600, note="repair")
    api.alarms.relearn("pump-2", seconds=86_400)
    plant.set_mode("pump-1", "fault")
    api.alarms.acknowledge(lasting_alarm("pump-1"))
    api.models.push("stored/results/plates.safetensors")
    alarms = api.alarms.list("all")
    evidence = {each.number: api.alarms.evidence(each.number) for each in alarms if each.verdict}
    return msgspec.to_builtins({"alarms": alarms, "evidence": evidence, "config": config})


def write_fleet(folder):
    camera = Camera(Path("gate"))
    camera.start()
    with (
        contextlib.closing(camera),
        socket.socket() as deaf,  # it never listens, so that the messages about alarms stay in the journal
        Broker.start("mosquitto", log=Path("plant.log")) as broker,
        Plant(BrokerConfig(broker.host, broker.port), ["pump-1", "pump-2"], seed=7) as plant,
    ):
        deaf.bind(("127.0.0.1", 0))
        options = {"coordinator_options": {"notify": [f"json://127.0.0.1:{deaf.getsockname()[1]}"]}}
        with (
            LocalFleet(folder.resolve(), 2, broker="mosquitto", sealed=True, start_agents=False, **options) as fleet,
            fleet.client(PATIENCE_S) as client,
        ):
            said = watch(fleet, client, plant, camera, node_config(broker))
            fleet.kill("coordinator")
            fleet.kill("agent-1", signal.SIGTERM, PATIENCE_S)  # only then does it save all history and windows
    Path("stored/said.json").write_text(json.dumps(said))


def write_recordings(folder):
    """Two machines get a recording that has ended, and a second one that is under way."""
    store = RecordingStore(folder)
    for number in (1, 2):
        recording = Recording(name="hall", number=number, source="hall", kind="sensor", user="operator", duration_s=600)
        work = store.work_folder(recording)
        work.mkdir(parents=True)
        writer = TableWriter(work, recording)
        for second in range(READINGS):
            values, machine = {"heat": 20 + second % 7, "parts": second % 100}, ("saw", "drill")[second % 2]
            writer.add(Reading(1.7e9 + 1000 * number + second, values, machine, {"values.0.v": "heat"}), ROOM_BYTES, 1)
        recording = replace(writer.sync(recording), outage_s=5.0, outage_reason="no broker", dropped=2)
        writer.close()
        store.save(recording)
        if number == 1:
            store.publish(replace(recording, ended=True))


def write_events_on_a_full_disk(folder):
    queue, limits = DiskQueue(folder), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        queue.append(EVENTS[:UNSAVED_EVENTS])
        queue.close()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def write_classifier(folder):
    for name, light in (("day", DAY), ("evening", EVENING)):
        for number in range(20):
            write_plate(Path("plates", name, f"{number}.png"), light, seed=number)
    foglearn.train("./plates", changes={"model.source": "vit"}).result().save(folder)


def front_output(spec):
    """Return what a node without torch sends across the cut for the data set `photos`."""
    backend = OnnxFrontBackend(job_from(spec), {"front-0": 0}, 1)
    assert backend.preflight() == []
    return dict(backend.run("front_forward", "front-0", {}, {"slot": 0, "step": 1, "index": 0, "count": 1})[0]["rows"])


def write_frozen_front(folder):
    write_photos(Path())
    spec = {
        "name": "front",
        "method": {"name": "fcddt", "cut": 1, "backward": "frozen_front"},
        "model": {"name": "pretrained", "source": "vit", "train": "lora"},
        "data": {"name": "photos"},
        "train": {"rounds": 1, "batch_size": 2},
    }
    spec = with_pretrained_base(spec, object())  # with any client it exports the front, but uploads nothing
    (folder / "front.json").write_bytes(msgspec.json.encode(spec))
    np.savez(folder / "front.npz", **front_output(spec))


def registry_of(folder):
    """Return the versions by `NAME:N`, and the files, of a coordinator's folder."""
    with contextlib.closing(Journal.in_folder(folder)) as journal:
        tables = {name: dict(rows) for name, rows in journal.load().items()}
        versions = [record.version for _, _, record, _ in load_records(tables)]
    return {each.ref: each for each in versions if each and each.exports}, FolderFileStore.in_state_dir(folder)


def served_model(version, files):
    """Return the export that the registry holds."""
    export = version.exports["float32"]
    return LocalModel.of_export(
        version.name, ExportFiles(export, {export.whole.digest: load_file(files, export.whole)})
    )


def answers_to(model, folder):
    """Return the answers to the photos in a folder, or to pump-1's windows there."""
    signature, inputs = model.signature, []
    if signature.windows:
        readings = json.loads((folder / "readings.json").read_text())
        windows = np.array([[[each[name] for each in rows] for name in signature.features] for rows in readings], float)
        inputs.append(array_tensor(signature.inputs[0], windows[..., : signature.windows.length]))
    else:
        photos = [file.read_bytes() for file in sorted(folder.glob("*.png"))]
        inputs.append(InferTensor("input", "BYTES", (len(photos),), pack_bytes(photos)))
    if signature.baselines:
        rows, machine = inputs[0].shape[0], signature.baselines.machine(1).name
        inputs.append(InferTensor("machine", "BYTES", (rows,), pack_texts([machine] * rows)))
    return flat_answers(signature, model.infer(inputs)[1].outputs)


def write_answers(coordinator, folder):
    """Keep what each version answers to a normal example, to one that it was taught, and to a fault."""
    pump, readings = Pump("pump-1", 7), []
    for number, (pump.mode, light) in enumerate((("normal", DAY), ("fast", EVENING), ("fault", STAIN))):
        write_plate(folder / f"{number}.png", light, seed=10**6)
        readings.append([pump.reading(step) for step in range(256)])
    (folder / "readings.json").write_text(json.dumps(readings))
    versions, files = registry_of(coordinator)
    answers = {ref: answers_to(served_model(version, files), folder) for ref, version in versions.items()}
    (folder / "answers.json").write_text(json.dumps(answers))


def pack(stored, fleet):
    def kept(member):
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        is_log = Path(member.name).parts[1:2] == ("logs",) or member.name.endswith(".log")
        return (
            None
            if is_log or member.name.endswith((".spare", "lock", "-shm", "features.sqlite", "/exports"))
            else member
        )

    with tarfile.open(ARCHIVE, "w:xz") as archive:
        for path in (fleet / "coordinator", fleet / "agent-1", *stored.iterdir()):
            archive.add(path, path.name, filter=kept)


def record():
    """Work in the current folder, so that the stored files name only relative paths."""
    from support.pretrained import checkpoint

    stored = Path("stored")
    stored.mkdir()
    os.environ |= {"XDG_CACHE_HOME": str(stored.resolve() / "cache"), "FOGLEARN_DATA": str(Path.cwd())}
    checkpoint(Path("vit"), "vit")
    write_recordings(stored)
    write_events_on_a_full_disk(stored / "events")
    write_classifier(stored / "results")
    write_frozen_front(stored)
    write_fleet(Path("fleet"))
    write_answers(shutil.copytree("fleet/coordinator", Path("copy")), stored / "examples")
    pack(stored, Path("fleet"))


def record_fields_and_checkpoints():
    (record_fields.STORES / f"fields-{VERSION}.txt.xz").unlink(missing_ok=True)
    record_fields.record(VERSION)
    shutil.rmtree(CHECKPOINTS, ignore_errors=True)
    record_checkpoints.main([*CUT_JOBS], CHECKPOINTS)


def main(commit):
    commit = subprocess.check_output(["git", "-C", ROOT, "rev-parse", commit], text=True).strip()
    with contextlib.suppress(ValueError):  # the changelog does not have the release yet
        if not commit.startswith(released := release(VERSION).commit):
            sys.exit(f"{VERSION} was released from {released}, so no other commit may record it")
    program = "from compat import record_0_4_0 as each; each.record(); each.record_fields_and_checkpoints()"
    PastRelease(VERSION, commit).run(program)


if __name__ == "__main__":
    main(*sys.argv[1:])
