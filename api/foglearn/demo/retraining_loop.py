"""A served classifier whose images shift, with the clients that ask it and label its rows: for `fogctl loop demo`, benchmarks and tests."""

from __future__ import annotations

import contextlib
import http.client
import math
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import numpy as np
from msgspec import Struct

from fog_agent.worker.monitor.feedback import MOST_LABELS
from fog_common.config import Document
from fog_common.errors import JobFailed
from fog_common.files.store import MemoryFiles, load_file
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import ReadJob, ReadLoops, ReadModel
from fog_common.wire.api.retraining import UNDER_WAY, Cycle, LoopList
from fog_common.wire.api.serving import ServerShown
from fog_common.wire.api.states import ENDED
from fog_learning.core.arrays import Array
from fog_learning.data import Dataset, NoData
from fog_learning.data.loading import load_dataset
from foglearn.client import Client
from foglearn.files import fetch_into
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import checked_end, poll
from foglearn.jobfile import checked_spec
from foglearn.loops import read_loop, submit_loop
from foglearn.submission import serving_job, start_serving, submit

LABELS: Final = 2000
WINDOW: Final = 500
REQUEST_ROWS: Final = 250


def post_json(url: str, body: Any) -> Any:
    """POST past any proxy, and return the JSON of the reply. OSError unless its status is 200."""
    parts = urlsplit(url)
    with contextlib.closing(http.client.HTTPConnection(parts.netloc, timeout=60)) as connection:
        try:
            connection.request("POST", parts.path, msgspec.json.encode(body))
            response = connection.getresponse()
            content = response.read()
        except http.client.HTTPException as error:
            raise OSError(f"{url}: {error!r}") from None
    if response.status != 200:
        raise OSError(f"{url}: {response.status} {content.decode()}")
    return msgspec.json.decode(content)


def shifted(images: Array, right: int, down: int = 0) -> Array:
    return np.roll(images, (down, right), (-2, -1))


def demo_data() -> Dataset:
    try:
        return load_dataset("mnist", {}, os.environ)
    except NoData:
        return load_dataset("digits", {}, {})


def capturing(*models: str) -> dict[str, Any]:
    """Options of agents that keep every row."""
    return {"policy": {"capture": {"models": models, "rows_per_minute": 100_000}}}


class ShiftScenario:
    """Requests are images of the training part. Accuracies are those on the test part, which gets no label."""

    def __init__(self, client: Client, data: Dataset, seed: int = 0, model: str = "") -> None:
        self.client, self.data, self.model = client, data, model or data.name
        self.pixels = 2 if data.name == "mnist" else 1
        self.random = np.random.default_rng(seed)
        self.job = ""
        self.training: dict[str, Any] = {
            "method": {"name": "fedavg", "local_steps": 40},
            "model": {"name": "mlp", "hidden": [128]},
            "data": {"name": data.name},
            "train": {"rounds": 20, "lr": 0.1},
            "seed": seed,
        }

    def train_and_serve(self) -> None:
        job = submit(self.client, checked_spec(self.training, self.model)).job
        checked_end(poll(self.client, ReadJob(job), lambda status: status.state in ENDED))
        self.job = start_serving(self.client, checked_spec(serving_job(self.model), changes={"method.drift.every_s": 0})).job
        self.servers()

    def start_loop(self, labels: int = LABELS, **trigger: float) -> None:
        file = {"model": self.model, "job": self.training, "trigger": {"labels": labels, "rest_s": 0, **trigger}, "gate": {"promote": "auto"}}
        submit_loop(self.client, read_loop(Document(file, "")))

    def servers(self, windows: int = 0) -> tuple[ServerShown, ...]:
        """Wait until all nodes answer and capture, and have counted so many windows."""

        def ready(status: JobStatus) -> bool:
            nodes = status.serving.nodes if status.serving else ()
            if why := next((each.note or (each.capture and each.capture.problem) for each in nodes if _is_hindered(each)), ""):
                raise JobFailed(why)
            return bool(nodes) and all(each.capture and each.drift and each.drift.windows >= windows for each in nodes)

        serving = poll(self.client, ReadJob(self.job), ready).serving
        assert serving is not None
        return serving.nodes

    def ask(self, url: str, images: Array, id: str = "") -> tuple[int, Array]:
        """Return the version that has answered, and its scores."""
        tensor = {"name": "input", "datatype": "FP32", "shape": images.shape, "data": images.ravel().tolist()}
        reply = post_json(f"{url}/v2/models/{self.model}/infer", {"id": id, "inputs": [tensor]})
        return int(reply["model_version"]), np.reshape(reply["outputs"][0]["data"], (len(images), -1))

    def stream(self, url: str, count: int, right: int, down: int = 0) -> list[dict[str, Any]]:
        """Send images, and return the feedback that would label them."""
        feedback = []
        for first in range(0, count, REQUEST_ROWS):
            rows, id = self.random.integers(len(self.data.train_y), size=min(REQUEST_ROWS, count - first)), self.random.bytes(8).hex()
            self.ask(url, shifted(self.data.train_x[rows], right, down), id)
            feedback += [{"id": id, "row": at, "label": label} for at, label in enumerate(self.data.train_y[rows].tolist())]
        return feedback

    def label(self, url: str, feedback: list[dict[str, Any]]) -> int:
        """Return how many labels the node has taken."""
        replies = (
            post_json(f"{url}/v2/models/{self.model}/feedback", feedback[at : at + MOST_LABELS]) for at in range(0, len(feedback), MOST_LABELS)
        )
        return sum(each["status"] == 200 for reply in replies for each in reply["results"])

    def accuracy(self, version: int, right: int, down: int = 0) -> float:
        """Of a version's ONNX file, here. As requests, the test images would count for drift."""
        return float((self.scores(version, shifted(self.data.test_x, right, down)).argmax(1) == self.data.test_y).mean())

    def scores(self, version: int, images: Array) -> Array:
        from fog_learning.serving.inference.onnx_sessions import runtime_session

        file = self.client.ask(ReadModel(f"{self.model}:{version}")).version.exports["float32"].whole
        fetch_into(self.client, file.digest, store := MemoryFiles())
        return np.asarray(runtime_session(load_file(store, file)).run(None, {"input": images.astype(np.float32)})[0])

    def cycle(self, number: int, on_phase: Callable[[Cycle], None] = lambda cycle: None) -> Cycle:
        """Wait for the end of a cycle."""
        seen = set()

        def ended(reply: LoopList) -> bool:
            for cycle in reply.loops[0].cycles[number - 1 : number]:
                if cycle.phase not in seen:
                    seen.add(cycle.phase)
                    on_phase(cycle)
            return bool(seen.difference(UNDER_WAY))

        return poll(self.client, ReadLoops(self.model), ended).loops[0].cycles[number - 1]


