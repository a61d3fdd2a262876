"""Deploys foglearn, LitServe or BentoML to serve one model over HTTP, and writes the request that each expects."""

from __future__ import annotations

import contextlib
import json
from abc import ABC, abstractmethod
from typing import Any, ClassVar, Final

from bench.peers.apps.onnx_model import MODEL_FILE
from bench.peers.deployment import Deployment, Failed
from bench.peers.network import SERVER_ADDRESS, handshake
from bench.peers.serving.models import Model
from bench.peers.systems import OURS
from bench.peers.systems.base import PORT
from bench.peers.systems.foglearn import OPERATOR, enrol_nodes, init_fleet, start_broker_and_coordinator
from bench.serving.clients import build_http_request
from fog_common.errors import Unreachable
from fog_common.wire.api.requests import ListNodes, ReadJob
from fog_common.wire.api.states import ONLINE
from foglearn.client import Client
from foglearn.settings import load_settings

NODE: Final = "node"
"""The machine that answers the requests. Only its processes are measured."""
HTTP_HOST: Final = "127.0.0.1"
HTTP_PORT: Final = 8080
"""The port can be fixed, because every trial has its own network namespace."""


class Server(ABC):
    """A system that serves `model`, whose file is MODEL_FILE in the folder of `deployment`.

    The default request and answer are those of the peers: JSON or a form with the field `input`, and a list of scores.
    """

    title: ClassVar[str]
    package: ClassVar[str]
    """The Python package whose version the results show."""

    def __init__(self, deployment: Deployment, model: Model) -> None:
        self.deployment = deployment
        self.model = model

    @abstractmethod
    def start(self) -> None:
        """Start the processes that answer on HTTP_PORT. They may not be ready when this returns."""

    def request(self) -> bytes:
        """Return the whole HTTP request."""
        if self.model.jpeg is None:
            return _post("/predict", "application/json", json.dumps({"input": self.model.tensor.tolist()}).encode())
        boundary = "5d1f0c7be2a94836b0c4e7a19f3d6258"
        head = (
            f'--{boundary}\r\nContent-Disposition: form-data; name="input"; filename="photo.jpg"\r\n'
            "Content-Type: image/jpeg\r\n\r\n"
        )
        form = head.encode() + self.model.jpeg + f"\r\n--{boundary}--\r\n".encode()
        return _post("/predict", f"multipart/form-data; boundary={boundary}", form)

    def scores(self, answer: Any) -> Any:
        """Return the scores in the decoded JSON of an answer."""
        return answer[0]

    def encryption(self) -> str:
        """Return what protects the server's traffic other than HTTP, which is plain for all systems."""
        return ""


class Foglearn(Server):
    """An enrolled node with its defaults: TLS to the broker, and a sealed job."""

    title = package = "foglearn"

    def start(self) -> None:
        init_fleet(self.deployment)
        start_broker_and_coordinator(self.deployment)
        enrol_nodes(self.deployment, {NODE: {"http": {"port": HTTP_PORT}}})
        self.deployment.start(NODE, NODE, "fog-agent", "run", "--config", f"agent-{NODE}.yaml")
        self.deployment.run("push", "fogctl", "model", "push", MODEL_FILE, "--config", OPERATOR)
        with self._client() as client:
            self.deployment.wait("the node to join", lambda: _has_online_node(client))
        self.deployment.run("serve", "fogctl", "serve", "model", "--node", NODE, "--config", OPERATOR)

    def request(self) -> bytes:
        if self.model.jpeg is None:
            return build_http_request("model", self.model.tensor, binary=False)
        return _post("/v2/models/model/infer", "image/jpeg", self.model.jpeg)

    def scores(self, answer: Any) -> Any:
        return answer["outputs"][0]["data"]

    def encryption(self) -> str:
        with self._client() as client:
            if not client.ask(ReadJob("serve-model")).sealed:
                raise Failed("the job is not sealed")
        return f"{handshake((SERVER_ADDRESS, PORT), self.deployment.folder / 'ca.crt')}, sealed"

    def _client(self) -> Client:
        return Client(load_settings(str(self.deployment.folder / OPERATOR)))


class LitServe(Server):
    title = "LitServe"
    package = "litserve"

    def start(self) -> None:
        api = "numbers" if self.model.jpeg is None else "photo"
        self.deployment.start(NODE, NODE, "python", "-m", "bench.peers.apps.litserve_server", api, str(HTTP_PORT))


class BentoML(Server):
    title = "BentoML"
    package = "bentoml"

    def start(self) -> None:
        service = f"bench.peers.apps.bentoml_service:{'Numbers' if self.model.jpeg is None else 'Photo'}"
        self.deployment.start(NODE, NODE, "bentoml", "serve", service, f"--host={HTTP_HOST}", f"--port={HTTP_PORT}")


SERVERS: Final[dict[str, type[Server]]] = {OURS: Foglearn, "litserve": LitServe, "bentoml": BentoML}
"""The systems in the order of the table's columns."""


def _post(path: str, content_type: str, body: bytes) -> bytes:
    headers = f"Host: localhost\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
    return f"POST {path} HTTP/1.1\r\n{headers}\r\n".encode() + body


def _has_online_node(client: Client) -> bool:
    with contextlib.suppress(Unreachable):
        return any(node.state == ONLINE for node in client.ask(ListNodes()).nodes)
    return False
