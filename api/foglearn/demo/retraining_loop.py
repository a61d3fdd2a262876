"""A data drift scenario for `fogctl loop demo`, benchmarks and tests.

A digit classifier is trained and served. Its input images are then shifted by a few pixels. The serving nodes capture
(store) the rows of the requests, and clients send labels for them. The loop then runs a cycle: it trains a new version
and, if that is good enough, promotes it to be served.

A window is a batch of requested rows over which a node measures drift.
"""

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

from fog_agent.worker.monitor.feedback import MAX_LABELS
from fog_common.config import Document
from fog_common.errors import JobFailed
from fog_common.files.store import MemoryFileStore, load_file
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import ReadJob, ReadLoops, ReadModel, ReadRollout
from fog_common.wire.api.retraining import ACTIVE_CYCLE_PHASES, Cycle, LoopList
from fog_common.wire.api.serving import ServingNodeInfo
from fog_common.wire.api.states import ENDED_STATES
from fog_learning.core.arrays import Array
from fog_learning.data import Dataset, NoData
from fog_learning.data.loading import load_dataset
from foglearn.client import Client
from foglearn.files import fetch_into
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import poll, require_finished
from foglearn.jobfile import checked_spec
from foglearn.long_work import Log
from foglearn.loops import read_loop, submit_loop
from foglearn.submission import serving_job, start_serving, submit

LABELS_PER_CYCLE: Final = 2000
WINDOW_ROWS: Final = 500
REQUEST_ROWS: Final = 250


def post_json(url: str, body: Any) -> Any:
    """POST a JSON body, bypassing any HTTP proxy, and return the decoded reply. Raise OSError unless it is a 200."""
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


def shift_images(images: Array, right: int, down: int = 0) -> Array:
    return np.roll(images, (down, right), (-2, -1))


def demo_data() -> Dataset:
    try:
        return load_dataset("mnist", {}, os.environ)
    except NoData:
        return load_dataset("digits", {}, {})


def capture_options(*models: str) -> dict[str, Any]:
    """Return the agent options that make a node capture every row sent to these models."""
    return {"policy": {"capture": {"models": models, "rows_per_minute": 100_000}}}


