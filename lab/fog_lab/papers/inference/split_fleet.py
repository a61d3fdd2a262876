"""The testbed of `split-inference` on this machine: agents that `duty` slows, behind links of the fault proxy. Requests go over HTTP."""

from __future__ import annotations

import json
import math
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import numpy as np

from fog_common.wire.api.requests import CancelJob, PushModel, ReadPush, SubmitJob
from fog_common.wire.api.serving import CutShown
from fog_lab.papers.inference.split_setting import (
    CLOUD,
    DEVICE,
    KEEPS_INPUTS,
    LINKS,
    PRIVATE,
    SPEEDS,
    TIER_OF,
    WAN,
    ServedWay,
    Testbed,
    export_of,
    picture,
    untrained,
)
from fog_lab.papers.inference.split_world import entry_cut
from fog_learning.core.arrays import Array
from fog_learning.serving.export.trial_run import TrialSession
from fog_learning.serving.inference.split_settings import block_flops
from foglearn.client import Client
from foglearn.demo.bad_network import HOST, Proxy, ProxyLink
from foglearn.files import upload
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import brief, poll

GAUGE: Final = "alexnet"
"""The model by which the speed of this machine is measured."""
TIMEOUT_S: Final = 30.0
HEAD_LENGTH: Final = "Inference-Header-Content-Length"


class LiveTestbed:
    """A Testbed."""

    def __init__(self, client: Client, links: Sequence[ProxyLink], model: str) -> None:
        """links: of the devices."""
        self._client, self._links, self._file = client, links, upload(client, untrained(model))
        self._models: dict[ServedWay, str] = {}
        self._jobs: dict[str, ServedWay] = {}
        self._connections: dict[str, HTTPConnection] = {}

    def now(self) -> float:
        return time.perf_counter()

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)

    def set_link(self, link: str) -> None:
        for each in self._links:
            each.shape(LINKS[link].latency_s, LINKS[link].up_bytes_s)

    def submit(self, way: ServedWay) -> str:
        name = f"way-{len(self._jobs) + 1}"
        if way not in self._models:
            self._client.ask(PushModel(name, self._file))
            self._models[way] = poll(self._client, ReadPush(name, self._file), lambda pushed: bool(pushed.model)).model
        job = self._client.ask(SubmitJob(way.job(name) | {"model": {"registry": self._models[way]}})).job
        self._jobs[job] = way
        return job

    def cancel(self, job: str) -> None:
        self._client.ask(CancelJob(job))

    def cut(self, job: str) -> CutShown | None:
        serving = brief(self._client, job).serving
        if job not in self._connections:
            if not (url := next((server.url for server in (serving.nodes if serving is not None else ()) if server.url), "")):
                return None
            self._connections[job] = HTTPConnection(urlsplit(url).netloc, timeout=TIMEOUT_S)
        return entry_cut(serving)

    def ask(self, job: str, picture: Array) -> Array | None:
        tensor = {"name": "input", "datatype": "FP32", "shape": picture.shape, "parameters": {"binary_data_size": picture.nbytes}}
        head = json.dumps({"inputs": [tensor], "outputs": [{"name": "output", "parameters": {"binary_data": True}}]}).encode()
        connection, model = self._connections[job], self._models[self._jobs[job]].partition(":")[0]
        try:
            connection.request("POST", f"/v2/models/{model}/infer", head + picture.tobytes(), {HEAD_LENGTH: str(len(head))})
            response = connection.getresponse()
            body = response.read()
        except (OSError, HTTPException):
            connection.close()
            return None
        return np.frombuffer(body[int(response.headers[HEAD_LENGTH]) :], np.float32) if response.status == 200 else None

    def link_bytes(self) -> int:
        return sum(each.up.bytes + each.down.bytes for each in self._links)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()


def machine_flops() -> float:
    """Of one core, by the shortest of some runs."""
    files, seconds = export_of(GAUGE), math.inf
    session, feed = TrialSession(files.whole), {"input": picture(GAUGE, 0)}
    for _ in range(30):
        began = time.thread_time()
        session.run(feed)
        seconds = min(seconds, time.thread_time() - began)
    return sum(block_flops(files.export)) / seconds


@contextmanager
def on_this_machine(model: str) -> Iterator[Testbed]:
    """An OpenTestbed. JobFailed if a process of the fleet ends."""
    flops = machine_flops()
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-live-") as folder,
        Proxy() as proxy,
        LocalFleet(Path(folder), 0, backend="standin", start_agents=False, metrics=False) as fleet,
        fleet.patient_client(lambda text: None) as client,
    ):
        links = {node: proxy.link(node, fleet.broker_config.host, fleet.broker_config.port) for node in (DEVICE, PRIVATE, CLOUD)}
        links[CLOUD].shape(WAN.latency_s, WAN.up_bytes_s)
        for node, tier in TIER_OF.items():
            options: dict[str, Any] = {"broker": {"host": HOST, "port": links[node].port}} if node in links else {}
            options |= (
                {"policy": {key: msgspec.to_builtins(getattr(KEEPS_INPUTS, key)) for key in ("rows_to", "activations_to")}} if node == PRIVATE else {}
            )
            # The fleet's stand-in backend only spares the spawner, which would import torch.
            fleet.start_agent(
                node, backend="torch", tier=tier, duty=min(1.0, SPEEDS[tier].flops / flops), http={"port": 0, "client_timeout_s": 600}, **options
            )
        fleet.wait_for_nodes(client, len(TIER_OF), math.inf)
        with closing(LiveTestbed(client, [links[DEVICE], links[PRIVATE]], model)) as bed:
            yield bed