def _is_hindered(server: ServerShown) -> bool:
    return server.state == "answering" and (not server.url or bool(server.capture and server.capture.problem))


class Accuracies(Struct, frozen=True):
    shifted: float
    old: float


class DemoResult(Struct, frozen=True):
    data: str
    nodes: int
    windows_to_alarm: int
    labels: int
    before: Accuracies
    after: Accuracies


def run_loop_demo(folder: Path, agents: int, seed: int, note: Callable[[str], None]) -> DemoResult:
    """JobFailed if a process ends or no version is promoted."""
    data = demo_data()
    if data.name != "mnist":
        note("MNIST is not in $FOGLEARN_DATA/mnist, so this uses the built-in digits of 8x8 pixels")
    with LocalFleet(folder, agents, agent_options=capturing(data.name)) as fleet, fleet.patient_client(note) as client:
        fleet.wait_for_nodes(client, agents + 1, math.inf, note)
        scenario = ShiftScenario(client, data, seed)
        note(f"training {data.name}:1, and serving it on {agents} nodes")
        scenario.train_and_serve()
        scenario.start_loop(accuracy_below=0.9)
        servers, steady, windows = scenario.servers(), 5, 0
        for window in range(1, steady + 1):
            for server in servers:
                scenario.stream(server.url, WINDOW, 0)
            servers = scenario.servers(window)
        note(f"{steady} windows of {WINDOW} images on each node: {_drift(servers)}")
        while windows < 10 and not all(each.drift and each.drift.state == "drifting" for each in servers):
            for server in servers:
                scenario.stream(server.url, WINDOW, scenario.pixels)
            servers = scenario.servers(steady + (windows := windows + 1))
            note(f"window {windows} after a shift of {scenario.pixels} px: {_drift(servers)}")
        labels = sum(scenario.label(each.url, scenario.stream(each.url, math.ceil(LABELS / agents), scenario.pixels)) for each in servers)
        note(f"{labels} labels have arrived on the nodes")
        cycle = scenario.cycle(1, lambda now: note(f"{now.phase}: {now.outcome or (f'{data.name}:{now.version}' if now.version else now.reason)}"))
        if cycle.phase != "promoted":
            raise JobFailed(cycle.outcome)
        before, after = (Accuracies(scenario.accuracy(each, scenario.pixels), scenario.accuracy(each, 0)) for each in (1, cycle.version))
    return DemoResult(data.name, agents, windows, labels, before, after)


def _drift(servers: Sequence[ServerShown]) -> str:
    states = [each.drift for each in servers if each.drift]
    return f"distance up to {max(each.distance for each in states):.2f}, drift on {sum(each.state == 'drifting' for each in states)} nodes"
