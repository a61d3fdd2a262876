"""The live testbed of the experiment `split-inference`, which runs real agents on this computer.

Here each agent is slowed to its node's modelled speed by its setting `duty`, the fraction of the time in which it may
compute. A TCP proxy in front of the broker imposes each link's latency and bandwidth. Requests go over HTTP, in the
Open Inference Protocol with binary tensors.
"""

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
from fog_common.wire.api.serving import ModelSplitInfo
from fog_lab.papers.inference.split_setting import (
    CLOUD,
    DEVICE,
    LINKS,
    NODE_MODELS,
    PRIVATE_DEVICE,
    PRIVATE_DEVICE_POLICY,
    TIER_OF,
    WAN,
    ServingOption,
    Testbed,
    export_of,
    synthetic_image,
    untrained_model_bytes,
)
from fog_lab.papers.inference.split_world import entry_cut
from fog_learning.core.arrays import Array
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.inference.split_settings import block_flops
from foglearn.client import Client
from foglearn.demo.bad_network import HOST, Proxy, ProxyLink
from foglearn.files import upload
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import brief_status, poll

BENCHMARK_MODEL: Final = "alexnet"
"""The model by which the speed of this machine is measured."""
TIMEOUT_S: Final = 30.0
HEADER_LENGTH_FIELD: Final = "Inference-Header-Content-Length"


class LiveTestbed:
    """Implements `Testbed` with real processes."""

    def __init__(self, client: Client, links: Sequence[ProxyLink], model: str) -> None:
        """`links` are the proxy links of the two devices."""
        self._client = client
        self._links = links
        self._file = upload(client, untrained_model_bytes(model))
        self._models: dict[ServingOption, str] = {}
        self._jobs: dict[str, ServingOption] = {}
        self._connections: dict[str, HTTPConnection] = {}

    def now(self) -> float:
        return time.perf_counter()

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)

    def set_link(self, link: str) -> None:
        """Give both devices the latency and bandwidth of the kind of network that `link` names."""
        for proxy_link in self._links:
            proxy_link.shape(LINKS[link].latency_s, LINKS[link].up_bytes_s)

    def submit(self, option: ServingOption) -> str:
        """Register the model under a new name unless this option already has one, and submit a job that serves it."""
        name = f"way-{len(self._jobs) + 1}"
        if option not in self._models:
            self._client.ask(PushModel(name, self._file))
            push = poll(self._client, ReadPush(name, self._file), lambda pushed: bool(pushed.model))
            self._models[option] = push.model
        job = self._client.ask(SubmitJob(option.job(name) | {"model": {"registry": self._models[option]}})).job
        self._jobs[job] = option
        return job

    def cancel(self, job: str) -> None:
        self._client.ask(CancelJob(job))

    def current_cut(self, job: str) -> ModelSplitInfo | None:
        """Return where the job's entry node, which takes the requests, cuts the model, or None until it answers.

        Connect to that node on first use.
        """
        serving = brief_status(self._client, job).serving
        if job not in self._connections:
            servers = serving.nodes if serving is not None else ()
            url = next((server.url for server in servers if server.url), "")
            if not url:
                return None
            self._connections[job] = HTTPConnection(urlsplit(url).netloc, timeout=TIMEOUT_S)
        return entry_cut(serving)

    def infer(self, job: str, image: Array) -> Array | None:
        tensor = {
            "name": "input",
            "datatype": "FP32",
            "shape": image.shape,
            "parameters": {"binary_data_size": image.nbytes},
        }
        header = json.dumps(
            {"inputs": [tensor], "outputs": [{"name": "output", "parameters": {"binary_data": True}}]}
        ).encode()
        connection = self._connections[job]
        model, _, _version = self._models[self._jobs[job]].partition(":")
        try:
            connection.request(
                "POST", f"/v2/models/{model}/infer", header + image.tobytes(), {HEADER_LENGTH_FIELD: str(len(header))}
            )
            response = connection.getresponse()
            body = response.read()
        except (OSError, HTTPException):
            connection.close()
            return None
        if response.status != 200:
            return None
        header_length = int(response.headers[HEADER_LENGTH_FIELD])
        return np.frombuffer(body[header_length:], np.float32)

    def link_bytes(self) -> int:
        return sum(link.up.bytes + link.down.bytes for link in self._links)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()


def measure_machine_flops() -> float:
    """Return the FLOP/s of one core, from the fastest of 30 inferences."""
    files = export_of(BENCHMARK_MODEL)
    fastest_s = math.inf
    session = ProbeSession(files.full_model_bytes)
    feed = {"input": synthetic_image(BENCHMARK_MODEL, 0)}
    for _ in range(30):
        started_at = time.thread_time()
        session.run(feed)
        fastest_s = min(fastest_s, time.thread_time() - started_at)
    return sum(block_flops(files.export)) / fastest_s


@contextmanager
def open_live_testbed(model: str) -> Iterator[Testbed]:
    """Start a fleet (a broker, a coordinator and nodes) on this computer, and yield its testbed.

    The fleet has an edge node, a cloud node and two devices. The private device's policy lets it send activations, but
    no raw inputs (`rows_to`). Raise JobFailed if one of the fleet's processes exits.
    """
    flops = measure_machine_flops()
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-live-") as folder,
        Proxy() as proxy,
        LocalFleet(Path(folder), 0, backend="standin", start_agents=False, metrics=False) as fleet,
        fleet.client_without_timeout(lambda text: None) as client,
    ):
        links = {
            node: proxy.link(node, fleet.broker_config.host, fleet.broker_config.port)
            for node in (DEVICE, PRIVATE_DEVICE, CLOUD)
        }
        links[CLOUD].shape(WAN.latency_s, WAN.up_bytes_s)
        for node, tier in TIER_OF.items():
            options: dict[str, Any] = {"broker": {"host": HOST, "port": links[node].port}} if node in links else {}
            if node == PRIVATE_DEVICE:
                options["policy"] = {
                    key: msgspec.to_builtins(getattr(PRIVATE_DEVICE_POLICY, key))
                    for key in ("rows_to", "activations_to")
                }
            # The agents need torch. The fleet was given "standin", the backend without torch, only so that it starts no
            # process that imports torch in advance.
            fleet.start_agent(
                node,
                backend="torch",
                tier=tier,
                duty=min(1.0, NODE_MODELS[tier].flops / flops),
                http={"port": 0, "client_timeout_s": 600},
                **options,
            )
        fleet.wait_for_nodes(client, len(TIER_OF), math.inf)
        with closing(LiveTestbed(client, [links[DEVICE], links[PRIVATE_DEVICE]], model)) as testbed:
            yield testbed