class ShiftScenario:
    """The steps of the scenario: train, serve, send shifted images and labels, and wait for the retraining.

    Requests use images from the training split. Accuracy is measured on the test split, whose labels are never sent.
    """

    def __init__(self, client: Client, data: Dataset, seed: int = 0) -> None:
        self.client = client
        self.data = data
        self.model = data.name
        self.shift_pixels = 2 if data.name == "mnist" else 1
        self.rng = np.random.default_rng(seed)
        self.job = ""
        self.training_job: dict[str, Any] = {
            "method": {"name": "fedavg", "local_steps": 40},
            "model": {"name": "mlp", "hidden": [128]},
            "data": {"name": data.name},
            "train": {"rounds": 20, "lr": 0.1},
            "seed": seed,
        }

    def train_and_serve(self) -> None:
        """Train version 1 and serve it. With `every_s` 0, the drift statistics count every row instead of a sample."""
        job = submit(self.client, checked_spec(self.training_job, self.model)).job
        require_finished(poll(self.client, ReadJob(job), lambda status: status.state in ENDED_STATES))
        serving_spec = checked_spec(serving_job(self.model), changes={"method.drift.every_s": 0})
        self.job = start_serving(self.client, serving_spec).job
        self.wait_for_servers()

    def start_loop(self, labels: int = LABELS_PER_CYCLE, **trigger: float) -> None:
        """Start a loop that retrains after `labels` new labels, without a pause between cycles or manual approval.

        `trigger` adds conditions, such as `accuracy_below` for the accuracy of the served version.
        """
        loop_settings = {
            "model": self.model,
            "job": self.training_job,
            "trigger": {"labels": labels, "rest_s": 0, **trigger},
            "gate": {"promote": "auto"},
        }
        submit_loop(self.client, read_loop(Document(loop_settings, "")))

    def wait_for_servers(self, windows: int = 0) -> tuple[ServingNodeInfo, ...]:
        """Wait until every serving node answers, captures rows and has measured at least `windows` drift windows."""

        def is_ready(status: JobStatus) -> bool:
            nodes = status.serving.nodes if status.serving else ()
            problems = (node.note or (node.capture and node.capture.problem) for node in nodes if _is_unusable(node))
            if reason := next(problems, ""):
                raise JobFailed(reason)
            return bool(nodes) and all(node.capture and node.drift and node.drift.windows >= windows for node in nodes)

        serving = poll(self.client, ReadJob(self.job), is_ready).serving
        assert serving is not None
        return serving.nodes

    def infer(self, url: str, images: Array, id: str = "") -> tuple[int, Array]:
        """Return the version that has answered, and its scores."""
        tensor = {"name": "input", "datatype": "FP32", "shape": images.shape, "data": images.ravel().tolist()}
        reply = post_json(f"{url}/v2/models/{self.model}/infer", {"id": id, "inputs": [tensor]})
        return int(reply["model_version"]), np.reshape(reply["outputs"][0]["data"], (len(images), -1))

    def send_images(self, url: str, count: int, right: int, down: int = 0) -> list[dict[str, Any]]:
        """Send images, and return the feedback that would label them."""
        feedback = []
        for start in range(0, count, REQUEST_ROWS):
            rows = self.rng.integers(len(self.data.train_y), size=min(REQUEST_ROWS, count - start))
            id = self.rng.bytes(8).hex()
            self.infer(url, shift_images(self.data.train_x[rows], right, down), id)
            feedback += [
                {"id": id, "row": index, "label": label} for index, label in enumerate(self.data.train_y[rows].tolist())
            ]
        return feedback

    def send_labels(self, url: str, feedback: list[dict[str, Any]]) -> int:
        """Send the labels to a node, and return how many it accepted."""
        replies = (
            post_json(f"{url}/v2/models/{self.model}/feedback", feedback[index : index + MAX_LABELS])
            for index in range(0, len(feedback), MAX_LABELS)
        )
        return sum(result["status"] == 200 for reply in replies for result in reply["results"])

    def accuracy(self, version: int, right: int, down: int = 0) -> float:
        """Return a version's accuracy on the shifted test images.

        Its ONNX file runs in this process, because sending the images as requests would affect the drift statistics.
        """
        scores = self.scores(version, shift_images(self.data.test_x, right, down))
        return float((scores.argmax(1) == self.data.test_y).mean())

    def scores(self, version: int, images: Array) -> Array:
        from fog_learning.serving.inference.onnx_sessions import runtime_session

        # `whole` is the ONNX file of the full model, as opposed to those of its parts.
        file = self.client.ask(ReadModel(f"{self.model}:{version}")).version.exports["float32"].whole
        store = MemoryFileStore()
        fetch_into(self.client, file.digest, store)
        return np.asarray(runtime_session(load_file(store, file)).run(None, {"input": images.astype(np.float32)})[0])

    def wait_for_cycle(self, cycle_number: int, on_phase: Callable[[Cycle], None] = lambda cycle: None) -> Cycle:
        """Wait for the end of a cycle, counted from 1, and return it. `on_phase` is called once for each phase seen.

        Raise JobFailed if the gate waits for more labels or for a person, since neither will come.
        """
        seen_phases = set()

        def has_ended(reply: LoopList) -> bool:
            for cycle in reply.loops[0].cycles[cycle_number - 1 : cycle_number]:  # empty until the cycle has begun
                if cycle.phase not in seen_phases:
                    seen_phases.add(cycle.phase)
                    on_phase(cycle)
                if cycle.phase == "gating" and (rollout := self.client.ask(ReadRollout(self.job))).stalled:
                    raise JobFailed(f"no version was promoted, and the demo has no more labels to give: {rollout.line}")
            return bool(seen_phases.difference(ACTIVE_CYCLE_PHASES))

        return poll(self.client, ReadLoops(self.model), has_ended).loops[0].cycles[cycle_number - 1]


