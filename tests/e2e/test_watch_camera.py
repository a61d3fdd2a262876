"""A sealed fleet watches a camera whose light changes. The base is tiny, and the plates are made up."""

from __future__ import annotations

import contextlib
import re
import threading
import time
from itertools import count

import numpy as np
import onnx
import pytest
from PIL import Image

from e2e.conftest import ServeOnlyFleet
from fog_common.wire.api.requests import ReadRollout, SetNode, StartRollout
from foglearn import connection
from foglearn.exporting import roll_out
from foglearn.registry import Registry
from support.pretrained import checkpoint
from support.serve_only import serve_only_python

DAY, EVENING, STAIN = (200, 60, 60), (60, 40, 140), (60, 200, 60)


class Camera(threading.Thread):
    def __init__(self, folder):
        super().__init__()
        self.folder, self.light, self.is_stained, self.stopped = folder, DAY, False, threading.Event()
        folder.mkdir()

    def run(self):
        rng = np.random.default_rng(0)
        for number in count():
            pixels = (self.light + rng.integers(-15, 15, (32, 32, 3))).astype(np.uint8)
            pixels[: 8 * self.is_stained, 24:] = STAIN
            Image.fromarray(pixels).save(self.folder / f"{number}.png")
            if self.stopped.wait(0.2):
                return

    def close(self):
        self.stopped.set()
        self.join()


def large_stain_classifier():
    """Its 76 MB of weights only pass on the difference between green and red in the corner of the stain."""
    width, layers = 1536, 8
    corner = np.zeros((3, 32, 32, width), np.float32)
    corner[0, :8, 24:, 0], corner[1, :8, 24:, 0] = -1, 1
    head = np.zeros((width, 2), np.float32)
    head[0] = -1, 1
    factors = (np.eye(width, dtype=np.float32) * (1 + layer / 10) for layer in range(layers - 2))
    weights = [corner.reshape(-1, width), *factors, head]
    steps = "\n".join(f"m{at} = MatMul(h{at}, w{at})\nh{at + 1} = Tanh(m{at})" for at in range(len(weights)))
    model = onnx.parser.parse_model(
        f"""<ir_version: 9, opset_import: ["": 18]>
        stains (float[N, 3, 32, 32] x) => (float[N, 2] h{len(weights)}) {{ h0 = Flatten(x) {steps} }}"""
    )
    model.graph.initializer.extend(onnx.numpy_helper.from_array(each, f"w{at}") for at, each in enumerate(weights))
    return model


def eventually(find):
    deadline = time.monotonic() + 180
    while not (found := find()):
        assert time.monotonic() < deadline
        time.sleep(0.3)
    return found


