"""Helpers for tests of model serving, on a simulated fleet with stand-in models or on a fleet of real processes.

A model version is written NAME:N, as in `m:1`.
"""

from __future__ import annotations

import struct
from typing import Any

from msgspec import UNSET

from fog_common.files.store import stored_file
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ReadJob, SubmitJob
from fog_common.wire.api.serving import ServingInfo, ServingNodeInfo
from fog_common.wire.serving.deployment import Cutting, Export, Signature, TensorSpec
from fog_learning.serving.inference.messages import InferAnswer, InferReply, InferRequest, InferTensor
from foglearn.client import Client
from foglearn.job_polling import wait_until_serving
from support.operated import OperatedFleet

SIGNATURE = Signature(
    (TensorSpec("input", "FP32", (-1, 4)),), (TensorSpec("output", "FP32", (-1, 3)),), classes=("a", "b", "c")
)
REQUEST = InferRequest((InferTensor("input", "FP32", (1, 4), struct.pack("<4f", 1, 2, 3, 4)),))


def serving_job(model: str = "m", name: str = "s", **sections: Any) -> dict[str, Any]:
    return {"name": name, "method": {"name": "serve"}, "model": {"registry": model}, **sections}


def standin_version(
    content: bytes,
    name: str = "m",
    signature: Signature = SIGNATURE,
    memory_bytes: int = 0,
    memory: Any = UNSET,
    **fields: Any,
) -> ModelVersion:
    """Return a registry entry for a model whose file has this content.

    Any bytes will do. `fog_testkit.standins.sessions` lists markers that make the model misbehave.
    """
    file = stored_file(content)
    return ModelVersion(
        name=name,
        source=file,
        format="onnx",
        exports={"float32": Export("float32", file, signature, memory_bytes, memory=memory, cutting=Cutting())},
        **fields,
    )


class ServingWorld(OperatedFleet):
    """A simulated fleet. After `serve()`, the job `s` serves `m:1` on node-1 to node-3."""

    def add_model(self, content: bytes = b"first", name: str = "m", **fields: Any) -> str:
        """Add a version to the registry, and return its NAME:N. `fields` go to `standin_version`."""
        assert self.coordinator.core is not None
        self.coordinator.files.put(content)
        return self.coordinator.core.models.add(standin_version(content, name, **fields)).ref

    def serve(self, model: str = "", name: str = "s", **sections: Any) -> ServingWorld:
        """Submit a serving job, and wait until none of its nodes is still starting. Without `model`, add one first."""
        job = self.submit(serving_job(model or self.add_model(), name, **sections))

        def all_have_started() -> bool:
            servers = self.servers(job).values()
            return bool(servers) and all(server.state != "starting" for server in servers)

        self.wait_until(all_have_started)
        return self

    def serving_status(self, job: str = "s") -> ServingInfo:
        serving = self.coordinator.ask(ReadJob(job)).serving
        assert serving is not None
        return serving

    def servers(self, job: str = "s") -> dict[str, ServingNodeInfo]:
        return {server.node: server for server in self.serving_status(job).nodes}

    def infer(self, node: str, request: InferRequest = REQUEST, job: str = "s") -> InferReply | None:
        """Send a request to a node as an HTTP client would, and return the reply, or None if it cannot connect."""
        replies: list[InferReply | None] = []
        self.nodes[node].send_request(job, request, replies.append)
        self.kernel.run(self.kernel.now + 100.0, lambda: bool(replies))
        return replies[0]

    def answering_versions(self, job: str = "s") -> dict[str, int]:
        """Send a request to each node, and return the version that answered, by node."""
        replies = {node: self.infer(node, job=job) for node in self.nodes}
        return {node: reply.version for node, reply in replies.items() if isinstance(reply, InferAnswer)}


def serve_live(client: Client, model: str, name: str = "s", **sections: Any) -> dict[str, str]:
    """Serve a model from a real fleet's registry, and return the URL of each node that answers."""
    job = client.ask(SubmitJob(serving_job(model, name, **sections))).job
    serving = wait_until_serving(client, job, lambda text: None, 300.0).serving
    assert serving is not None
    return {server.node: server.url for server in serving.nodes if server.version}