def _is_unusable(server: ServingNodeInfo) -> bool:
    """Whether a node is up but has no URL or cannot capture rows, so that waiting for it would not help."""
    return server.state == "answering" and (not server.url or bool(server.capture and server.capture.problem))


class Accuracies(Struct, frozen=True):
    """A version's accuracy on the shifted test images, and on the original (`old`) ones."""

    shifted: float
    old: float


class DemoResult(Struct, frozen=True):
    """What the demo measured. `windows_to_alarm` counts the windows from the shift until all nodes reported drift."""

    data: str
    nodes: int
    windows_to_alarm: int
    labels: int
    before: Accuracies
    after: Accuracies


def run_loop_demo(folder: Path, agents: int, seed: int, log: Log) -> DemoResult:
    """Run the scenario with a coordinator and `agents` serving nodes, all as processes on this machine.

    Raise JobFailed if a process exits or no version is promoted.
    """
    data = demo_data()
    if data.name != "mnist":
        log("MNIST is not in $FOGLEARN_DATA/mnist, so this uses the built-in digits of 8x8 pixels")
    with (
        LocalFleet(folder, agents, agent_options=capture_options(data.name)) as fleet,
        fleet.client_without_timeout(log) as client,
    ):
        fleet.wait_for_nodes(client, agents + 1, math.inf, log)  # there is also a cloud node; no timeout
        scenario = ShiftScenario(client, data, seed)
        log(f"training {data.name}:1, and serving it on {agents} nodes")
        scenario.train_and_serve()
        scenario.start_loop(accuracy_below=0.9)
        servers = scenario.wait_for_servers()
        steady_windows = 8
        windows = 0
        for window in range(1, steady_windows + 1):
            for server in servers:
                scenario.send_images(server.url, WINDOW_ROWS, 0)
            servers = scenario.wait_for_servers(window)
        log(f"{steady_windows} windows of {WINDOW_ROWS} images on each node: {_format_drift(servers)}")
        while windows < 10 and not all(server.drift and server.drift.state == "drifting" for server in servers):
            for server in servers:
                scenario.send_images(server.url, WINDOW_ROWS, scenario.shift_pixels)
            windows += 1
            servers = scenario.wait_for_servers(steady_windows + windows)
            log(f"window {windows} after a shift of {scenario.shift_pixels} px: {_format_drift(servers)}")
        labels = 0
        for server in servers:
            feedback = scenario.send_images(server.url, math.ceil(LABELS_PER_CYCLE / agents), scenario.shift_pixels)
            labels += scenario.send_labels(server.url, feedback)
        log(f"{labels} labels have arrived on the nodes")

        def log_phase(cycle: Cycle) -> None:
            version_or_reason = f"{data.name}:{cycle.version}" if cycle.version else cycle.reason
            log(f"{cycle.phase}: {cycle.outcome or version_or_reason}")

        cycle = scenario.wait_for_cycle(1, log_phase)
        if cycle.phase != "promoted":
            raise JobFailed(cycle.outcome)
        before, after = (
            Accuracies(scenario.accuracy(version, scenario.shift_pixels), scenario.accuracy(version, 0))
            for version in (1, cycle.version)
        )
    return DemoResult(data.name, agents, windows, labels, before, after)


def _format_drift(servers: Sequence[ServingNodeInfo]) -> str:
    """Summarise the drift. An alarm begins at a `score` above 1."""
    states = [server.drift for server in servers if server.drift]
    return (
        f"score up to {max(drift.score or 0 for drift in states):.1f}, "
        f"drift on {sum(drift.state == 'drifting' for drift in states)} nodes"
    )