@pytest.mark.slow
def test_one_signed_verdict_teaches_a_new_light_through_a_kill_and_a_stain_still_alarms(tmp_path):
    camera = Camera(tmp_path / "gate")
    checkpoint(tmp_path / "vit", "vit")
    policy = {"record": {"sources": ["gate"]}, "alarms": {}, "capture": {"labellers": ["operator"]}}
    fleet = ServeOnlyFleet(tmp_path / "fleet", 1, broker="mosquitto", sealed=True, start_agents=False)
    fleet.python = serve_only_python(tmp_path / "venv", "video")
    camera.start()
    with contextlib.closing(camera), fleet, fleet.client(120.0) as client:
        fleet.start_agent("agent-1", sources={"gate": {"folder": str(camera.folder)}}, policy=policy)
        fleet.wait_for_nodes(client, 1)
        api = connection.Fleet(client, contextlib.ExitStack())
        api.watch("gate", learn=8, hold=1, changes={"model.source": str(tmp_path / "vit")}, timeout=300)
        eventually(lambda: api.watches()["gate"].state == "watching")

        def lasting_alarms(seconds=0.0):
            ongoing = (each for each in api.alarms.list() if each.ended_at is None and not each.provisional)
            return [each for each in ongoing if each.kind == "anomaly" and time.time() > each.started_at + seconds]

        def has_taken(photos):
            total = len([*camera.folder.iterdir()]) + photos
            return eventually(lambda: len([*camera.folder.iterdir()]) > total)

        camera.light = EVENING
        (alarm,) = eventually(lambda: lasting_alarms(3))
        assert api.alarms.close(alarm.number, "normal").effect == "pending"
        fleet.kill("coordinator")
        fleet.start_coordinator()
        eventually(lambda: api.alarms.show(alarm.number).effect != "pending")
        assert api.alarms.show(alarm.number).effect == "learned", api.alarms.show(alarm.number).effect_text
        for camera.light in (DAY, EVENING):
            has_taken(15)
        assert (
            api.alarms.show(alarm.number).ended_at
            and max(each.number for each in api.alarms.list(state="all")) == alarm.number
        )

        camera.is_stained = True
        (stain,) = eventually(lambda: lasting_alarms(2))
        assert api.alarms.close(stain.number, "fault", wait=120).effect == "test"
        assert api.stop_watch("gate").state == "stopped"

        # A neighbour runs the model. Alarms, their photos and the gate on faults stay with the camera's node.
        camera.is_stained = False
        fleet.start_agent("cloud-1")
        job = api.serve("gate", sources="gate", hold=1, changes={"method.cut": "input"}, timeout=300)

        def runs_on(node):
            cuts = [each.cut for each in job.status().serving.nodes if each.cut]
            return [cut.taken for cut in cuts] == [f"the whole model on {node}"]

        eventually(lambda: runs_on("cloud-1"))
        has_taken(15)
        camera.is_stained = True
        (again,) = eventually(lambda: [each for each in lasting_alarms(2) if each.number > stain.number])
        assert eventually(lambda: api.alarms.evidence(again.number).photos)[0].box == (0.75, 0, 1, 0.25)
        roll_out(client, StartRollout(job.name, "gate:1", {}), timeout_s=300)
        eventually(lambda: client.ask(ReadRollout(job.name)).phase == "done" and runs_on("cloud-1"))
        assert "loses no confirmed fault (1 tested)" in client.ask(ReadRollout(job.name)).line
        fleet.kill("cloud-1")
        eventually(lambda: runs_on("agent-1"))
        job.stop()

        # A pushed model fits no node, so it is spread over equal boards, and a lost stage moves to another.
        camera.is_stained = False
        fleet.kill("agent-1")
        fleet.start_agent("agent-1", sources={"gate": {"folder": str(camera.folder)}}, policy=policy, memory_mb=180)
        for board in ("agent-2", "agent-3", "agent-4"):
            client.ask(SetNode(board, tier="edge", site="home", rights=("aggregate", "see_samples")))
            fleet.start_agent(board, memory_mb=180)
        fleet.wait_for_nodes(client, 4)
        onnx.save(large_stain_classifier(), file := tmp_path / "stains.onnx")
        Registry(client).push(file, image={"scale": (0, 1), "fit": "stretch"}, classes=("clean", "stained"))
        job = api.serve("stains", sources="gate", hold=1, alarm="stained", changes={"method.cut": "auto"}, timeout=300)

        def helpers():
            """There are none while the entry loads its blocks for another chain."""
            chains = (each.cut.taken for each in job.status().serving.nodes if each.cut)
            return re.findall(r"on (agent-[234])", " ".join(chains))

        def open_alarms():
            return [each for each in api.alarms.list() if each.model == "stains" and each.ended_at is None]

        has_taken(10)
        assert not open_alarms()
        camera.is_stained = True
        (alarm,) = eventually(open_alarms)
        assert eventually(lambda: api.alarms.evidence(alarm.number).photos)
        lost = eventually(helpers)[0]
        fleet.kill(lost)
        eventually(lambda: (found := helpers()) and lost not in found)
        camera.is_stained = False
        eventually(lambda: not open_alarms())
        camera.is_stained = True
        assert [(each.number, each.count) for each in eventually(open_alarms)] == [(alarm.number, 2)]
